"""Leases, and all that this process has in one shard group: its number there, its tickets, what it is told."""

from __future__ import annotations

from math import inf
from typing import Any, Final

import msgspec

from holdfast.protocol.errors import Code, HoldfastError, Rejected
from holdfast.protocol.frames import (
    Event,
    EventKind,
    HoldsView,
    Kind,
    OperationBatch,
    Reason,
    Status,
    decode_answers,
    encode,
)
from holdfast.protocol.messages import GroupRole, Msg, Refusal, Request

from .channel import NOBODY, OVERDUE_MS, ReadChannel, WriteChannel
from .runtime import RETRY_MS_MAX, UNTIMED, Runtime, Waiter, Wheel, fail, settle
from .trace import TraceContext

ELSEWHERE_MS: Final = 20.0
"""Pause before an operation is sent again that met another slot table, for the table to arrive."""
NOT_ASKED: Final = -1
NO_REASON: Final = Reason.NONE

# A member costs 70 ns when it is looked up through its class.
RELEASE: Final = int(Kind.RELEASE)
SETTLE: Final = int(Kind.SETTLE)
KEEPALIVE: Final = int(Kind.KEEPALIVE)
CANCEL: Final = int(Kind.CANCEL)
END: Final = int(Kind.END)
HOLDS: Final = int(Kind.HOLDS)
TICKETS: Final = int(Kind.TICKETS)
_OK = int(Status.OK)
_CHANGED = int(Status.CHANGED)
_MOVED = int(Status.MOVED)

_REGISTER = encode(OperationBatch(0, 0, bytes([Kind.REGISTER]), [0], [""], [0], [0], [0], [0], {}))

# For how long a lease is valid (``docs/internals/locks.md``), in milliseconds of a clock that runs through suspend.

DRIFT: Final = 0.01
"""Share of a deadline that is given up: more than twice the 0.4 % by which the clocks of both sides may be off."""
ROUNDING_MS: Final = 2.0
"""The group clock is whole milliseconds, rounded down, on both ends of an interval."""

RENEWALS_PER_TTL: Final = 3
RENEWALS_TOGETHER: Final = 32
"""Keepalives wait for each other up to this part of the time between two of a lease: what leaves together costs a
service with 100,000 sessions half of what it costs in small pieces (docs/internals/adr/0008-batching.md)."""
_GOLDEN: Final = 0.618
"""Spreads numbers that follow on each other over a unit."""
_COUNTED: Final = 0xFFFF
"""Bits of a client's number that tell it from others of its time; those above would cost the spread its digits."""
SESSION_RENEWAL_MS_MAX: Final = 20_000.0
"""A group of the first release remembers for 60 s what a session lost: a part asks three times in that time, whatever
its TTL."""


def valid_until(first_sent_ms: float, deadline_ms: int) -> float:
    """Until when a lease is valid whose deadline was told as ``deadline_ms`` after the reading of an operation.

    ``first_sent_ms`` is a moment before the *first* copy of that operation left: whichever copy was applied, its
    reading came later, and the group clock is never fast, so that this ends before another can be granted.
    """
    return first_sent_ms + deadline_ms * (1.0 - DRIFT) - ROUNDING_MS


def renewed_together(first_sent_ms: float, due_ms: float, client: int) -> float:
    """When to send, with others of the process, a keepalive that is due at ``due_ms``, of a lease that was last renewed
    by what left at ``first_sent_ms``: never before, and at most a 32nd of that time later. Processes (by their numbers)
    have moments of their own, not to come all at once."""
    bits = int((due_ms - first_sent_ms) / RENEWALS_TOGETHER).bit_length() - 1
    if bits < 0:
        return due_ms
    # Powers of two: moments of long leases are moments of short ones, too.
    grain_ms = 1 << bits
    phase_ms = (client & _COUNTED) * _GOLDEN % 1 * grain_ms
    return due_ms + (phase_ms - due_ms) % grain_ms


def reason_of(detail: object) -> tuple[Reason, str]:
    """Detail of ``LEASE_ENDED``: [reason, text]. What is not known any more has expired."""
    match detail:
        case [int(reason), str(text)] if reason:
            return Reason(reason), text
        case _:
            return Reason.EXPIRED, ""


class AbstractHold:
    """What groups, leases and the client know of a :class:`holdfast.core.lock.Hold`."""

    __slots__ = ("bucket",)
    bucket: int

    def granted(self, token: int, name: str) -> None:
        """The ticket became a hold of ``name``; the deadline stays what it was."""
        raise NotImplementedError

    def ticket_ended(self, reason: Reason) -> None:
        """The ticket ended without a grant."""
        raise NotImplementedError

    def ask_ticket(self) -> None:
        """Ask what has become of the ticket, or of what it became."""
        raise NotImplementedError

    def refuse(self, error: HoldfastError) -> None:
        """Nothing was sent, or nothing came of it."""
        raise NotImplementedError

    def limit_outage(self) -> None:
        """There is no connection, which may last longer than the caller wants to wait for the lock."""
        raise NotImplementedError

    def wait_over(self) -> None:
        """The wheel's call: the time to wait for the lock is over."""
        raise NotImplementedError


class Lease:
    """It is extended by what was told in answer to a keepalive whose change number was ours, or by a promise whose
    holds were fetched since: an answer to anything else says nothing about the holds we did not ask about."""

    __slots__ = (
        "_busy", "_fetching", "_heard", "_promise_ms", "_redeemable_ms", "_waiters", "bucket", "change", "doubted",
        "group", "number", "over", "renewed_ms", "text", "ttl_ms", "until_ms",
    )  # fmt: skip

    def __init__(self, group: GroupClient, number: int, ttl_ms: int, sent_ms: float, deadline_ms: int) -> None:
        self.group = group
        self.number = number
        self.ttl_ms = ttl_ms
        self.until_ms = valid_until(sent_ms, deadline_ms)
        """It is valid until then, whatever timers do."""
        self.renewed_ms = sent_ms
        self.doubted = False
        """Whether it has to be renewed before it counts as valid again."""
        self.change = 0
        """Change number up to which we know what this lease holds and awaits."""
        self.over: Reason = NO_REASON
        """Why it ended; NONE while it lives."""
        self.text = ""
        self.bucket = UNTIMED
        self._busy = 0
        """The TTL for which the keepalive in flight asks, one at a time; 0 when there is none."""
        self._fetching = False
        self._heard = 0
        """Highest change number that an event carried."""
        self._promise_ms = 0.0
        """What a keepalive promised together with ``CHANGED``: it counts once the holds are known."""
        self._redeemable_ms = 0.0
        """The promise that had been given when the holds were asked for: a later one needs a later look."""
        self._waiters: tuple[Waiter, ...] = ()

    # What kinds of leases differ in.

    @property
    def name(self) -> str:
        """The lock's name, for its slot; empty for a session."""
        raise NotImplementedError

    @property
    def wanted(self) -> bool:
        """Whether it is to be kept alive."""
        raise NotImplementedError

    def unwanted(self) -> None:
        """Nothing wants it kept alive."""
        raise NotImplementedError

    def give_up(self) -> None:
        """Release a lock that is renewed, and hand over one that is not. A session releases its own locks."""

    def out_of_sight(self) -> None:
        """It is not valid any more; the group may keep the lease a little longer."""

    def reconcile(self, view: HoldsView) -> None:
        """The group's own list of what this lease holds."""
        raise NotImplementedError

    def holds_of(self, token: int) -> tuple[AbstractHold, ...]:
        """Several when a session holds it reentrantly."""
        raise NotImplementedError

    def lost(self, token: int, reason: Reason, text: str) -> None:
        """The hold ``token`` is gone or going; token 0: all of it."""
        raise NotImplementedError

    def recalled(self, token: int) -> None:
        """Somebody needs to know about the name of ``token``. What remembers that nobody holds it does so no more."""
        self.lost(token, Reason.NONE, "somebody queues for it")

    def ended(self) -> None:
        """It is over, for the reason in ``over``."""
        raise NotImplementedError

    @property
    def renewal_ms(self) -> float:
        """When to renew it: after a third of the time for which it was last renewed, which is less than its TTL where
        the tenant's limit was lowered meanwhile."""
        given_ms = self.until_ms - self.renewed_ms
        return self.renewed_ms + (given_ms if given_ms < self.ttl_ms else self.ttl_ms) / RENEWALS_PER_TTL

    @property
    def confirmed_ms(self) -> float:
        """A time up to which this client knows everything that happened to the lease in its group, or 0."""
        return 0.0 if self._fetching or self.renewed_ms < self.group.runtime.jumped_ms else self.renewed_ms

    @property
    def is_renewed_rarely(self) -> bool:
        """Whether it takes long until a renewal tells what events did not."""
        return self.renewal_ms > self.group.runtime.clock() + SESSION_RENEWAL_MS_MAX

    # Time.

    def schedule(self) -> None:
        """Stand in the wheel at whatever comes first: renewing, or its end."""
        due_ms = self.until_ms
        if self.wanted and not self._busy and not self._fetching:
            renewal_ms = self.renewal_ms
            if renewal_ms < due_ms:
                due_ms = renewal_ms
        self.group.wheel.add(self, due_ms)

    def due(self, now_ms: float) -> None:
        """The wheel's call."""
        if now_ms >= self.until_ms:
            self.end(Reason.EXPIRED, "it could not be renewed in time" if self.wanted else "")
            self.out_of_sight()
        elif not self.wanted:
            self.unwanted()
        elif self._busy or self._fetching:
            self.group.wheel.add(self, self.until_ms)
        else:
            # Looked for only now: nearly every lock is let go of before.
            together_ms = renewed_together(self.renewed_ms, self.renewal_ms, self.group.writes.client)
            if now_ms < together_ms < self.until_ms:
                self.group.wheel.add(self, together_ms)
            else:
                self.renew()

    def renew(self, waiter: Waiter | None = None, trace: TraceContext | None = None) -> None:
        """Send a keepalive, or join the one under way."""
        if waiter is not None:
            self._waiters += (waiter,)
        if not self._busy and not self._fetching:
            self._busy = self.ttl_ms
            batch = self.group.writes.call(self, KEEPALIVE, self.name, self.number, self.change, self.ttl_ms)
            if trace is not None:
                batch.trace_last(trace)
            self.group.wheel.add(self, self.until_ms)

    def _renew_again(self) -> None:
        if not self.over and self.group.leases.get(self.number) is self:
            self._busy = 0
            if self.wanted or self._waiters:
                self.renew()
            else:
                self.schedule()

    def doubt(self) -> None:
        """The machine may have stood still, and the clock with it, since what we know was asked."""
        self._promise_ms = self._redeemable_ms = 0.0
        if self.wanted:
            self.doubted = True
            self.renewed_ms = 0.0  # so it is due
        else:
            self.until_ms -= self.group.runtime.jump_ms
        self.schedule()

    def end(self, reason: Reason, text: str = "") -> None:
        """It is valid no longer. Happens once."""
        if self.over:
            return
        self.over, self.text = reason, text
        self.until_ms = 0.0
        waiters, self._waiters = self._waiters, ()
        self.close()
        self.ended()
        # Last: an agent tells at once why it is lost.
        for waiter in waiters:
            settle(waiter)

    def close(self) -> None:
        """Leave the books of the group."""
        self.group.wheel.discard(self)
        self.group.leases.pop(self.number, None)
        if self._waiters:
            self._settle_waiters()

    def _settle_waiters(self) -> None:
        waiters, self._waiters = self._waiters, ()
        for waiter in waiters:
            settle(waiter)

    # Answers.

    def answered(
        self, kind: int, status: int, token: int, deadline_ms: int, detail: Any, seq: int, sent_ms: float
    ) -> None:
        if self.over or self.group.leases.get(self.number) is not self:
            return
        if kind == HOLDS:
            self._fetched(status, detail)
            return
        if status == _MOVED:
            # The router's table is older or newer than ours; the lease lives on where it is.
            self.group.runtime.after(ELSEWHERE_MS, self._renew_again)
            return
        # Who extends it waits for the TTL that he asked for, and not for what was under way.
        is_extended = bool(self._waiters) and self._busy not in (0, self.ttl_ms)
        if status in (_OK, _CHANGED) and (is_extended or sent_ms < self.group.runtime.jumped_ms):
            self._renew_again()
            return
        self._busy = 0
        if status == _OK:
            self.renewed_ms = sent_ms
            self._extend(valid_until(sent_ms, deadline_ms))
        elif status == _CHANGED:
            self.renewed_ms = sent_ms
            self._promise_ms = max(self._promise_ms, valid_until(sent_ms, deadline_ms))
            self.fetch()
        else:
            self.end(*reason_of(detail))

    def _extend(self, until_ms: float) -> None:
        if until_ms:
            self.doubted = False
        self.until_ms = max(self.until_ms, until_ms)
        self._settle_waiters()
        self.schedule()

    def failed(self, kind: int, error: HoldfastError) -> None:
        if self.over or self.group.leases.get(self.number) is not self:
            return
        waiters, self._waiters = self._waiters, ()
        for waiter in waiters:
            fail(waiter, error)
        if kind == HOLDS:
            self.group.runtime.after(RETRY_MS_MAX, self._fetch_again)
        elif isinstance(error, Rejected):
            # No copy of this keepalive is under way. The next one does not go at once: it may be refused as this was.
            self.group.runtime.after(RETRY_MS_MAX, self._renew_again)

    # Changes.

    def note_change(self, change: int) -> None:
        """An event was numbered ``change``. One that does not follow on what we know says that we missed others."""
        self._heard = max(self._heard, change)
        if change == self.change + 1:
            self.change = change
        elif change > self.change:
            self.fetch()

    def fetch(self) -> None:
        """Ask for the holds; until they are known the lease is not extended."""
        if not self._fetching:
            self._fetching = True
            self._redeemable_ms = self._promise_ms
            self.before_fetch()
            self.group.reads.call(self, HOLDS, self.name, self.number)

    def _fetch_again(self) -> None:
        if not self.over and self.group.leases.get(self.number) is self:
            self._fetching = False
            self.fetch()

    def before_fetch(self) -> None:
        """The holds are about to be asked for."""

    def _fetched(self, status: int, detail: Any) -> None:
        if status == _MOVED:
            # Some name that travelled with it met another slot table.
            self.group.runtime.after(ELSEWHERE_MS, self._fetch_again)
            return
        self._fetching = False
        if status != _OK:
            self.end(Reason.EXPIRED, "the service does not know this client any more")
            return
        view = msgspec.convert(detail, HoldsView)
        if view.ended:
            self.end(Reason(view.ended), view.text)
            return
        self.change = max(self.change, view.change)
        self.reconcile(view)
        if self.over or self.group.leases.get(self.number) is not self:
            return
        if self._heard > self.change:
            self.fetch()
            return
        self._extend(self._redeemable_ms)
        if self._promise_ms > self._redeemable_ms:
            self.fetch()
        else:
            self._promise_ms = 0.0


class GroupClient:
    def __init__(self, runtime: Runtime, number: int, wheel: Wheel[Lease]) -> None:
        self.runtime = runtime
        self.number = number
        self.wheel = wheel
        self.writes = WriteChannel(runtime, number, self.unregistered)
        self.reads = ReadChannel(runtime, number)
        self.leases: dict[int, Lease] = {}
        self.held: dict[int, Lease] = {}
        """By token, what locks of ours are held through."""
        self.opening: dict[Lease, None] = {}
        """Those of sessions whose opening is not answered."""
        self.tickets: dict[int, AbstractHold] = {}
        """Acquires that wait, by seq."""
        self.early: dict[int, list[Event]] = {}
        """Events that overtook the answer to their acquire, by its seq."""
        self.level = 0
        """Of the group's state (``holdfast.protocol.levels``), as far as we were told."""
        self.led_ms = -inf
        """When we last heard who leads: events about what left before may be lost."""
        self._asked = NOT_ASKED
        """The youngest ticket when all were asked for in this turn."""
        self._registering = 0
        """Request that asks for a number; 0 when none does."""
        self._register_ms = 0.0
        """When to ask again; while a request is under way: when it must be taken for lost."""

    @property
    def busy(self) -> bool:
        """Whether an answer is owed to us."""
        return bool(self._registering) or self.writes.busy or self.reads.busy

    def flush(self, now_ms: float) -> None:
        self._asked = NOT_ASKED
        if self.writes.client == 0 and not self._registering and self.writes.waiting:
            self._register(now_ms)
        for channel in (self.writes, self.reads):
            if channel.queue or channel.urgent or channel.resend or channel.free_ms:
                channel.flush(now_ms)

    def advance(self, now_ms: float) -> None:
        self.writes.expire(now_ms)
        self.reads.expire(now_ms)
        if self._registering and now_ms >= self._register_ms:
            self._registering = 0

    def next_due_ms(self) -> float:
        return min(self.writes.next_due_ms(), self.reads.next_due_ms())

    def disconnected(self) -> None:
        self._registering = 0
        self._register_ms = 0.0
        self.writes.disconnected()
        self.reads.disconnected()

    # Registration.

    def _register(self, now_ms: float) -> None:
        if now_ms < self._register_ms:
            self.runtime.wake(self._register_ms)
            return
        body = encode(Request(int(self.runtime.timeout_ms), msgspec.Raw(_REGISTER)))
        self._registering = self.runtime.transmit(self, Msg.OPS, self.number, body)
        self._register_ms = now_ms + self.runtime.timeout_ms + OVERDUE_MS

    def answered(self, request: int, body: bytes) -> None:
        """The answer to our registration."""
        answers = decode_answers(body)
        if request != self._registering:
            return
        self._registering = 0
        self._register_ms = 0.0
        if answers.statuses == bytes([Status.OK]):
            self.writes.registered(answers.tokens[0])
            self.reads.client = answers.tokens[0]
        else:
            self._register_ms = self.runtime.clock() + RETRY_MS_MAX
        self.runtime.flush_soon()

    def refused(self, request: int, refusal: Refusal) -> None:
        if request != self._registering:
            return
        self._registering = 0
        self.runtime.trouble = refusal.message
        if refusal.code == Code.THROTTLED:
            self.writes.hold_back(refusal)
        self._register_ms = self.runtime.clock() + refusal.retry_after_ms + RETRY_MS_MAX * self.runtime.rng.random()
        self.runtime.wake(self._register_ms)

    def unregistered(self) -> None:
        """The group has forgotten this process, so every lease of it is long over: start anew under a new number."""
        self.writes.unregister()
        self.reads.client = 0
        self.early.clear()
        for lease in list(self.leases.values()):
            lease.end(Reason.EXPIRED, "the service does not know this client any more")
        self.runtime.flush_soon()

    def let_go(self) -> None:
        """End every lease at once: the client is being closed."""
        for lease in list(self.opening):
            lease.unwanted()
        for lease in list(self.leases.values()):
            number = lease.number
            lease.end(Reason.RELEASED, "the client was closed")
            self.end_lease(number)

    # Letting go of what nobody wants.

    def give_back(self, name: str, token: int) -> None:
        """Release a grant that nobody can use."""
        _Errand(self, RELEASE, name, 0, token)

    def hand_over(self, name: str, token: int) -> None:
        """Tell the group that no lock object relies on this grant any more."""
        _Errand(self, SETTLE, name, 0, token)

    def end_lease(self, number: int) -> None:
        """End a lease with all that it holds and awaits."""
        _Errand(self, END, "", number, 0)

    def cancel(self, seq: int, name: str, lease: int) -> None:
        """Make the acquire ``seq`` come to nothing, whatever has become or will become of it."""
        self.early.pop(seq, None)
        if self.writes.is_open(seq):
            self.writes.pin(seq)
        _Errand(self, CANCEL, name, lease, seq)

    # Events.

    def event(self, event: Event) -> None:
        if event.client != self.writes.client:
            return
        if event.kind == EventKind.GRANTED:
            self._granted(event)
        elif event.kind == EventKind.ENDED:
            self._ended(event)
        elif event.kind == EventKind.LOST:
            self._lost(event)
        elif event.kind == EventKind.RECALL:
            lease = self.leases.get(event.lease)
            if lease is not None:
                lease.recalled(event.token)
            else:
                self._keep_early(event, event.lease)

    def replay(self, seq: int) -> None:
        """The acquire ``seq`` has been answered: now its early events make sense."""
        for event in self.early.pop(seq, ()):
            self.event(event)

    def _keep_early(self, event: Event, seq: int) -> bool:
        if not self.writes.is_awaited(seq) or self.writes.is_pinned(seq):
            return False
        self.early.setdefault(seq, []).append(event)
        return True

    def _granted(self, event: Event) -> None:
        hold = self.tickets.get(event.seq)
        lease = self.leases.get(event.lease)
        if hold is not None:
            hold.granted(event.token, event.name)
        elif self._keep_early(event, event.seq):
            return
        if lease is not None:
            lease.note_change(event.change)

    def _ended(self, event: Event) -> None:
        hold = self.tickets.get(event.seq)
        if hold is None and self._keep_early(event, event.seq):
            return
        lease = self.leases.get(event.lease)
        if hold is not None:
            hold.ticket_ended(Reason(event.reason))
        self._note(lease, event.change)

    def _lost(self, event: Event) -> None:
        lease = self.leases.get(event.lease)
        if lease is None:
            self._keep_early(event, event.lease)
            return
        lease.lost(event.token, Reason(event.reason), event.text)
        self._note(lease, event.change)

    def _note(self, lease: Lease | None, change: int) -> None:
        if lease is not None and self.leases.get(lease.number) is lease:
            lease.note_change(change)

    # Doubt.

    def role(self, role: GroupRole) -> None:
        """The router has heard who leads the group. Also when that is who led it before: what it had to tell us
        meanwhile may be lost."""
        if role.ready:
            self.level = role.level
            self.led_ms = self.runtime.clock()
            self.ask_tickets()

    def ask_tickets(self) -> None:
        """Events may have been lost: ask what has become of every open ticket, and of locks that are renewed rarely."""
        youngest = next(reversed(self.tickets), 0)
        if youngest == self._asked:
            return
        self._asked = youngest
        asked = list(self.tickets.values())
        for token, lease in self.held.items():
            if lease.is_renewed_rarely:
                asked += lease.holds_of(token)
        for hold in asked:
            hold.ask_ticket()
        if self.leases and not asked:
            # Events come the way that we were heard last: whoever only holds says something, to be told of losses.
            lease = next(iter(self.leases.values()))
            self.reads.call(NOBODY, TICKETS, lease.name, lease.number, lease.number)


class _Errand:
    """An operation that nobody waits for, carried out however long it takes."""

    __slots__ = ("_client", "_group", "_kind", "_lease", "_name", "_token")

    def __init__(self, group: GroupClient, kind: int, name: str, lease: int, token: int) -> None:
        self._group = group
        self._client = group.writes.client
        self._kind = kind
        self._name = name
        self._lease = lease
        self._token = token
        self._issue()

    def _issue(self) -> None:
        # Under another number of ours the lease in question is over, and the seq means something else.
        if self._client and self._group.writes.client == self._client and not self._group.runtime.closed:
            self._group.writes.call(self, self._kind, self._name, self._lease, self._token)

    def answered(
        self, kind: int, status: int, token: int, deadline_ms: int, detail: Any, seq: int, sent_ms: float
    ) -> None:
        if kind == CANCEL and self._group.writes.client == self._client:
            self._group.writes.unpin(self._token)
        elif kind == SETTLE and status == Status.CHANGED:
            # The lock is being revoked already, and the next holder waits for its release.
            self._kind = RELEASE
            self._issue()

    def failed(self, kind: int, error: HoldfastError) -> None:
        if isinstance(error, Rejected):
            self._group.runtime.repeat_after(RETRY_MS_MAX, self._issue)
