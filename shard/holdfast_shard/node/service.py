"""What a leader does for one group: group requests in, entries out, answers back. Sans-io.

Requests that arrive while entries are under way leave together as the next entry. Every request ends in exactly one
reply: its answers, a refusal that is certain (nothing happened), or silence when its outcome cannot be known here; then
the router sends it again. What nobody waits for any more when its turn comes is not proposed.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from math import ceil, inf
from typing import Protocol

import msgspec

from holdfast.protocol.errors import BadMessage, Code, TooLarge
from holdfast.protocol.frames import UNREADABLE, Event, decode_raw_list, decoder, encode
from holdfast.protocol.levels import REVOKING
from holdfast.protocol.limits import (
    BATCHES_PER_GROUP_REQUEST_MAX,
    ENTRY_BYTES_MAX,
    GROUP_REQUEST_BYTES_MAX,
    READ_ROWS_PER_GROUP_REQUEST_MAX,
)
from holdfast.protocol.messages import Refusal
from holdfast.protocol.tracing import decode_traced_group_request
from holdfast.servers.telemetry.histogram import Durations, recent_durations

from ..machine import META_GROUP, Control, EntryResult, LockMachine, Machine, ReadBudget, build_entry
from ..raft import Applied, NotLeader, Proposal
from .handovers import Handovers
from .labels import refusal_of_labels
from .timing import Timing
from .watches import Notice, Watches

ENTRIES_IN_FLIGHT_MAX = 4
PENDING_BYTES_MAX = 32 << 20
PENDING_REQUESTS_MAX = 16_384
PENDING_RETRY_MS = 100
"""What a full queue takes to empty at the slowest disk it is sized for."""

READ_RETRY_MS = 100
_NO_ANSWERS = encode([])

Told = Callable[[Refusal | None], None]

log = logging.getLogger("holdfast.node")


class GroupRequest(msgspec.Struct, frozen=True):
    """``caller`` is whatever the driver needs to answer it; None when nobody waits for that."""

    caller: object
    request: int
    body: bytes
    arrived: float = 0.0
    """Seconds, by the clock that turns are told."""
    time_left_ms: Sequence[int] = ()
    """How long from then on each batch that came is waited for; 0: it is carried out however late. Empty: all are."""
    late_at: float = inf
    """No batch of ``body`` is late before."""
    kept: tuple[int, ...] | None = None
    """Positions of the batches of ``body`` among those that came; None for all."""
    traceparent: str = ""
    timing: Timing | None = None
    """The driver adds it to a request that has a ``traceparent``."""

    def awaited(self, now: float) -> GroupRequest:
        """Without what is late by now."""
        if now < self.late_at:
            return self
        batches: list[msgspec.Raw] = []
        kept: list[int] = []
        before = range(len(self.time_left_ms)) if self.kept is None else self.kept
        for at, batch in zip(before, decode_raw_list(self.body), strict=True):
            time_left_ms = self.time_left_ms[at]
            if not time_left_ms or now < self.arrived + time_left_ms / 1000:
                batches.append(batch)
                kept.append(at)
        late_at = self.arrived + _shortest_wait_s([self.time_left_ms[at] for at in kept])
        return msgspec.structs.replace(self, body=encode(batches), late_at=late_at, kept=tuple(kept))

    @property
    def is_void(self) -> bool:
        """Whether nobody waits for any of it."""
        return self.kept == ()

    def complete(self, answers: bytes) -> bytes:
        """The answers to ``body`` as answers to what came: ``DROPPED`` for each batch that was left out."""
        if self.kept is None:
            return answers
        told: list[msgspec.Raw | None] = [None] * len(self.time_left_ms)
        for at, answer in zip(self.kept, decode_raw_list(answers), strict=True):
            told[at] = answer
        return encode(told)


def _shortest_wait_s(time_left_ms: Sequence[int]) -> float:
    """Return the shortest of the time limits in seconds. Zero means no limit; return infinity if there is none."""
    return min(filter(None, time_left_ms), default=inf) / 1000


class _ClientOf(msgspec.Struct, array_like=True, gc=False):
    """The first field of a batch; the rest is skipped unread."""

    client: int


class Sender(msgspec.Struct, array_like=True, gc=False):
    """Whose batch it is."""

    tenant: int
    slots: bytes
    batch: _ClientOf


_decode_senders = decoder(list[Sender])


def read_group_request(caller: object, request: int, body: bytes, now: float) -> tuple[GroupRequest, list[Sender]]:
    """What a router sends. Raises ``BadMessage``, ``TooLarge``."""
    try:
        asked = decode_traced_group_request(body)
        batches, time_left_ms = bytes(asked.batches), asked.time_left_ms
        if len(batches) > GROUP_REQUEST_BYTES_MAX:
            raise TooLarge(f"a group request has at most {GROUP_REQUEST_BYTES_MAX} bytes")
        senders = _decode_senders(batches)
    except UNREADABLE as error:
        raise BadMessage(f"invalid group request: {error}") from None
    if len(senders) > BATCHES_PER_GROUP_REQUEST_MAX:
        raise TooLarge(f"a group request has at most {BATCHES_PER_GROUP_REQUEST_MAX} batches")
    if time_left_ms and len(time_left_ms) != len(senders):
        raise BadMessage("a group request has a waiting time for each of its batches, or none")
    late_at = now + _shortest_wait_s(time_left_ms)
    return GroupRequest(caller, request, batches, now, time_left_ms, late_at, None, asked.traceparent), senders


class Replica(Protocol):
    @property
    def ready(self) -> bool: ...
    @property
    def proposes(self) -> bool: ...
    @property
    def leader(self) -> int | None: ...
    @property
    def term(self) -> int: ...
    @property
    def applied_index(self) -> int: ...
    def elapsed_ms(self, now: float) -> int: ...


class Reply(msgspec.Struct, frozen=True):
    caller: object
    request: int
    answers: bytes | None
    refusal: Refusal | None = None
    timing: Timing | None = None


class _ProposedEntry(msgspec.Struct):
    term: int
    proposed_at: float
    group_requests: list[GroupRequest]
    reads: list[GroupRequest]


class GroupService:
    def __init__(
        self,
        group: int,
        replica: Replica,
        machine: Machine,
        propose: Callable[[int, bytes, float], Proposal],
        stamp: Callable[[], int] = lambda: 0,
    ) -> None:
        """``stamp``: of this moment, 0 while no clock can be trusted (``holdfast.protocol.levels``)."""
        self.group = group
        self.machine = machine
        self._replica = replica
        self._propose = propose
        self._stamp = stamp
        self._stamped_term = 0
        """The last in which this replica proposed: a stamp came with its first entry."""
        self._rising: list[tuple[int, Told]] = []
        """Levels that the group is to rise to, and who is told how that ended."""
        self.watches = Watches(group, machine) if isinstance(machine, LockMachine) else None
        self._pending: deque[GroupRequest] = deque()
        self._pending_bytes = 0
        self._reads: deque[GroupRequest] = deque()
        self._reads_bytes = 0
        self._readable: deque[GroupRequest] = deque()
        """Reads whose entry was applied: any state from now on answers them."""
        self._in_flight: dict[int, _ProposedEntry] = {}
        """By index, ascending: what was proposed here and is not resolved."""
        self.commits = Durations()
        """The histogram of the time from proposing an entry to committing it."""
        self.recent_commits = recent_durations()
        self.handovers = Handovers()
        self.due_at = 0.0
        """When to give this group its next turn, unless its replica changes before: seconds, as turns are told."""
        self._quiet_until = (0, 0.0)
        """Nothing of the group runs out before this reading of its clock, nor before this moment."""
        self.replies: list[Reply] = []
        self.events: list[Event] = []

    @property
    def leads(self) -> bool:
        """Whether what is written here now would be proposed."""
        return self._replica.proposes

    @property
    def leading_term(self) -> int | None:
        """The term in which this replica leads and serves; None when it does not."""
        return self._replica.term if self._replica.ready else None

    # Input.

    def rise(self, level: int, told: Told) -> None:
        """Raise the group to ``level``; ``told`` is called once, with None when that has been applied here."""
        if self.machine.level >= level:
            told(None)
        elif self._replica.proposes:
            self._rising.append((level, told))
            self.due_at = 0.0
        else:
            told(self._not_leader())

    def write(self, group_request: GroupRequest) -> None:
        if not self._replica.proposes:
            self._refuse(group_request)
        elif (
            self._pending_bytes + len(group_request.body) > PENDING_BYTES_MAX
            or len(self._pending) >= PENDING_REQUESTS_MAX
        ):
            self._reply(group_request, self._overloaded())
        elif self.group == META_GROUP and (refusal := refusal_of_labels(group_request.body, self.machine.level)):
            self._reply(group_request, refusal)
        else:
            self._pending.append(group_request)
            self._pending_bytes += len(group_request.body)
            self.due_at = 0.0

    def read(self, group_request: GroupRequest) -> None:
        if not self._replica.proposes:
            self._refuse(group_request)
        elif (
            self._reads_bytes + len(group_request.body) > PENDING_BYTES_MAX
            or len(self._reads) + len(self._readable) >= PENDING_REQUESTS_MAX
        ):
            self._reply(group_request, self._overloaded())
        else:
            self._reads.append(group_request)
            self._reads_bytes += len(group_request.body)
            self.due_at = 0.0

    def applied(self, entry: Applied, now: float) -> bool:
        """The next entry of the log was applied here. Returns whether something has waited for that."""
        proposed = self._in_flight.pop(entry.index, None)
        result = entry.result
        assert isinstance(result, EntryResult)
        ready = self._replica.ready
        if ready:
            self.due_at = 0.0
            self.events += result.events
        if self._rising:
            self._tell_risen()
        if proposed is not None and (proposed.term != entry.term or result.refused):
            # The index was lost to another term: certainly nothing of these requests was or will be applied from it.
            for group_request in (*proposed.group_requests, *proposed.reads):
                self._refuse(group_request)
        elif proposed is not None:
            if result.events and ready:
                # An expiry has no request, and the node's own requests have no time of arrival.
                arrived = proposed.group_requests[0].arrived if proposed.group_requests else 0.0
                self.handovers.add(result.events, now - (arrived or proposed.proposed_at))
            self.recent_commits.append(now - proposed.proposed_at)
            self.commits.add(now - proposed.proposed_at)
            for group_request, answers in zip(proposed.group_requests, result.answers, strict=True):
                if group_request.caller is not None:
                    if group_request.kept is not None:
                        answers = group_request.complete(answers)
                    timing = group_request.timing
                    if timing is not None:
                        timing.applied(entry, proposed.proposed_at, now, self.commits)
                    self.replies.append(Reply(group_request.caller, group_request.request, answers, None, timing))
            if ready:
                for group_request in proposed.reads:
                    if group_request.timing is not None:
                        group_request.timing.applied(entry, proposed.proposed_at, now, self.commits)
                self._readable += proposed.reads
            else:
                for group_request in proposed.reads:
                    self._refuse(group_request)
        return bool(self._pending or self._reads or self._readable)

    # Work.

    def turn(self, now: float) -> None:
        """Propose what there is to propose; refuse it all when this replica does not lead. Answer some reads.

        :meth:`rest` finds out when the next one is due, once all groups had theirs."""
        self.due_at = now
        if self._readable:
            self._serve_reads(now)
        if self._in_flight:
            self._skip_covered()
        try:
            if self._replica.proposes:
                while self._next_entry_in_ms(now) == 0:
                    self._close_entry(now)
                    if not self._pending:
                        break
            else:
                self._refuse_pending()
        except NotLeader:
            self._refuse_pending()

    def rest(self, now: float) -> None:
        """Find out when the next turn is due; only input or an applied entry makes one due when nothing else will."""
        wait_ms: int | None = None
        if self._readable or (self.watches is not None and self.watches.busy and self.watches.pending):
            wait_ms = 0
        elif self._replica.proposes:
            wait_ms = self._next_entry_in_ms(now)
        elif self._pending or self._reads or (self._rising and not self._in_flight):
            wait_ms = 0
        self.due_at = inf if wait_ms is None else now + wait_ms / 1000

    def _next_entry_in_ms(self, now: float) -> int | None:
        """Of a replica that proposes; None when only input or an applied entry makes an entry due."""
        if self._pending or self._reads or (self._rising and not self._in_flight):
            return 0 if len(self._in_flight) < ENTRIES_IN_FLIGHT_MAX else None
        if self._in_flight:
            return None
        return 0 if self.machine.backlog else self.due_in_ms(now)

    def _serve_reads(self, now: float) -> None:
        """One request's reads or several small ones: whoever only locks must not wait for all that others look at."""
        rows = 0
        while self._readable and rows < READ_ROWS_PER_GROUP_REQUEST_MAX:
            group_request = self._awaited(self._readable.popleft(), now)
            if group_request is None:
                continue
            budget = ReadBudget()
            try:
                answers = group_request.complete(self.machine.read(group_request.body, budget))
                self.replies.append(
                    Reply(group_request.caller, group_request.request, answers, None, group_request.timing)
                )
            except Exception:
                # It changed nothing, and another leader would fare no better: nobody must die of it.
                log.exception("a read failed", extra={"group": self.group})
                self._reply(group_request, Refusal(Code.UNAVAILABLE, "the read failed: try again", READ_RETRY_MS))
            rows += budget.rows_used
        self._recall()

    def _recall(self) -> None:
        """What reads met: whoever has it is to say what they are to be told."""
        if isinstance(self.machine, LockMachine):
            for body in self.machine.take_recalls():
                self.write(GroupRequest(None, 0, body))

    def take_notices(self, watches: Watches, listens: Callable[[object], bool]) -> list[Notice]:
        """What there is to tell those who watch; what one turn has no room for is left for the next."""
        notices = watches.take(self.leading_term, listens)
        self._recall()
        if watches.pending:
            self.due_at = 0.0
        return notices

    def due_in_ms(self, now: float) -> int | None:
        """Milliseconds until something of the group runs out; None when nothing will."""
        reading, moment = self._quiet_until
        if now < moment and reading <= self.machine.timers.quiet_until:
            # Most of what entries add runs out later than what was there before.
            return ceil((moment - now) * 1000) if moment < inf else None
        due = self.machine.due_ms()
        if due is None:
            self._quiet_until = self.machine.timers.quiet_until, inf
            return None
        wait_ms = max(due - self.machine.reading_ms(self._replica.elapsed_ms(now)), 0)
        self._quiet_until = due, now + wait_ms / 1000
        return wait_ms

    def _awaited(self, group_request: GroupRequest, now: float) -> GroupRequest | None:
        """What somebody still waits for; None when that is nothing, and the group request is answered."""
        group_request = group_request.awaited(now)
        if not group_request.is_void:
            return group_request
        self.replies.append(Reply(group_request.caller, group_request.request, group_request.complete(_NO_ANSWERS)))
        return None

    def _gather(self, now: float) -> list[GroupRequest]:
        """The next entry's group requests."""
        group_requests: list[GroupRequest] = []
        size = 0
        pending = self._pending
        while pending and (not group_requests or size + len(pending[0].body) <= ENTRY_BYTES_MAX):
            came = pending.popleft()
            self._pending_bytes -= len(came.body)
            group_request = came if now < came.late_at else self._awaited(came, now)
            if group_request is not None:
                size += len(group_request.body)
                group_requests.append(group_request)
        return group_requests

    def _close_entry(self, now: float) -> None:
        asked = bool(self._pending or self._reads) and not self._rising
        group_requests = self._gather(now)
        reads: list[GroupRequest] = []
        if self._reads:
            reads = [kept for group_request in self._reads if (kept := self._awaited(group_request, now)) is not None]
            self._reads, self._reads_bytes = deque(), 0
        if asked and not group_requests and not reads:
            return
        # The stopwatch is read here, after the last operation of the entry has arrived (docs/internals/locks.md, Group
        # clock).
        term, elapsed_ms = self._replica.term, self._replica.elapsed_ms(now)
        control = self._control() if self._rising or self._stamped_term != term else None
        entry = build_entry(term, elapsed_ms, [request.body for request in group_requests], control)
        try:
            proposal = self._propose(self.group, entry, now)
        except NotLeader:
            for group_request in (*group_requests, *reads):
                self._refuse(group_request)
            raise
        self._stamped_term = proposal.term
        stale = self._in_flight.pop(proposal.index, None)
        if stale is not None:
            # Of an earlier term: what was proposed at this index then is in no log that could still win.
            for group_request in (*stale.group_requests, *stale.reads):
                self._refuse(group_request)
        self._in_flight[proposal.index] = _ProposedEntry(proposal.term, now, group_requests, reads)

    def _control(self) -> Control | None:
        """Of a leader's first entry, and of one that raises the group.

        With the first comes a stamp: this state may be one that was put back, and what was given after it must not be
        given again."""
        level = max(level for level, _ in self._rising) if self._rising else 0
        if not level and self.machine.level < REVOKING:
            return None
        stamp = self._stamp()
        return Control(level, stamp) if level or stamp else None

    def _tell_risen(self) -> None:
        done = [told for level, told in self._rising if level <= self.machine.level]
        self._rising = [entry for entry in self._rising if entry[0] > self.machine.level]
        for told in done:
            told(None)

    def _skip_covered(self) -> None:
        """A snapshot of another leader covered some of our entries: nobody here can say what became of them."""
        while self._in_flight:
            index = next(iter(self._in_flight))
            if index > self._replica.applied_index:
                return
            proposed = self._in_flight.pop(index)
            for group_request in (*proposed.group_requests, *proposed.reads):
                self._reply(group_request, Refusal(Code.OUTCOME_UNKNOWN, f"group {self.group} changed its leader"))

    def _refuse_pending(self) -> None:
        for group_request in (*self._pending, *self._reads):
            self._refuse(group_request)
        self._pending.clear()
        self._pending_bytes = 0
        self._reads.clear()
        self._reads_bytes = 0
        self._quiet_until = (0, 0.0)
        rising, self._rising = self._rising, []
        for _, told in rising:
            told(self._not_leader())

    def _refuse(self, group_request: GroupRequest) -> None:
        self._reply(group_request, self._not_leader())

    def _overloaded(self) -> Refusal:
        text = f"group {self.group} is overloaded: too many requests are waiting"
        return Refusal(Code.OVERLOADED, text, PENDING_RETRY_MS)

    def _not_leader(self) -> Refusal:
        leader = self._replica.leader or 0
        return Refusal(Code.NOT_LEADER, f"this node does not lead group {self.group}", 0, leader)

    def _reply(self, group_request: GroupRequest, refusal: Refusal) -> None:
        if group_request.caller is not None:
            self.replies.append(Reply(group_request.caller, group_request.request, None, refusal))

    def drop_caller(self, caller: object) -> None:
        """The caller is gone: what it sent and was not proposed is not proposed any more."""
        kept = [group_request for group_request in self._pending if group_request.caller is not caller]
        self._pending = deque(kept)
        self._pending_bytes = sum(len(group_request.body) for group_request in kept)
        self._reads = deque(group_request for group_request in self._reads if group_request.caller is not caller)
        self._reads_bytes = sum(len(group_request.body) for group_request in self._reads)
        self._readable = deque(group_request for group_request in self._readable if group_request.caller is not caller)
        if self.watches is not None:
            self.watches.drop_caller(caller)
