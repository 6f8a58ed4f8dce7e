"""The part of a lock's state machine that follows the grant: keeping the lock, losing it and releasing it.

:mod:`holdfast.core.lock` shows all states and adds the acquire. A lazy release returns to IDLE at once, and continues
in a :class:`LazyRelease`.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import Any, Final, Protocol

from holdfast.errors import HoldfastError, LockLost, Rejected
from holdfast.protocol.frames import HeldRow, Options, Reason, Status
from holdfast.protocol.levels import DELEGATING

from .batch import Batch
from .client import ClientCore
from .duration import DurationLimit
from .late_loss import TAKEN, LossQuery
from .lease import ELSEWHERE_MS, NO_REASON, RELEASE, AbstractHold, GroupClient, Lease
from .runtime import RETRY_MS_MAX, UNTIMED, Waiter, fail, settle
from .trace import TraceContext


class State(enum.IntEnum):
    IDLE = 0
    ASKED = 1
    WAITING = 2
    HELD = 3
    RELEASING = 4
    LOST = 5


# Looking up an enum member through its class costs 70 ns, and each operation makes a dozen lookups.
IDLE: Final = State.IDLE
ASKED: Final = State.ASKED
WAITING: Final = State.WAITING
HELD: Final = State.HELD
RELEASING: Final = State.RELEASING
LOST: Final = State.LOST
OK: Final = int(Status.OK)
MOVED: Final = int(Status.MOVED)


class Listener(Protocol):
    def hold_lost(self, reason: Reason, text: str) -> None:
        """Handle a held lock that ended for any reason other than a release through its own lock object."""


class LockLease(Lease):
    """The base class for leases under which locks are held: a plain lock's own lease, or a session's lease."""

    __slots__ = ()

    def attach(self, hold: Grant) -> None:
        """Add a granted hold to this lease."""
        raise NotImplementedError

    def detach(self, hold: Grant) -> None:
        """Remove a hold from this lease."""
        raise NotImplementedError

    def loss_of(self, token: int, seq: int) -> tuple[Reason, str] | None:
        """Return why ``token`` was lost, if the loss was reported before the response to the acquire ``seq``."""
        return None


class Grant(AbstractHold):
    """The base class of :class:`holdfast.core.lock.Hold`, with the states HELD, LOST and RELEASING."""

    __slots__ = (
        "_is_released", "_listener", "_released_from", "_waiter", "core", "duration", "group", "lease", "name",
        "options", "reason", "renews", "seq", "state", "text", "token", "trace", "ttl_ms",
    )  # fmt: skip

    group: GroupClient
    """The group to which the latest request was sent."""
    seq: int
    """The sequence number of the acquire, which is set when its response arrives."""

    def __init__(self, core: ClientCore, name: str, ttl_ms: int, options: Options | None, renews: bool) -> None:
        self.core = core
        self.name = name
        self.ttl_ms = ttl_ms
        self.options = options
        self.renews = renews
        self.state = IDLE
        self.token = 0
        self.lease: LockLease | None = None
        self.reason: Reason = NO_REASON
        self.text = ""
        self.trace: TraceContext | None = None
        """The trace context that is sent with acquires and releases while it is set."""
        self.bucket = UNTIMED
        self.duration: DurationLimit | None = None
        self._is_released = False
        """Whether the client has released the lost lock. A second release could end a session's reentrant hold."""
        self._listener: Listener | None = None
        """The listener, which is set only while the lock can be lost.

        An unused lock object therefore forms no reference cycle with its hold, and is freed without the garbage
        collector.
        """
        self._waiter: Waiter | None = None
        self._released_from: LockLease | None = None
        """The lease under which the lock was held. It is set only while the lock is being released."""

    @property
    def lease_number(self) -> int:
        """The lease number with which the lock was requested."""
        raise NotImplementedError

    def answered(
        self, kind: int, status: int, token: int, deadline_ms: int, detail: Any, seq: int, sent_ms: float
    ) -> None:
        """Handle the group's response to a request."""
        raise NotImplementedError

    def failed(self, kind: int, error: HoldfastError) -> None:
        """Handle a request that was rejected or timed out."""
        raise NotImplementedError

    # Holding.

    @property
    def listener(self) -> Listener | None:
        return self._listener

    def listen(self, listener: Listener) -> Listener | None:
        """Replace the listener that was passed with the acquire, and return the old one (see :meth:`_leave`)."""
        old, self._listener = self._listener, listener
        return old

    @property
    def is_kept(self) -> bool:
        """Whether the lease should be renewed."""
        return self.renews

    def is_listed_as(self, row: HeldRow) -> bool:
        """Return whether this row of the group's list of holds describes this hold."""
        return row.token == self.token

    @property
    def is_delegated(self) -> bool:
        """Whether the group has delegated this hold (see :class:`holdfast.core.delegated.DelegatedHold`)."""
        return False

    def recall(self) -> bool:
        """Handle a recall by the group. Return False if this kind of hold does not support recalls."""
        return False

    @property
    def until_ms(self) -> float:
        """The time on the client's clock until which the lock is certainly held, or 0 if it is not held."""
        duration = self.duration  # Read it first, because the client's thread clears it at a loss.
        if self.state is not HELD or self.lease is None or self.core.closed:
            return 0.0
        if duration is not None:
            return min(self.lease.until_ms, duration.until_ms)
        return self.lease.until_ms

    @property
    def in_doubt(self) -> bool:
        """Whether the machine and its clock may have been paused since the lease was last renewed."""
        return self.core.has_jumped or (self.lease is not None and self.lease.doubted)

    def lose(self, reason: Reason, text: str = "") -> None:
        """Move from HELD to LOST and notify the listener. Do nothing in any other state."""
        if self.state is not HELD:
            return
        self.state = LOST
        if (duration := self.duration) is not None:
            text = duration.explain(reason, text, self.core.clock())
        self.reason, self.text = reason, text
        self._notify_loss(reason, text)

    def _notify_loss(self, reason: Reason, text: str) -> None:
        listener = self._leave()
        if listener is not None:
            listener.hold_lost(reason, text)

    def check_clock(self) -> None:
        """Detect an expired lease whose timer has not fired yet."""
        if self.state is HELD and self.until_ms <= self.core.clock():
            self.check_duration()
            self.lose(Reason.EXPIRED, "the lease could not be renewed in time")

    def limit_duration(self, duration: DurationLimit) -> None:
        if self.state is HELD:
            self.duration = duration
            self.core.waits.add(self, duration.until_ms)

    def check_duration(self) -> None:
        """End the grant if it has reached its limit, including a session's other reentrant holds of it."""
        duration, lease = self.duration, self.lease
        if duration is None or lease is None or self.core.closed or self.core.clock() < duration.until_ms:
            return
        for hold in lease.holds_of(self.token):
            assert isinstance(hold, Grant)
            duration.end(hold)

    def release_overdue(self, token: int) -> None:
        if self.state is LOST and self.token == token and not self._is_released:
            self._is_released = True
            self.release_grant()

    def leave_to_its_caller(self) -> None:
        """Stop managing the lock without releasing it. The caller that has the token now renews and releases it."""
        assert self.state is HELD, "cannot hand over a lock that is not held"
        self.state = IDLE
        self._leave()

    def hand_over(self) -> None:
        """Stop relying on the lock without releasing it. A release by its LockID then frees the lock at once."""
        if self.group.level >= DELEGATING:
            self.group.hand_over(self.name, self.token)
        self.leave_to_its_caller()

    def _leave(self) -> Listener | None:
        """Leave the lease, and remove and return the listener.

        The hold may have the last reference to a dropped lock object, and freeing that can run any code, in any thread.
        Returning it makes compiled code free it only after the attribute has changed (ADR 7).
        """
        listener, self._listener = self._listener, None
        if self.duration is not None:
            self.duration = None
            self.core.waits.discard(self)
        self._leave_lease()
        return listener

    def _leave_lease(self) -> None:
        lease, self.lease = self.lease, None
        if lease is not None:
            lease.detach(self)

    # Releasing. A release is retried until the group responds or the lease expires.

    @property
    def _may_be_duplicate(self) -> bool:
        """Whether the grant may belong to a duplicate of this request that the same caller sent through another client.

        The caller may have received the grant there and may be relying on it.
        """
        return self.options is not None and bool(self.options.request)

    def release_grant(self) -> None:
        """Release a grant that the caller cannot use, unless the grant belongs to a duplicate of the request."""
        if self._may_be_duplicate:
            self.group.cancel(self.seq, self.name, self.lease_number)
        else:
            self.group.release_grant(self.name, self.token)

    def release(self, waiter: Waiter | None) -> None:
        """Release the lock. A lost lock is released too, so that its next holder need not wait for the old deadline.

        The waiter gets the response or the first error. Retries continue after an error.
        """
        if self.state is LOST or (self.options is not None and self._may_be_duplicate):
            self.state = IDLE
            self._leave()
            if not self._is_released:
                self.release_grant()
            self._is_released = False
            settle(waiter)
            return
        assert self.state is HELD
        assert self.lease is not None
        self.state = RELEASING
        self._waiter = waiter
        self._released_from = self.lease
        self._leave()
        self._send_release()

    def release_lazily(self, within_ms: float) -> None:
        """Release the lock together with the next write to its group, or after ``within_ms`` if there is none.

        The hold is idle at once. A lock that is lost or recalled is released without delay, as another client waits.
        """
        if self.state is LOST or self._is_awaited or self._may_be_duplicate:
            self.release(None)
            return
        assert self.state is HELD
        LazyRelease(self, within_ms)
        self.state = IDLE
        self._leave()

    @property
    def _is_awaited(self) -> bool:
        """Whether the group has recalled the lock for another client."""
        return False

    def _send_release(self) -> None:
        batch = self.group.writes.call(self, RELEASE, self.name, 0, self.token)
        if self.trace is not None:
            batch.trace_last(self.trace)

    @property
    def releasing(self) -> Waiter | None:
        """The waiter for the lock's pending release, if there is one."""
        return self._waiter if self.state is RELEASING else None

    def release_by_token(self, waiter: Waiter) -> None:
        """Release the lock for a caller that knows its LockID, and notify the listener."""
        listener = self._listener
        self.release(waiter)
        if listener is not None:
            listener.hold_lost(Reason.RELEASED, "")

    def _release_answered(self, status: int) -> None:
        if status == OK:
            self._released()
        elif status == MOVED:
            self.core.repeat_after(ELSEWHERE_MS, self._release_again)
        elif status == Status.NOT_HELD and self._waiter is not None and self._released_from is not None:
            lease = self._released_from  # If the slot has moved since, only the lease's own group knows the reason.
            LossQuery(lease.group, self.name, lease.number, self.token, self._released_too_late)
        else:
            self._released()

    def _released_too_late(self, reason: Reason, text: str) -> None:
        """Finish the release of a hold that had already ended, and report a loss if the lock had been taken."""
        assert self._released_from is not None
        # A session may have seen and acknowledged the loss in the meantime, and then the group no longer lists it.
        reason, text = self._released_from.loss_of(self.token, self.seq) or (reason, text)
        if reason in TAKEN:
            self.reason, self.text = reason, text
            self._released(LockLost(self.name, self.token, reason, text))
        else:
            self._released()

    def _release_failed(self, error: HoldfastError) -> None:
        waiter, self._waiter = self._waiter, None
        fail(waiter, error)
        if isinstance(error, Rejected):
            self.core.repeat_after(RETRY_MS_MAX, self._release_again)

    def _release_again(self) -> None:
        assert self._released_from is not None
        if self.core.closed or self.core.clock() >= self._released_from.until_ms:
            self._released()
        else:
            self.group = self.core.group_of(self.name)
            self._send_release()

    def _released(self, loss: LockLost | None = None) -> None:
        """Finish the release, because the group has responded or the lease has expired."""
        assert self.state is RELEASING
        self.state = IDLE
        self._released_from = None
        waiter, self._waiter = self._waiter, None
        if loss is None:
            settle(waiter)
        else:
            fail(waiter, loss)


class LazyRelease(Grant):
    """Takes over the grant of a hold in order to release it, so that the hold can be acquired again at once."""

    __slots__ = ("batch", "followers")

    def __init__(self, hold: Grant, within_ms: float) -> None:
        super().__init__(hold.core, hold.name, hold.ttl_ms, None, False)
        self.followers: list[Callable[[], None]] = []
        """The callbacks that send the acquires of the same name which wait for this release."""
        self.state = RELEASING
        self.group, self.token, self.trace = hold.group, hold.token, hold.trace
        self._released_from = hold.lease
        batch = self.group.writes.defer(self, self.name, self.token, within_ms)
        self.batch: Batch | None = batch
        """The batch that contains the release, until the first response or error."""
        if self.trace is not None:
            batch.trace_last(self.trace)

    def answered(
        self, kind: int, status: int, token: int, deadline_ms: int, detail: Any, seq: int, sent_ms: float
    ) -> None:
        self.core.round_trip_ms = self.core.now_ms - sent_ms
        self._release_answered(status)
        self._resume_followers()

    def failed(self, kind: int, error: HoldfastError) -> None:
        self._release_failed(error)
        self._resume_followers()

    def refuse(self, error: HoldfastError) -> None:
        """Do nothing. A client that closes still sends its releases."""

    def limit_outage(self) -> None:
        """Do nothing. No caller waits for a lazy release."""

    def _resume_followers(self) -> None:
        """Send the waiting acquires after the response or the first error, when an ordinary release returns."""
        self.batch = None
        lazy = self.group.writes.lazy
        if lazy.get(self.name) is self:
            del lazy[self.name]
        while self.followers:
            self.followers.pop(0)()
