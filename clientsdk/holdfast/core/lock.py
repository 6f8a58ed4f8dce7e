"""The client's state machine for one lock, from acquire to release.

::

    IDLE ── acquire ─→ ASKED ── granted ─→ HELD ── release ─→ RELEASING ─→ IDLE
                         │                ↑    │
                         └─→ WAITING ─────┘    └── lost ─→ LOST ── release, acquire
                            (in the queue)

A failed acquire cancels its request and returns to IDLE. A lazy release returns to IDLE at once, and continues in a
:class:`LazyRelease`.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any, Final, Protocol

import msgspec

from holdfast.errors import (
    ClientClosed,
    HoldfastError,
    LockLost,
    LockTimeout,
    Rejected,
    SessionLost,
    Throttled,
    Unavailable,
)
from holdfast.protocol.frames import SDK_HELD, HeldRow, HoldsView, Kind, Mode, Options, Reason, Status, TicketRow
from holdfast.protocol.levels import DELEGATING
from holdfast.protocol.limits import WAIT_MS_MAX

from .batch import Batch
from .client import ClientCore
from .late_loss import TAKEN, LossQuery
from .lease import ELSEWHERE_MS, NO_REASON, RELEASE, TICKETS, AbstractHold, Lease, reason_of
from .refusals import refusal, share_pause_ms, too_old
from .runtime import RETRY_MS_MAX, UNTIMED, Waiter, fail, settle
from .saved import SavedHold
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
ACQUIRE: Final = int(Kind.ACQUIRE)
CACHE: Final = int(Mode.CACHE)
OK: Final = int(Status.OK)
QUEUED: Final = int(Status.QUEUED)
MOVED: Final = int(Status.MOVED)
NO_TREE_MODES: Final = "mode is 0 to 3"
"""The message with which a group below level 4 rejects a tree lock.

The text is part of the replicas' state digest, so it must never change.
"""

TICKET_GRACE_MS: Final = 500.0
"""How long the client waits past a queued acquire's timeout for the service's notification, which may be lost."""


class Listener(Protocol):
    def hold_lost(self, reason: Reason, text: str) -> None:
        """Handle a held lock that ended for any reason other than a release through its own lock object."""


class LockLease(Lease):
    """The base class for leases under which locks are held: a plain lock's own lease, or a session's lease."""

    __slots__ = ()

    def attach(self, hold: Hold) -> None:
        """Add a granted hold to this lease."""
        raise NotImplementedError

    def detach(self, hold: Hold) -> None:
        """Remove a hold from this lease."""
        raise NotImplementedError

    def loss_of(self, token: int, seq: int) -> tuple[Reason, str] | None:
        """Return why ``token`` was lost, if the loss was reported before the response to the acquire ``seq``."""
        return None


class SessionOfLocks(Protocol):
    """The interface that a hold needs from its session."""

    def ask(self, hold: Hold, wait_ms: int) -> None:
        """Call :meth:`Hold.issue` as soon as the session has a lease in the hold's group."""


class Hold(AbstractHold):
    """One lock that is acquired through a router. The hold is valid for as long as its lease.

    ``lease`` is set in the states WAITING and HELD. For a lock in a session it is also set while the acquire is in
    flight.
    """

    __slots__ = (
        "_at",
        "_attempt",
        "_batch",
        "_has_taken",
        "_listener",
        "_out_of_share",
        "_released_from",
        "_wait_until_ms",
        "_waiter",
        "core",
        "group",
        "lease",
        "name",
        "options",
        "reason",
        "renews",
        "seq",
        "session",
        "state",
        "text",
        "token",
        "trace",
        "ttl_ms",
        "wait_ms",
    )  # fmt: skip

    def __init__(
        self,
        core: ClientCore,
        name: str,
        ttl_ms: int,
        wait_ms: int,
        options: Options | None,
        session: SessionOfLocks | None,
        renews: bool,
    ) -> None:
        self.core = core
        self.name = name
        self.ttl_ms = ttl_ms
        self.wait_ms = wait_ms
        self.options = options
        self.session = session
        self.renews = renews
        self.state = IDLE
        self.token = 0
        self.lease: LockLease | None = None
        self.reason: Reason = NO_REASON
        self.text = ""
        self.trace: TraceContext | None = None
        """The trace context that is sent with acquires and releases while it is set."""
        self.bucket = UNTIMED
        self._listener: Listener | None = None
        """The listener, which is set only while the lock can be lost.

        An unused lock object therefore forms no reference cycle with its hold, and is freed without the garbage
        collector.
        """
        self._has_taken = False
        """Whether this acquire steals the lock and has already revoked it from its holder, even if not yet granted
        itself."""
        self._out_of_share = 0
        """The number of attempts that were rejected because the shard group's share of the tenant's quota was used
        up."""
        self._attempt = 0
        """The number of the current attempt. A timer of an earlier attempt must not affect a later one."""
        self._batch: Batch | None = None
        """The batch that contains the acquire in flight."""
        self._waiter: Waiter | None = None
        self._released_from: LockLease | None = None
        """The lease under which the lock was held. It is set only while the lock is being released."""

    @staticmethod
    def valid_in(core: ClientCore, name: str, token: int) -> list[Hold]:
        """Return this client's valid holds of ``name``. A nonzero ``token`` selects only the holds with that token."""
        found: list[Hold] = []
        for group in core.groups.values():
            for held in [token] if token else group.held:
                lease = group.held.get(held)
                if lease is not None:
                    holds = lease.holds_of(held)
                    found += [hold for hold in holds if isinstance(hold, Hold) and hold.name == name]
        for hold in found:
            hold.check_clock()
        return [hold for hold in found if hold.state is HELD]

    # Acquiring: sending the request, retrying it, and cancelling it when the caller's time is up.

    def acquire(self, waiter: Waiter, listener: Listener | None) -> None:
        """Request the lock. The waiter completes when the lock is held, or fails if it cannot be acquired."""
        assert self.state is IDLE or self.state is LOST, "this hold is in use"
        self._waiter = waiter
        self._listener = listener
        self.reason, self.text, self.token = NO_REASON, "", 0
        self._has_taken = False
        self._out_of_share = 0
        # Even a non-blocking acquire may wait for negative caches, and its event may be lost. Limit it to the timeout.
        limit_ms = self.wait_ms or self.core.timeout_ms
        self._wait_until_ms = self.core.clock() + limit_ms if limit_ms < WAIT_MS_MAX else inf
        self._send_acquire(self.wait_ms)

    def limit_silence(self, max_hold_ms: int) -> None:
        """Do nothing. The limit applies only to an agent, which can outlive the process that holds the lock."""

    def listen(self, listener: Listener) -> None:
        """Replace the listener that was passed to :meth:`acquire`."""
        self._listener = listener

    def _send_acquire(self, wait_ms: int) -> None:
        """Send the acquire to the group that currently owns the name."""
        self.state = ASKED
        self._attempt += 1
        if self.core.closing:
            self._fail(ClientClosed("the client is closed"))
            return
        self.group = self.core.group_of(self.name)
        if self.session is None:
            self.issue(0, wait_ms)
        else:
            self.session.ask(self, wait_ms)
        if not self.core.connected:
            self.limit_outage()

    def limit_outage(self) -> None:
        if self.wait_ms and self._wait_until_ms != inf:
            self.core.waits.add(self, self._wait_until_ms)

    def issue(self, lease: int, wait_ms: int) -> None:
        """Add the acquire to a batch. ``lease`` is the number of the session's lease in the group, or 0."""
        if self.group.writes.lazy and self._follows_lazy_release(wait_ms):
            return
        options = self.options
        # No lock object relies on a hold without a listener, and a negative cache entry expires soon anyway.
        apart = self._listener is None or (options is not None and options.mode == CACHE)
        batch = self._batch = self.group.writes.call(
            self, ACQUIRE, self.name, lease, 0 if apart else self._mark, self.ttl_ms, wait_ms, options
        )
        self._at = len(batch.callers) - 1
        if self.trace is not None:
            batch.trace_last(self.trace)

    def _follows_lazy_release(self, wait_ms: int) -> bool:
        """Delay the acquire if it could overtake a lazy release of the same name. Return whether it was delayed."""
        writes = self.group.writes
        release = writes.lazy.get(self.name)
        if not isinstance(release, LazyRelease) or writes.is_next(release._batch):
            return False
        release.followers.append(partial(self._resume_attempt, self._attempt, wait_ms))
        self.limit()
        return True

    def _resume_attempt(self, attempt: int, wait_ms: int) -> None:
        if attempt == self._attempt and self.state is ASKED:
            self._send_acquire(wait_ms)

    @property
    def _mark(self) -> int:
        """The value for the ACQUIRE's token column, which tells the group that a lock object relies on the grant."""
        return SDK_HELD

    def retry(self) -> None:
        """Retry an acquire that failed for a transient reason, if the caller still has time."""
        if self.state is not ASKED:
            return
        left_ms = self.wait_ms
        if self._wait_until_ms != inf:
            left_ms = int(self._wait_until_ms - self.core.clock())
            if left_ms <= 0:
                self._fail(self._out_of_time())
                return
        self._send_acquire(left_ms if self.wait_ms else 0)
        self.limit()

    def limit(self) -> None:
        """Set a deadline for a delayed acquire: the end of the caller's wait, plus the timeout for a response."""
        if self._wait_until_ms != inf:
            late_ms = self.core.timeout_ms if self.wait_ms else 0
            self.core.after(self._wait_until_ms + late_ms - self.core.clock(), partial(self._too_late, self._attempt))

    def _too_late(self, attempt: int) -> None:
        if attempt == self._attempt and self.state is ASKED:
            closed = ClientClosed("the client is closed") if self.core.closing else None
            self._fail(closed or self._out_of_time())

    def _out_of_time(self) -> HoldfastError:
        """Return the error for an acquire that ran out of time without a response from the group.

        A non-blocking caller gets :class:`Unavailable`, because :class:`LockTimeout` would mean that the lock is held.
        """
        if self.wait_ms or self._is_steal:
            return LockTimeout(self.name, self.wait_s)
        if self._batch is not None and isinstance(error := self.group.writes.deadline_error(self._batch), Throttled):
            return error
        return Unavailable(f"the service did not report in time whether lock {self.name!r} is free: try again")

    def _retry_attempt(self, attempt: int) -> None:
        if attempt == self._attempt:
            self.retry()

    @property
    def wait_s(self) -> float | None:
        return None if self.wait_ms >= WAIT_MS_MAX else self.wait_ms / 1000

    @property
    def lease_number(self) -> int:
        """The lease number for an ``ACQUIRE``: the session's lease in the group, or 0 for a plain lock."""
        return self.lease.number if self.session is not None and self.lease is not None else 0

    @property
    def was_out_of_share(self) -> bool:
        """Whether the latest acquire was retried because its shard group had used up its share of a quota."""
        return self._out_of_share > 0

    def _retry_for_quota(self, status: int) -> bool:
        """Schedule a retry if the shard group may get a larger share of the quota in time. Return whether it was
        scheduled."""
        pause_ms = share_pause_ms(status, self._out_of_share, self.core.rng)
        if pause_ms is None or self.core.clock() + pause_ms >= self._wait_until_ms:
            return False
        self._out_of_share += 1
        self.core.after(pause_ms, partial(self._retry_attempt, self._attempt))
        return True

    def refuse(self, error: HoldfastError) -> None:
        """Fail an acquire that had no effect. If it was throttled and the caller can wait long enough, retry it
        instead."""
        if self.state is not ASKED:
            return
        if isinstance(error, Throttled) and self.wait_ms:
            free_ms = self.core.clock() + error.retry_after_ms
            if free_ms < self._wait_until_ms:
                self.core.after(error.retry_after_ms, partial(self._retry_attempt, self._attempt))
                return
        self._fail(error)

    def _fail(self, error: HoldfastError) -> None:
        """Cancel the acquire, and fail the waiter with ``error``."""
        if self._is_steal and (self._has_taken or self._may_be_applied or self._may_be_duplicate):
            error.definite = False
        self._cancel_request()
        self.state = IDLE
        self._leave()
        waiter, self._waiter = self._waiter, None
        fail(waiter, error)

    @property
    def _is_steal(self) -> bool:
        return self.options is not None and self.options.steal

    @property
    def _may_be_applied(self) -> bool:
        """Whether the acquire has been sent and has no response yet."""
        return self._batch is not None and self._batch.sent_ms > 0.0

    def _leave(self) -> None:
        self._listener = None
        self._leave_lease()

    def _leave_lease(self) -> None:
        lease, self.lease = self.lease, None
        if lease is not None:
            lease.detach(self)

    def _cancel_request(self) -> None:
        """Detach from the pending acquire, and send a CANCEL if the acquire has already been sent."""
        batch, self._batch = self._batch, None
        if batch is None:
            return
        # The position may have changed, because a rejected batch is resent without its priority operations.
        at = self._at if batch.callers[self._at : self._at + 1] == [self] else batch.callers.index(self)
        batch.detach(at)
        if batch.sent_ms and batch.client == self.group.writes.client:
            self.group.cancel(batch.seqs[at], self.name, batch.leases[at])

    # Responses.

    def answered(
        self, kind: int, status: int, token: int, deadline_ms: int, detail: Any, seq: int, sent_ms: float
    ) -> None:
        """Handle the group's response to an acquire, a release or a ticket query."""
        if kind == RELEASE:
            self._release_answered(status)
            return
        if kind == TICKETS:
            self._ticket_answered(status, detail)
            return
        assert self.state is ASKED, "a cancelled acquire must not get a response"
        batch, self._batch = self._batch, None
        self.seq = seq
        if status == OK:
            if self.session is None:
                self.lease = PlainLease(self, seq, sent_ms, deadline_ms)
            self._held(token)
        elif status == QUEUED:
            self._queued(seq, sent_ms, deadline_ms)
        elif status in (MOVED, Status.UNREGISTERED):
            self.core.after(ELSEWHERE_MS if status == MOVED else 0.0, partial(self._retry_attempt, self._attempt))
        else:
            self._refused(status, detail)
        if self.group.early:
            self.group.replay(seq)
        if sent_ms <= self.group.led_ms or (batch is not None and batch.attempts > 1):
            self._doubt_answer(seq)

    def _doubt_answer(self, seq: int) -> None:
        """Query the ticket's state after a response that may belong to an earlier transmission of the acquire.

        Events for that transmission took the same route as it did, and may have been lost. Routers also resend requests
        after a leader announcement.
        """
        if self._has_ticket(seq) and (
            self.state is WAITING or (self.lease is not None and self.lease.is_renewed_rarely)
        ):
            self.query_ticket()

    def _refused(self, status: int, detail: Any) -> None:
        if status == Status.INVALID and detail == NO_TREE_MODES:
            # An unknown mode, unlike an unknown kind, does not fail its batch, so it is sent at any level. Trust the
            # response, because the level that the client knows may differ from the one that rejected the request.
            self.refuse(too_old())
        if status == Status.LEASE_ENDED and self.lease is not None:
            self.lease.end(*reason_of(detail))
        if self.state is ASKED and not self._retry_for_quota(status):
            self.refuse(refusal(status, detail, self.name, self.wait_s))

    def _held(self, token: int) -> None:
        lease = self.lease
        assert lease is not None
        self.token = token
        lost = lease.loss_of(token, self.seq) if self.session is not None else None
        if lease.until_ms <= self.core.now_ms:
            lost = (Reason.EXPIRED, "the lease expired before the grant arrived")
        if lost is not None:
            self.release_grant()
            self._fail(LockLost(self.name, token, *lost))
            return
        if self.options is not None and self.options.now:
            # The previous holder's notification may arrive after this response, so notify holders in this client now.
            # Compare tokens, so that a late response does not affect a newer holder.
            for other in Hold.valid_in(self.core, self.name, 0):
                if other.token < token:
                    other.lose(Reason.STOLEN, self.options.reason)
        self.state = HELD
        lease.attach(self)
        waiter, self._waiter = self._waiter, None
        if waiter is None or waiter.done():
            self.release(None)
        else:
            waiter.set_result(None)

    def failed(self, kind: int, error: HoldfastError) -> None:
        if kind == RELEASE:
            self._release_failed(error)
        elif kind == TICKETS:
            self.core.after(RETRY_MS_MAX, partial(self._query_ticket_again, self.seq))
        elif self._has_taken or not isinstance(error, Rejected):
            self._fail(Unavailable(f"lock {self.name!r} could not be acquired, and the request was cancelled: {error}"))
        else:
            self._batch = None
            self.refuse(error)

    # Waiting in the queue, with a ticket.

    def _queued(self, seq: int, sent_ms: float, deadline_ms: int) -> None:
        self.state = WAITING
        self._has_taken = self._is_steal
        if self.session is None:
            self.lease = PlainLease(self, seq, sent_ms, deadline_ms)
        self.group.tickets[seq] = self
        self.core.active[self.group.number] = None
        if self._wait_until_ms != inf:
            self.core.waits.add(self, self._wait_until_ms + TICKET_GRACE_MS)
        if self._waiter is None or self._waiter.done():
            self.give_up()

    def _drop_ticket(self) -> None:
        self.group.tickets.pop(self.seq, None)
        self.core.waits.discard(self)

    def granted(self, token: int, name: str) -> None:
        self._drop_ticket()
        self._held(token)

    def ticket_ended(self, reason: Reason) -> None:
        self._drop_ticket()
        if reason == Reason.TIMED_OUT:
            self._fail(LockTimeout(self.name, self.wait_s))
        elif reason == Reason.CANCELLED:
            # A retry would in turn cancel the other copy.
            self._fail(Rejected(f"a duplicate of this request has replaced it in the queue of lock {self.name!r}"))
        elif reason == Reason.REFUSED:
            self._leave_lease()
            self.state = ASKED
            if not self._retry_for_quota(Status.QUOTA_HELD):
                self._fail(refusal(Status.QUOTA_HELD, None, self.name, self.wait_s))
        elif self.session is not None:
            self._fail(SessionLost(reason, (), "the session ended while waiting for this lock"))
        elif self.wait_ms == 0 and self._is_steal:
            self._fail(LockTimeout(self.name, self.wait_s))
        else:
            self._leave_lease()
            self.state = ASKED
            self.retry()

    def query_ticket(self) -> None:
        """Ask the group whether this queued acquire is still waiting, was granted or has ended. An event may have been
        lost."""
        self.group.reads.call(self, TICKETS, self.name, self.lease_number, self.seq)

    def _has_ticket(self, seq: int) -> bool:
        """Return whether the acquire ``seq`` is still waiting or holds the lock. If not, responses about it are
        obsolete."""
        return self.seq == seq and (self.state is WAITING or self.state is HELD)

    def _query_ticket_again(self, seq: int) -> None:
        if self._has_ticket(seq) and not self.core.closed:
            self.query_ticket()

    def _ticket_answered(self, status: int, detail: Any) -> None:
        if status == MOVED:
            self.core.after(ELSEWHERE_MS, partial(self._query_ticket_again, self.seq))
        if status != OK:
            return
        row = msgspec.convert(detail, TicketRow)
        if row.status == QUEUED or not self._has_ticket(row.seq):
            return
        if row.status == OK and self.state is WAITING:
            self.granted(row.token, row.name)
        if self.state is HELD:
            if row.reason or row.status != OK:
                self.lose(Reason(row.reason or Reason.EXPIRED))
            elif row.recalled:
                self.recall()
        elif row.status != OK:
            self.ticket_ended(Reason(row.reason))

    def wait_over(self) -> None:
        """Fail the acquire because the caller's wait is over and the service has not reported an outcome."""
        if self.core.now_ms < self._wait_until_ms:
            return  # The timer belongs to an earlier acquire.
        if self.state is not WAITING:
            if self.state is ASKED and not self.core.connected:
                self._fail(Unavailable(f"could not reach a router within {self.wait_s:g} s: {self.core.trouble}"))
            return
        self._drop_ticket()
        self.group.cancel(self.seq, self.name, self.lease_number)
        self._fail(self._out_of_time())

    def give_up(self) -> None:
        """Cancel the acquire or release the lock, whichever applies. The request is retried in the background."""
        if self.state is ASKED:
            self._cancel_request()
        elif self.state is WAITING:
            self._drop_ticket()
            self.group.cancel(self.seq, self.name, self.lease_number)
        elif self.state is HELD or self.state is LOST:
            self.release(None)
            return
        else:
            return
        self._waiter = None
        self.state = IDLE
        self._leave()

    # Holding.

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
        if self.state is not HELD or self.lease is None or self.core.closed:
            return 0.0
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
        self.reason, self.text = reason, text
        self._notify_loss(reason, text)

    def _notify_loss(self, reason: Reason, text: str) -> None:
        listener = self._listener
        self._leave()
        if listener is not None:
            listener.hold_lost(reason, text)

    def check_clock(self) -> None:
        """Detect an expired lease whose timer has not fired yet."""
        if self.state is HELD and self.until_ms <= self.core.clock():
            self.lose(Reason.EXPIRED, "the lease could not be renewed in time")

    def lease_ended(self, reason: Reason, text: str) -> None:
        """Handle the end of the lease under which this lock is held or awaited."""
        if self.state is HELD:
            self.lose(reason, text)
        elif self.state is WAITING:
            if self.session is None:
                # The lease may still exist in the group, so cancel the ticket to prevent an unnoticed grant.
                self.group.cancel(self.seq, self.name, 0)
                self.ticket_ended(reason)
            else:
                self._drop_ticket()
                self._fail(SessionLost(reason, (), text))
        else:
            self.refuse(SessionLost(reason, (), text))

    def session_closed(self) -> None:
        """Update this hold because its owner has closed the session, which also releases the lock."""
        if self.state is HELD:
            self.state = IDLE
            self.reason = Reason.SESSION_ENDED
            self._notify_loss(Reason.SESSION_ENDED, "")
        else:
            self.lease_ended(Reason.SESSION_ENDED, "")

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

    def end_at_exit(self, *, is_wanted: bool) -> None:
        """Release the lock at program exit, or hand it over if it is not renewed.

        Both count as a release by the owner, not as a loss. The listener's ``hold_released`` is called if it has one.
        """
        notify = getattr(self._listener, "hold_released", None) if self.state is HELD else None
        if is_wanted:
            self.give_up()
        elif self.state is HELD:
            self.hand_over()
        if notify is not None:
            notify()

    # Saving and resuming across an agent reload.

    def save(self) -> SavedHold:
        lease = self.lease
        assert lease is not None or self.state is LOST, "only a held, lost or queued lock can be saved"
        assert self.session is None, "a lock in a session cannot be saved"
        until_ms, renewed_ms, change = (lease.until_ms, lease.renewed_ms, lease.change) if lease else (0.0, 0.0, 0)
        return SavedHold(
            self.name, self.ttl_ms, self.wait_ms, self.options, self.renews, self.group.number, self.seq, self.token,
            self._wait_until_ms, until_ms, renewed_ms, change, int(self.reason), self.text,
        )  # fmt: skip

    def resume(self, saved: SavedHold, waiter: Waiter, listener: Listener) -> None:
        """Restore a saved hold. If it was still queued, ``waiter`` completes when the lock is granted."""
        assert self.state is IDLE, "this hold is in use"
        self.group = self.core.group(saved.group)
        self.seq, self.token = saved.seq, saved.token
        self._wait_until_ms = saved.wait_until_ms
        if saved.reason:
            self.state, self.reason, self.text = LOST, Reason(saved.reason), saved.text
            return
        self._listener = listener
        lease = self.lease = PlainLease(self, saved.seq, saved.renewed_ms, 0)
        lease.until_ms, lease.change = saved.until_ms, saved.change
        if self.token:
            self.state = HELD
            lease.attach(self)
        else:
            self.state = WAITING
            self._has_taken = self._is_steal
            self._waiter = waiter
            self.group.tickets[self.seq] = self
            if self._wait_until_ms != inf:
                self.core.waits.add(self, self._wait_until_ms + TICKET_GRACE_MS)
        lease.schedule()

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
            self.release_grant()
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
            LossQuery(self.group, self.name, self._released_from.number, self.token, self._released_too_late)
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


class LazyRelease(Hold):
    """Takes over the grant of a hold in order to release it, so that the hold can be acquired again at once."""

    __slots__ = ("followers",)

    def __init__(self, hold: Hold, within_ms: float) -> None:
        super().__init__(hold.core, hold.name, hold.ttl_ms, 0, None, None, False)
        self.followers: list[Callable[[], None]] = []
        """The callbacks that send the acquires of the same name which wait for this release."""
        self.state = RELEASING
        self.group, self.token, self.trace = hold.group, hold.token, hold.trace
        self._released_from = hold.lease
        batch = self._batch = self.group.writes.defer(self, self.name, self.token, within_ms)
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

    def _resume_followers(self) -> None:
        """Send the waiting acquires after the response or the first error, when an ordinary release returns."""
        self._batch = None
        lazy = self.group.writes.lazy
        if lazy.get(self.name) is self:
            del lazy[self.name]
        while self.followers:
            self.followers.pop(0)()


class PlainLease(LockLease):
    """The lease of a single held or awaited lock. The lease number is the sequence number of the acquire."""

    __slots__ = ("_hold",)

    def __init__(self, hold: Hold, seq: int, sent_ms: float, deadline_ms: int) -> None:
        """Create the lease from the response to the acquire ``seq``."""
        group = hold.group
        super().__init__(group, seq, hold.ttl_ms, sent_ms, deadline_ms)
        self._hold = hold
        group.leases[seq] = self
        # The timer checks whether a renewal is wanted. Most locks are released long before it fires.
        group.wheel.add(self, self.renewal_ms)
        if sent_ms < group.runtime.jumped_ms:
            self.doubt()

    @property
    def name(self) -> str:
        return self._hold.name

    @property
    def wanted(self) -> bool:
        return self._hold.is_kept or self._hold.state is WAITING

    @property
    def is_renewed_rarely(self) -> bool:
        # A recall can be lost like any other event.
        return self._hold.is_delegated or super().is_renewed_rarely

    def holds_of(self, token: int) -> tuple[Hold, ...]:
        return (self._hold,)

    def attach(self, hold: Hold) -> None:
        self.group.held[hold.token] = self

    def detach(self, hold: Hold) -> None:
        if hold.token in self.group.held:
            del self.group.held[hold.token]
        self.close()

    def give_up(self) -> None:
        self._hold.end_at_exit(is_wanted=self.wanted)

    def unwanted(self) -> None:
        """Let the lease expire without renewing it."""
        self.group.wheel.add(self, self.until_ms)

    def recalled(self, token: int) -> None:
        if not self._hold.recall():
            super().recalled(token)

    def lost(self, token: int, reason: Reason, text: str) -> None:
        if self._hold.state is HELD:
            self._hold.lose(reason, text)
        elif self._hold.state is WAITING:
            # The lock was granted and lost again before the client learned of the grant.
            self._hold.lease_ended(reason, text)

    def reconcile(self, view: HoldsView) -> None:
        hold = self._hold
        row: HeldRow | None = view.held[0] if view.held else None
        if hold.state is WAITING:
            if row is not None and not row.leaving:
                hold.granted(row.token, row.name)
            elif row is not None:
                self.lost(row.token, Reason(row.leaving), view.text)
            elif hold.seq not in view.waiting:
                hold.ticket_ended(Reason.NONE)
        elif hold.state is HELD:
            if row is None or not hold.is_listed_as(row):
                hold.lose(Reason.EXPIRED)
            elif row.leaving:
                hold.lose(Reason(row.leaving), view.text)
            elif row.recalled:
                hold.recall()

    def ended(self) -> None:
        self._hold.lease_ended(self.over, self.text)
