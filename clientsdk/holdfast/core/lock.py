"""A lock as its client sees it: one state machine from the acquire to the release.

::

    IDLE ── acquire ─→ ASKED ── granted ─→ HELD ── release ─→ RELEASING ─→ IDLE
                         │                ↑    │
                         └─→ WAITING ─────┘    └── lost ─→ LOST ── release, acquire
                            (in the queue)

Whatever goes wrong on the way there ends in IDLE, and what was asked is taken back.
"""

from __future__ import annotations

import enum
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

from .channel import Batch
from .client import ClientCore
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


# A member costs 70 ns when it is looked up through its class, and each operation asks a dozen times.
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
"""How a group below level 4 refuses a tree lock. The text is part of the state's digest, so it never changes."""

TICKET_GRACE_MS: Final = 500.0
"""How much longer than the service we wait for a ticket's end, should the word of it be lost."""


class Listener(Protocol):
    def hold_lost(self, reason: Reason, text: str) -> None:
        """The lock was held and is so no longer, other than by a release through its own object."""


class LockLease(Lease):
    """A lease that locks are held under: a lock's own, or a session's."""

    __slots__ = ()

    def attach(self, hold: Hold) -> None:
        """``hold`` is held under this lease from now on."""
        raise NotImplementedError

    def detach(self, hold: Hold) -> None:
        """``hold`` has left."""
        raise NotImplementedError

    def loss_of(self, token: int, seq: int) -> tuple[Reason, str] | None:
        """How ``token`` was lost, when that was heard of before the acquire ``seq`` was answered with it."""
        return None


class SessionOfLocks(Protocol):
    """What a lock asks of the session that it is to be held under."""

    def ask(self, hold: Hold, wait_ms: int) -> None:
        """Send the acquire, to the hold's group, as soon as the session has a lease there: by :meth:`Hold.issue`."""


class Hold(AbstractHold):
    """Invariant: ``lease`` is set while WAITING or HELD (of a session: while ASKED too), and the hold is valid for as
    long as its lease."""

    __slots__ = (
        "_asking", "_at", "_batch", "_has_taken", "_listener", "_out_of_share", "_until_ms", "_wait_until_ms",
        "_waiter", "core", "group", "lease", "name", "options", "reason", "renews", "seq", "session", "state", "text",
        "token", "trace", "ttl_ms", "wait_ms",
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
        """Travels with every acquire and release that is issued while it is set."""
        self.bucket = UNTIMED
        self._listener: Listener | None = None
        """Only while something can be lost: a lock that is not in use makes no cycle with its hold, which would be left
        to the garbage collector."""
        self._has_taken = False
        """Whether it is a steal that has taken the lock from somebody, had or not."""
        self._out_of_share = 0
        """How often it was refused because the group's share was used up."""
        self._asking = 0
        """Counts what was asked: an earlier one's pause must not ask for a later one."""
        self._batch: Batch | None = None
        """The acquire under way: whose answer we wait for."""
        self._waiter: Waiter | None = None
        self._until_ms = 0.0
        """While it is let go of: until when it was valid."""

    @staticmethod
    def valid_in(core: ClientCore, name: str, token: int) -> list[Hold]:
        """Locks of this client that hold the name, under that token unless it is 0."""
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

    # Asking: sent, sent again where that may help, taken back when the caller's time is over.

    def acquire(self, waiter: Waiter, listener: Listener | None) -> None:
        """Ask for the lock. The waiter ends when it is held, or with the reason why it is not."""
        assert self.state is IDLE or self.state is LOST, "this hold is in use"
        self._waiter = waiter
        self._listener = listener
        self.reason, self.text, self.token = NO_REASON, "", 0
        self._has_taken = False
        self._out_of_share = 0
        # A try may have to wait too, for cachers, and what would tell it so may be lost: no longer than for any answer.
        limit_ms = self.wait_ms or self.core.timeout_ms
        self._wait_until_ms = self.core.clock() + limit_ms if limit_ms < WAIT_MS_MAX else inf
        self._ask(self.wait_ms)

    def limit_silence(self, max_hold_ms: int) -> None:
        """How long it is renewed without a sign of life from its process: a matter for agents, which outlive those."""

    def listen(self, listener: Listener) -> None:
        """In the place of the one that was given with the acquire."""
        self._listener = listener

    def _ask(self, wait_ms: int) -> None:
        """Send it, to whichever group the name is in now."""
        self.state = ASKED
        self._asking += 1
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
        """Send the acquire; ``lease`` is the session's number in the group, or 0."""
        options = self.options
        # What nobody listens to is held by somebody else, who has no object; a cached "not held" is over soon.
        apart = self._listener is None or (options is not None and options.mode == CACHE)
        batch = self._batch = self.group.writes.call(
            self, ACQUIRE, self.name, lease, 0 if apart else self._mark, self.ttl_ms, wait_ms, options
        )
        self._at = len(batch.callers) - 1
        if self.trace is not None:
            batch.trace_last(self.trace)

    @property
    def _mark(self) -> int:
        """What an ACQUIRE says of the object that relies on it, as its token."""
        return SDK_HELD

    def ask_again(self) -> None:
        """What was asked came to nothing through no fault of the caller's."""
        if self.state is not ASKED:
            return
        left_ms = self.wait_ms
        if self._wait_until_ms != inf:
            left_ms = int(self._wait_until_ms - self.core.clock())
            if left_ms <= 0:
                self._fail(self._out_of_time())
                return
        self._ask(left_ms if self.wait_ms else 0)
        self.limit()

    def limit(self) -> None:
        """The answer comes by a detour: not later than one asked for at the end of the wait would come."""
        if self._wait_until_ms != inf:
            late_ms = self.core.timeout_ms if self.wait_ms else 0
            self.core.after(self._wait_until_ms + late_ms - self.core.clock(), partial(self._too_late, self._asking))

    def _too_late(self, asking: int) -> None:
        if asking == self._asking and self.state is ASKED:
            closed = ClientClosed("the client is closed") if self.core.closing else None
            self._fail(closed or self._out_of_time())

    def _out_of_time(self) -> HoldfastError:
        """The group has not said no. Who only tries would take :class:`LockTimeout` for "somebody else has it"."""
        if self.wait_ms or self._takes:
            return LockTimeout(self.name, self.wait_s)
        return Unavailable(f"the service did not say in time whether lock {self.name!r} is free: try again")

    def _ask_later(self, asking: int) -> None:
        if asking == self._asking:
            self.ask_again()

    @property
    def wait_s(self) -> float | None:
        return None if self.wait_ms >= WAIT_MS_MAX else self.wait_ms / 1000

    @property
    def lease_number(self) -> int:
        """As ``ACQUIRE`` wants it: the session's number in the group, 0 for a plain lock."""
        return self.lease.number if self.session is not None and self.lease is not None else 0

    def _ask_for_a_share(self, status: int) -> bool:
        """Ask once more later, if that may help and there is time."""
        pause_ms = share_pause_ms(status, self._out_of_share, self.core.rng)
        if pause_ms is None or self.core.clock() + pause_ms >= self._wait_until_ms:
            return False
        self._out_of_share += 1
        self.core.after(pause_ms, partial(self._ask_later, self._asking))
        return True

    def refuse(self, error: HoldfastError) -> None:
        """Nothing was sent, or nothing came of it. Who may wait for the lock may wait for a quota, too."""
        if self.state is not ASKED:
            return
        if isinstance(error, Throttled) and self.wait_ms:
            free_ms = self.core.clock() + error.retry_after_ms
            if free_ms < self._wait_until_ms:
                self.core.after(error.retry_after_ms, partial(self._ask_later, self._asking))
                return
        self._fail(error)

    def _fail(self, error: HoldfastError) -> None:
        """Take it back, and tell the waiter why."""
        if self._takes and (self._has_taken or self._may_be_carried_out or self._may_be_of_a_copy):
            error.definite = False
        self._take_back()
        self.state = IDLE
        self._leave()
        waiter, self._waiter = self._waiter, None
        fail(waiter, error)

    @property
    def _takes(self) -> bool:
        return self.options is not None and self.options.steal

    @property
    def _may_be_carried_out(self) -> bool:
        """Whether a copy of the acquire has left, and nothing is known of it."""
        return self._batch is not None and self._batch.sent_ms > 0.0

    def _leave(self) -> None:
        self._listener = None
        self._leave_lease()

    def _leave_lease(self) -> None:
        lease, self.lease = self.lease, None
        if lease is not None:
            lease.detach(self)

    def _take_back(self) -> None:
        """Hear no more of what was asked; a copy that may have left is cancelled."""
        batch, self._batch = self._batch, None
        if batch is None:
            return
        # It may have moved: a refused batch is sent again without what need not wait.
        at = self._at if batch.callers[self._at : self._at + 1] == [self] else batch.callers.index(self)
        batch.take_back(at)
        if batch.sent_ms and batch.client == self.group.writes.client:
            self.group.cancel(batch.seqs[at], self.name, batch.leases[at])

    # Answers.

    def answered(
        self, kind: int, status: int, token: int, deadline_ms: int, detail: Any, seq: int, sent_ms: float
    ) -> None:
        """What the group says of the acquire, of the release, or of what has become of the ticket."""
        if kind == RELEASE:
            self._release_answered(status)
            return
        if kind == TICKETS:
            self._ticket_answered(status, detail)
            return
        assert self.state is ASKED, "what is given up hears no more of it"
        batch, self._batch = self._batch, None
        self.seq = seq
        if status == OK:
            if self.session is None:
                self.lease = PlainLease(self, seq, sent_ms, deadline_ms)
            self._held(token)
        elif status == QUEUED:
            self._queued(seq, sent_ms, deadline_ms)
        elif status in (MOVED, Status.UNREGISTERED):
            self.core.after(ELSEWHERE_MS if status == MOVED else 0.0, partial(self._ask_later, self._asking))
        else:
            self._refused(status, detail)
        if self.group.early:
            self.group.replay(seq)
        if sent_ms <= self.group.led_ms or (batch is not None and batch.attempts > 1):
            self._doubt_answer(seq)

    def _doubt_answer(self, seq: int) -> None:
        """It may be that of an earlier copy, and the events of what came of that have gone the way it was sent. Routers
        send again, too, when they have heard who leads."""
        if self._has_ticket(seq) and (
            self.state is WAITING or (self.lease is not None and self.lease.is_renewed_rarely)
        ):
            self.ask_ticket()

    def _refused(self, status: int, detail: Any) -> None:
        if status == Status.INVALID and detail == NO_TREE_MODES:
            # An unknown mode, unlike an unknown kind, does not spoil its batch, so it is sent whatever the level. The
            # response decides: the level that we know may be older or newer than the one that refused it.
            self.refuse(too_old())
        if status == Status.LEASE_ENDED and self.lease is not None:
            self.lease.end(*reason_of(detail))
        if self.state is ASKED and not self._ask_for_a_share(status):
            self.refuse(refusal(status, detail, self.name, self.wait_s))

    def _held(self, token: int) -> None:
        lease = self.lease
        assert lease is not None
        self.token = token
        lost = lease.loss_of(token, self.seq) if self.session is not None else None
        if lease.until_ms <= self.core.now_ms:
            lost = (Reason.EXPIRED, "its lease had ended before the grant arrived")
        if lost is not None:
            self.give_back()
            self._fail(LockLost(self.name, token, *lost))
            return
        if self.options is not None and self.options.now:
            # Whoever had it is told, which may take longer than this answer; those of this client hear it now. A late
            # answer takes nothing from who got the lock since.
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
            self.core.after(RETRY_MS_MAX, partial(self._ask_ticket_again, self.seq))
        elif self._has_taken or not isinstance(error, Rejected):
            self._fail(Unavailable(f"lock {self.name!r} could not be acquired; the request is cancelled: {error}"))
        else:
            self._batch = None
            self.refuse(error)

    # Waiting in the queue, with a ticket.

    def _queued(self, seq: int, sent_ms: float, deadline_ms: int) -> None:
        self.state = WAITING
        self._has_taken = self._takes
        if self.session is None:
            self.lease = PlainLease(self, seq, sent_ms, deadline_ms)
        self.group.tickets[seq] = self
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
            # Asking again would end that one in turn.
            self._fail(Rejected(f"another copy of this request awaits lock {self.name!r} instead"))
        elif reason == Reason.REFUSED:
            self._leave_lease()
            self.state = ASKED
            if not self._ask_for_a_share(Status.QUOTA_HELD):
                self._fail(refusal(Status.QUOTA_HELD, None, self.name, self.wait_s))
        elif self.session is not None:
            self._fail(SessionLost(reason, (), "it ended while this lock was awaited"))
        elif self.wait_ms == 0 and self._takes:
            self._fail(LockTimeout(self.name, self.wait_s))
        else:
            self._leave_lease()
            self.state = ASKED
            self.ask_again()

    def ask_ticket(self) -> None:
        """Whenever the word of it may be lost, also when it has become a hold."""
        self.group.reads.call(self, TICKETS, self.name, self.lease_number, self.seq)

    def _has_ticket(self, seq: int) -> bool:
        """Whether this still waits, or is held, by the acquire ``seq``: else it knows better than any answer."""
        return self.seq == seq and (self.state is WAITING or self.state is HELD)

    def _ask_ticket_again(self, seq: int) -> None:
        if self._has_ticket(seq) and not self.core.closed:
            self.ask_ticket()

    def _ticket_answered(self, status: int, detail: Any) -> None:
        if status == MOVED:
            self.core.after(ELSEWHERE_MS, partial(self._ask_ticket_again, self.seq))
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
        """Nobody has told us what became of the ticket, or could be asked for one, and the time for it is over."""
        if self.core.now_ms < self._wait_until_ms:
            return  # of an earlier acquire
        if self.state is not WAITING:
            if self.state is ASKED and not self.core.connected:
                self._fail(Unavailable(f"there was no router for {self.wait_s:g} s: {self.core.trouble}"))
            return
        self._drop_ticket()
        self.group.cancel(self.seq, self.name, self.lease_number)
        self._fail(self._out_of_time())

    def give_up(self) -> None:
        """The caller does not want it any more: whatever was asked comes to nothing, now or when it can be said."""
        if self.state is ASKED:
            self._take_back()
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
        """Whether its lease is to be renewed."""
        return self.renews

    def is_listed_as(self, row: HeldRow) -> bool:
        """Whether the group's list of what the lease has shows this."""
        return row.token == self.token

    @property
    def is_delegated(self) -> bool:
        """Whether the group may not know who uses it (:class:`holdfast.core.delegated.DelegatedHold`)."""
        return False

    def recall(self) -> bool:
        """Somebody else needs to know about the name. False when that is nothing to this kind of hold."""
        return False

    @property
    def until_ms(self) -> float:
        """Until when the lock is held for certain, on the client's clock; 0 when it is not."""
        if self.state is not HELD or self.lease is None or self.core.closed:
            return 0.0
        return self.lease.until_ms

    @property
    def in_doubt(self) -> bool:
        """Whether the machine may have stood still since the lease was last renewed, and the clock with it."""
        return self.core.has_jumped or (self.lease is not None and self.lease.doubted)

    def lose(self, reason: Reason, text: str = "") -> None:
        """It is gone, or going: nothing of it is valid any more."""
        if self.state is not HELD:
            return
        self.state = LOST
        self.reason, self.text = reason, text
        self._tell(reason, text)

    def _tell(self, reason: Reason, text: str) -> None:
        listener = self._listener
        self._leave()
        if listener is not None:
            listener.hold_lost(reason, text)

    def check_clock(self) -> None:
        """Notice an end of its lease that no timer has noticed yet."""
        if self.state is HELD and self.until_ms <= self.core.clock():
            self.lose(Reason.EXPIRED, "it could not be renewed in time")

    def lease_ended(self, reason: Reason, text: str) -> None:
        """The lease that carries this hold or ticket is over."""
        if self.state is HELD:
            self.lose(reason, text)
        elif self.state is WAITING:
            if self.session is None:
                # We may have lost sight of a lease that lives: it must not be granted behind our back.
                self.group.cancel(self.seq, self.name, 0)
                self.ticket_ended(reason)
            else:
                self._drop_ticket()
                self._fail(SessionLost(reason, (), text))
        else:
            self.refuse(SessionLost(reason, (), text))

    def session_closed(self) -> None:
        """The session is being ended by its owner: its end lets go of this too."""
        if self.state is HELD:
            self.state = IDLE
            self.reason = Reason.SESSION_ENDED
            self._tell(Reason.SESSION_ENDED, "")
        else:
            self.lease_ended(Reason.SESSION_ENDED, "")

    def leave_to_its_caller(self) -> None:
        """Whoever was given the token renews and releases it from here on: it is neither kept alive nor given back."""
        assert self.state is HELD, "only what is held can be left to another"
        self.state = IDLE
        self._leave()

    def hand_over(self) -> None:
        """Stop relying on the lock without releasing it. A release by its LockID then frees the name at once."""
        if self.group.level >= DELEGATING:
            self.group.hand_over(self.name, self.token)
        self.leave_to_its_caller()

    def end_at_exit(self, *, is_wanted: bool) -> None:
        """Release the lock, or hand it over if it is not renewed.

        Either counts as the owner's release, not as a loss. A listener that has ``hold_released`` is told."""
        notify = getattr(self._listener, "hold_released", None) if self.state is HELD else None
        if is_wanted:
            self.give_up()
        elif self.state is HELD:
            self.hand_over()
        if notify is not None:
            notify()

    # Going on in another run of the program.

    def save(self) -> SavedHold:
        lease = self.lease
        assert lease is not None or self.state is LOST, "only what is held, lost, or awaited in the queue is saved"
        assert self.session is None, "a session is not saved"
        until_ms, renewed_ms, change = (lease.until_ms, lease.renewed_ms, lease.change) if lease else (0.0, 0.0, 0)
        return SavedHold(
            self.name, self.ttl_ms, self.wait_ms, self.options, self.renews, self.group.number, self.seq, self.token,
            self._wait_until_ms, until_ms, renewed_ms, change, int(self.reason), self.text,
        )  # fmt: skip

    def resume(self, saved: SavedHold, waiter: Waiter, listener: Listener) -> None:
        """``waiter`` is told when it is held, if it was not yet."""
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
            self._has_taken = self._takes
            self._waiter = waiter
            self.group.tickets[self.seq] = self
            if self._wait_until_ms != inf:
                self.core.waits.add(self, self._wait_until_ms + TICKET_GRACE_MS)
        lease.schedule()

    # Letting go: said until it has been heard, or until the lease is over.

    @property
    def _may_be_of_a_copy(self) -> bool:
        """Whether the grant may be what another copy of this request got, through another client, for the same caller:
        he may have been told of it there, and rely on it."""
        return self.options is not None and bool(self.options.request)

    def give_back(self) -> None:
        """Let go of a grant that nobody can use, as far as it was this acquire that got it."""
        if self._may_be_of_a_copy:
            self.group.cancel(self.seq, self.name, self.lease_number)
        else:
            self.group.give_back(self.name, self.token)

    def release(self, waiter: Waiter | None) -> None:
        """Let go. What is lost already is let go too, so that whoever took it need not wait for its last deadline.

        The waiter ends with the answer, or with the first error: the release goes on all the same."""
        if self.state is LOST or (self.options is not None and self._may_be_of_a_copy):
            self.state = IDLE
            self._leave()
            self.give_back()
            settle(waiter)
            return
        assert self.state is HELD
        assert self.lease is not None
        self.state = RELEASING
        self._waiter = waiter
        self._until_ms = self.lease.until_ms
        self._leave()
        self._send_release()

    def _send_release(self) -> None:
        batch = self.group.writes.call(self, RELEASE, self.name, 0, self.token)
        if self.trace is not None:
            batch.trace_last(self.trace)

    @property
    def releasing(self) -> Waiter | None:
        """What ends with the release that is under way."""
        return self._waiter if self.state is RELEASING else None

    def release_by_token(self, waiter: Waiter) -> None:
        """As :meth:`release`, asked for behind the back of whoever holds it: it is told."""
        listener = self._listener
        self.release(waiter)
        if listener is not None:
            listener.hold_lost(Reason.RELEASED, "")

    def _release_answered(self, status: int) -> None:
        if status == MOVED:
            self.core.repeat_after(ELSEWHERE_MS, self._release_again)
        else:
            self._released()

    def _release_failed(self, error: HoldfastError) -> None:
        waiter, self._waiter = self._waiter, None
        fail(waiter, error)
        if isinstance(error, Rejected):
            self.core.repeat_after(RETRY_MS_MAX, self._release_again)

    def _release_again(self) -> None:
        if self.core.closed or self.core.clock() >= self._until_ms:
            self._released()
        else:
            self.group = self.core.group_of(self.name)
            self._send_release()

    def _released(self) -> None:
        """It has been let go, or its lease is over."""
        assert self.state is RELEASING
        self.state = IDLE
        waiter, self._waiter = self._waiter, None
        settle(waiter)


class PlainLease(LockLease):
    """A lease that a lock or a ticket has for itself; its number is the acquire's seq."""

    __slots__ = ("_hold",)

    def __init__(self, hold: Hold, seq: int, sent_ms: float, deadline_ms: int) -> None:
        """What the acquire ``seq`` got."""
        group = hold.group
        super().__init__(group, seq, hold.ttl_ms, sent_ms, deadline_ms)
        self._hold = hold
        group.leases[seq] = self
        # Whether it is wanted then is seen then: most locks are let go long before.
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
        # A recall may be lost as any event.
        return self._hold.is_delegated or super().is_renewed_rarely

    def holds_of(self, token: int) -> tuple[Hold, ...]:
        return (self._hold,)

    def attach(self, hold: Hold) -> None:
        self.group.held[hold.token] = self

    def detach(self, hold: Hold) -> None:
        self.group.held.pop(hold.token, None)
        self.close()

    def give_up(self) -> None:
        self._hold.end_at_exit(is_wanted=self.wanted)

    def unwanted(self) -> None:
        """It runs out by itself."""
        self.group.wheel.add(self, self.until_ms)

    def recalled(self, token: int) -> None:
        if not self._hold.recall():
            super().recalled(token)

    def lost(self, token: int, reason: Reason, text: str) -> None:
        if self._hold.state is HELD:
            self._hold.lose(reason, text)
        elif self._hold.state is WAITING:
            # Granted and lost again before either was heard of.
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
