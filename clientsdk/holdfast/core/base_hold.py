"""The part of a lock's state machine that follows the grant: keeping the lock, losing it and releasing it.

:mod:`holdfast.core.lock` shows all states and adds the acquire. A lazy release returns to IDLE at once, and continues
in a :class:`LazyRelease`.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable
from typing import Any, Final, Protocol

from holdfast.errors import ClientClosed, HoldfastError, LockLost, Rejected
from holdfast_common.protocol.frames import HeldRow, Loss, Mode, Options, Reason, Status, is_loss
from holdfast_common.protocol.recipes import RunOutcome

from .batch import Batch
from .client import ClientCore
from .duration import DurationLimit
from .expiry import NOT_RENEWED, refused_text
from .late_loss import PREEMPTION_REASONS, LossQuery
from .lease import CLIENT_CLOSED, MOVED_RETRY_MS, NO_REASON, RELEASE, GroupClient, Lease
from .lines import LineHold
from .runtime import RETRY_MS_MAX, UNTIMED, Waiter, complete, fail
from .trace import TraceContext


class State(enum.IntEnum):
    IDLE = 0
    ACQUIRING = 1
    WAITING = 2
    HELD = 3
    RELEASING = 4
    LOST = 5


# Looking up an enum member through its class costs 70 ns, and each operation makes a dozen lookups.
IDLE: Final = State.IDLE
ACQUIRING: Final = State.ACQUIRING
WAITING: Final = State.WAITING
HELD: Final = State.HELD
RELEASING: Final = State.RELEASING
LOST: Final = State.LOST
OK: Final = int(Status.OK)
MOVED: Final = int(Status.MOVED)


def outlives_loss(reason: Reason, *, is_shared: bool) -> bool:
    """Return whether only the program may release a grant that it has lost for ``reason``.

    Another process may have renewed a shared grant by its LockID. It then relies on the lock until its own deadline,
    which neither the first client's expiry nor a break shortens. Only a release does.
    """
    return is_shared and reason != Reason.RELEASED


def is_passed_on(*, renews: bool, is_id_exposed: bool) -> bool:
    """Return whether a closing client hands a held grant over, as an exit does, instead of releasing it.

    A program passes a lock on by acquiring it with ``renew=False`` and sending its LockID or token to another process.
    """
    return is_id_exposed and not renews


class Listener(Protocol):
    def hold_lost(self, reason: Reason, text: str) -> None:
        """Handle a held lock that ended for any reason other than a release through its own lock object."""


class LockLease(Lease):
    """The base class for leases under which locks are held: a plain lock's own lease, or a session's lease."""

    __slots__ = ()

    def attach(self, hold: BaseHold) -> None:
        """Add a granted hold to this lease."""
        raise NotImplementedError

    def detach(self, hold: BaseHold) -> None:
        """Remove a hold from this lease."""
        raise NotImplementedError

    def start_again(self) -> bool:
        """Replace a lease that a failure has used up, and repeat its acquires. Return False if that is not possible."""
        return False

    def loss_of(self, token: int, seq: int) -> tuple[Reason, str] | None:
        """Return why ``token`` was lost, if the loss was reported before the response to the acquire ``seq``."""
        return None

    @property
    def is_ended_by_owner(self) -> bool:
        """Whether the program has ended this lease for other locks too, so that its group forgets their losses."""
        return False


class BaseHold(LineHold):
    """The base class of :class:`holdfast.core.lock.Hold`, with the states HELD, LOST and RELEASING."""

    __slots__ = (
        "_client_number",
        "_is_released",
        "_listener",
        "_lost_outcome",
        "_releasing_lease",
        "_waiter",
        "core",
        "duration_limit",
        "group",
        "is_id_exposed",
        "lease",
        "loss",
        "lost_listener",
        "name",
        "on_release",
        "options",
        "outcome",
        "reason",
        "reason_text",
        "renews",
        "seq",
        "state",
        "token",
        "trace",
        "ttl_ms",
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
        self._client_number = 0
        """The client number to which ``seq`` belongs. After a new registration, ``seq`` names another acquire."""
        self.lease: LockLease | None = None
        self.reason: Reason = NO_REASON
        self.reason_text = ""
        self.loss: Loss | None = None
        """The loss that the release reports, so that the group does not count the hold as released."""
        self.outcome = 0
        """The ``RunOutcome`` that the release reports, if the lock is that of a job."""
        self._lost_outcome = 0
        """The outcome that the release reports instead after a loss. Without one, the run counts as lost."""
        self.trace: TraceContext | None = None
        """The trace context that is sent with acquires and releases while it is set."""
        self.bucket = UNTIMED
        self.line_key, self.place = "", 0
        self.duration_limit: DurationLimit | None = None
        self.is_id_exposed = False
        """Whether the program has read the LockID of a plain lock, or the token of one with ``renew=False``."""
        self._is_released = False
        """Whether the client has released the lost lock, or left it to another process.

        A second release could end a session's reentrant hold.
        """
        self._listener: Listener | None = None
        """The listener, which is set only while the lock can be lost.

        An unused lock object therefore forms no reference cycle with its hold, and is freed without the garbage
        collector.
        """
        self.lost_listener: Listener | None = None
        """A weak proxy that a lock object's listener leaves here when the lock is lost."""
        self.on_release: Callable[[], None] | None = None
        """The callback for the release of a spared lock."""
        self._waiter: Waiter | None = None
        self._releasing_lease: LockLease | None = None
        """The lease under which the lock was held. It is set only while the lock is being released."""

    @property
    def lease_number(self) -> int:
        """The lease number with which the lock was requested."""
        raise NotImplementedError

    def on_response(
        self, kind: int, status: int, token: int, deadline_ms: int, detail: Any, seq: int, sent_ms: float
    ) -> None:
        """Handle the group's response to a request."""
        raise NotImplementedError

    def on_error(self, kind: int, error: HoldfastError) -> None:
        """Handle a request that was rejected or timed out."""
        raise NotImplementedError

    def on_lease_ended(self, reason: Reason, text: str) -> None:
        """Handle the end of the lease under which this lock is held or awaited."""
        raise NotImplementedError

    # Holding.

    @property
    def listener(self) -> Listener | None:
        return self._listener

    def set_listener(self, listener: Listener) -> Listener | None:
        """Replace the listener that was passed with the acquire, and return the old one (see :meth:`_detach`)."""
        old, self._listener = self._listener, listener
        return old

    @property
    def needs_renewal(self) -> bool:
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
        duration, lease = self.duration_limit, self.lease  # Read them first, because another thread may clear them.
        if self.state is not HELD or lease is None or self.core.closed:
            return 0.0
        return lease.until_ms if duration is None else min(lease.until_ms, duration.until_ms)

    @property
    def in_doubt(self) -> bool:
        """Whether the machine and its clock may have been paused since the lease was last renewed."""
        return self.core.has_clock_jumped or ((lease := self.lease) is not None and lease.in_doubt)

    @property
    def refusal_text(self) -> str:
        return refused_text(self.core.login_error)

    def lose(self, reason: Reason, text: str = "") -> None:
        """Move from HELD to LOST and notify the listener. Do nothing in any other state."""
        if self.state is not HELD:
            return
        if (lease := self.lease) is not None:
            text = lease.explain(reason, text)
        self.state = LOST
        if (duration := self.duration_limit) is not None:
            text = duration.explain(reason, text, self.core.clock())
        self._lost_outcome = int(RunOutcome.FAILED) if duration is not None and duration.is_cause_of(text) else 0
        self.reason, self.reason_text = reason, text
        self.loss = (int(reason), text) if is_loss(reason) else None
        if reason == Reason.EXPIRED and self.is_id_exposed and self.outlives_loss:
            self.group.hand_over(self.name, self.token)
        self._notify_loss(reason, text)

    @property
    def outlives_loss(self) -> bool:
        """Whether the grant is lost, but another process may still rely on it."""
        return self.state is LOST and outlives_loss(self.reason, is_shared=self._is_shared)

    @property
    def _is_shared(self) -> bool:
        """Whether another process may have renewed the grant."""
        return self.is_id_exposed or not (self.renews or (self.options is not None and self.options.mode == Mode.CACHE))

    @property
    def is_passed_on(self) -> bool:
        return self.state is HELD and is_passed_on(renews=self.renews, is_id_exposed=self.is_id_exposed)

    def _notify_loss(self, reason: Reason, text: str) -> None:
        listener = self._detach()
        if listener is not None:
            listener.hold_lost(reason, text)

    def check_expiry(self) -> None:
        """Detect an expired lease whose timer has not fired yet."""
        if self.state is HELD and self.until_ms <= self.core.clock():
            self.check_duration()
            self.lose(Reason.EXPIRED, NOT_RENEWED)

    def limit_duration(self, duration: DurationLimit) -> None:
        if self.state is HELD:
            self.duration_limit = duration
            self.core.wait_timers.add(self, duration.until_ms)

    def check_duration(self) -> None:
        """End the grant if it has reached its limit, including a session's other reentrant holds of it."""
        duration, lease = self.duration_limit, self.lease
        if duration is None or lease is None or self.core.closed or self.core.clock() < duration.until_ms:
            return
        for hold in lease.holds_of(self.token):
            assert isinstance(hold, BaseHold)
            duration.end(hold)

    def release_overdue(self) -> None:
        """Release a grant that has exceeded its ``max_duration``, unless its holder has released or shared it."""
        # A closing client runs this timer early, while the holder may still be working.
        if self.state is LOST and not (self._is_released or self.is_id_exposed or self.core.closing):
            self._is_released = True
            self.release_grant()

    def release_in_group(self, on_response: Callable[[], None] | None) -> None:
        """Release a session's held or lost lock without changing its state, because the lease cannot end yet."""
        self._is_released = True
        self.group.release_grant(self.name, self.token, self.loss, on_response)

    @property
    def is_unreleased(self) -> bool:
        """Whether the lock is held or lost, and no release has been sent."""
        return self.state is HELD or (self.state is LOST and not self._is_released)

    def disown(self) -> None:
        """Stop managing the lock without releasing it. The caller that has the token now renews and releases it."""
        assert self.state is HELD, "cannot hand over a lock that is not held"
        self.state = IDLE
        self._detach()

    def hand_over(self) -> None:
        """Stop relying on the lock without releasing it. A release by its LockID then frees the lock at once."""
        self.group.hand_over(self.name, self.token)
        self.disown()

    def hand_over_at_close(self) -> None:
        """Hand the lock over, and notify its holder of a loss, because the program keeps running after the close."""
        self._is_released = True  # The block that this loss interrupts must not release the lock.
        self.lose(Reason.RELEASED, CLIENT_CLOSED)
        self.group.hand_over(self.name, self.token)

    def release_at_exit(self, *, is_wanted: bool) -> None:
        """Release the lock at program exit if it is being renewed (``is_wanted``), and otherwise hand it over.

        Both count as a release by the owner, not as a loss. The listener's ``hold_released`` is called if it has one.
        """
        notify = getattr(self._listener, "hold_released", None) if self.state is HELD else None
        if is_wanted:
            self.cancel_or_release()
        elif self.state is HELD:
            self.hand_over()
        if notify is not None:
            notify()

    def _detach(self) -> Listener | None:
        """Leave the lease, and remove and return the listener.

        The hold may have the last reference to a dropped lock object, and freeing that can run any code, in any thread.
        Returning it makes compiled code free it only after the attribute has changed (ADR 7).
        """
        listener, self._listener = self._listener, None
        self.duration_limit = None
        self.core.wait_timers.discard(self)
        self._detach_lease()
        return listener

    def _detach_lease(self) -> None:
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
        if not self._may_be_duplicate:
            self.group.release_grant(self.name, self.token, self.loss, None, self._lost_outcome if self.loss else 0)
        elif self._client_number == self.group.writes.client:
            self.group.cancel(self.seq, self.name, self.lease_number)

    def release(self, waiter: Waiter | None) -> None:
        """Release the lock. A lost lock is released too, so that its next holder need not wait for the old deadline.

        The waiter gets the response or the first error. Retries continue after an error.
        """
        if self.state is LOST or (self.options is not None and self._may_be_duplicate):
            self.state = IDLE
            self._detach()
            if not self._is_released:
                self.release_grant()
            self._is_released = False
            on_release, self.on_release = self.on_release, None
            if on_release is not None:
                on_release()
            complete(waiter)
            return
        assert self.state is HELD
        assert self.lease is not None
        self.state = RELEASING
        self._waiter = waiter
        self._releasing_lease = self.lease
        self._detach()
        self._send_release()

    def release_lazily(self, within_ms: float) -> None:
        """Release the lock together with the next write to its group, or after ``within_ms`` if there is none.

        The hold is idle at once. A lock that is lost or recalled is released without delay, as another client waits.
        """
        if self.state is LOST or self._has_recall or self._may_be_duplicate:
            self.release(None)
            return
        assert self.state is HELD
        LazyRelease(self, within_ms)
        self.state = IDLE
        self._detach()

    @property
    def _has_recall(self) -> bool:
        """Whether the group has recalled the lock for another client."""
        return False

    def _send_release(self) -> None:
        reason, options = (0, None) if self.loss is None else self.group.loss_report(self.loss)
        batch = self.group.writes.call(self, RELEASE, self.name, 0, self.token, self.outcome, reason, options)
        self.core.lines.on_release(self.name)
        if self.trace is not None:
            batch.trace_last(self.trace)

    @property
    def release_waiter(self) -> Waiter | None:
        """The waiter for the lock's pending release, if there is one."""
        return self._waiter if self.state is RELEASING else None

    def release_by_token(self, waiter: Waiter) -> None:
        """Release the lock for a caller that knows its LockID, and notify the listener."""
        listener = self._listener
        self.release(waiter)
        if listener is not None:
            listener.hold_lost(Reason.RELEASED, "")

    def _on_release_response(self, status: int) -> None:
        if status == OK:
            self._finish_release()
        elif status == MOVED:
            self.core.retry_after(MOVED_RETRY_MS, self._release_in_new_group)
        elif status == Status.NOT_HELD and self._waiter is not None and self._releasing_lease is not None:
            lease = self._releasing_lease  # If the slot has moved since, only the lease's own group knows the reason.
            LossQuery(lease.group, self.name, lease.number, self.token, self._on_late_release)
        else:
            self._finish_release()

    def _on_late_release(self, reason: Reason, text: str) -> None:
        """Finish the release of a hold that had already ended, and report a loss if the lock had been taken."""
        assert self._releasing_lease is not None
        # A session may have seen and acknowledged the loss in the meantime, and then the group no longer lists it.
        reason, text = self._releasing_lease.loss_of(self.token, self.seq) or (reason, text)
        if reason not in PREEMPTION_REASONS and self._releasing_lease.is_ended_by_owner:
            reason, text = Reason.SESSION_ENDED, "it had ended before its release, and may have been taken"
        if reason in PREEMPTION_REASONS:
            self.reason, self.reason_text = reason, text
            self._finish_release(LockLost(self.name, self.token, reason, text))
        else:
            self._finish_release()

    def _on_release_error(self, error: HoldfastError) -> None:
        waiter, self._waiter = self._waiter, None
        self.core.fail_call(waiter, error)
        if isinstance(error, Rejected):
            self.core.retry_after(RETRY_MS_MAX, self._retry_release)

    def _release_in_new_group(self) -> None:
        if not self.core.closed:
            self.group = self.core.group_of(self.name)
        self._retry_release()

    def _retry_release(self) -> None:
        assert self._releasing_lease is not None
        if self.core.closed or self.core.clock() >= self._releasing_lease.until_ms:
            self._finish_release(ClientClosed("the client was closed") if self.core.closing else None)
        else:
            self._send_release()

    def _finish_release(self, error: HoldfastError | None = None) -> None:
        """Finish the release, because the group has responded, the lease has expired or the client is closed."""
        assert self.state is RELEASING
        self.state = IDLE
        self._releasing_lease = None
        waiter, self._waiter = self._waiter, None
        if error is None:
            complete(waiter)
        else:
            fail(waiter, error)


class LazyRelease(BaseHold):
    """Takes over the grant of a hold in order to release it, so that the hold can be acquired again at once."""

    __slots__ = ("batch", "waiting_acquires")

    def __init__(self, hold: BaseHold, within_ms: float) -> None:
        super().__init__(hold.core, hold.name, hold.ttl_ms, None, False)
        self.waiting_acquires: deque[Callable[[], None]] = deque()
        """The callbacks that send the acquires of the same name which wait for this release."""
        self.state = RELEASING
        self.group, self.token, self.trace = hold.group, hold.token, hold.trace
        self._releasing_lease = hold.lease
        batch = self.group.writes.defer(self, self.name, self.token, within_ms)
        self.batch: Batch | None = batch
        """The batch that contains the release, until the first response or error."""
        if self.trace is not None:
            batch.trace_last(self.trace)

    def on_response(
        self, kind: int, status: int, token: int, deadline_ms: int, detail: Any, seq: int, sent_ms: float
    ) -> None:
        self.core.round_trip_ms = self.core.now_ms - sent_ms
        self._on_release_response(status)
        self._resume_acquires()

    def on_error(self, kind: int, error: HoldfastError) -> None:
        self._on_release_error(error)
        self._resume_acquires()

    def refuse(self, error: HoldfastError) -> None:
        """Do nothing. A client that closes still sends its releases."""

    def key_failure(self, error: HoldfastError) -> HoldfastError:
        """Return the error itself, because no caller receives it."""
        return error

    def start_outage_timer(self) -> None:
        """Do nothing. No caller waits for a lazy release."""

    def _resume_acquires(self) -> None:
        """Send the waiting acquires after the response or the first error, when an ordinary release returns."""
        self.batch = None
        lazy_releases = self.group.writes.lazy_releases
        if lazy_releases.get(self.name) is self:
            del lazy_releases[self.name]
        while self.waiting_acquires:
            self.waiting_acquires.popleft()()
