"""Checks the operations in each log entry against their responses and the rows after the entry.

- A retried operation gets the original response, unless it was cancelled.
- A request id steals from at most one holder.
- FINISH and a release with the holder's secret free the lock in the same log entry.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from holdfast_common.protocol.frames import (
    RELEASED_BY_HOLDER,
    RELEASED_ON_BEHALF,
    Event,
    Kind,
    MarkKind,
    Options,
    Reason,
    Status,
    decode_answer_list,
    decode_stamped_with_caller,
)
from holdfast_common.protocol.names import slot_of
from holdfast_shard.machine import EntryResult, LockMachine
from holdfast_shard.machine.table.rows import DelegatedHold, Hold, Lock, Waiter
from tests.simulation.watch import TENANT, Watch

Place = tuple[int, int]
"""The (client, seq) that identifies an operation."""

GRANTING = (Kind.ACQUIRE, Kind.CLAIM, Kind.CREATE, Kind.UPDATE)
_PLAIN = Options()


class Operation(NamedTuple):
    """One operation of a log entry, with its response."""

    tenant: int
    place: Place
    kind: int
    name: str
    """The lock name. For a granted claim, this is the name that it received."""
    lease: int
    token: int
    wait: int
    options: Options
    status: int
    answered_token: int


def operations_of(frames: list[bytes], result: EntryResult) -> Iterator[Operation]:
    for frame, encoded in zip(frames, result.answers, strict=True):
        for stamped, answers in zip(decode_stamped_with_caller(frame), decode_answer_list(encoded), strict=True):
            batch = stamped.batch
            for at, seq in enumerate(batch.seqs):
                is_claimed = batch.kinds[at] == Kind.CLAIM and answers.statuses[at] == Status.OK
                name = answers.details[at] if is_claimed else batch.names[at]
                yield Operation(
                    stamped.tenant, (batch.client, seq), batch.kinds[at], name, batch.leases[at],
                    batch.tokens[at], batch.waits[at], batch.options.get(at, _PLAIN), answers.statuses[at],
                    answers.tokens[at],
                )  # fmt: skip


class Entries:
    """The checks for one group, which see each entry once, when the first replica has applied it."""

    def __init__(self, watch: Watch, group: int) -> None:
        self._watch = watch
        self._world = watch.world
        self._group = group
        self._answers: dict[tuple[int, Place], tuple[int, int]] = {}
        """The first status and token that each operation got, by tenant and place."""
        self._last_token = 0
        self._acquires: dict[Place, tuple[str, str]] = {}
        """The name and metadata of each accepted acquire."""
        self._reentrant: dict[int, dict[Place, Kind]] = {}
        """The reentrant acquires that have got each token at once, and the later releases of that token."""

    def check(self, machine: LockMachine, index: int, operations: list[Operation], events: list[Event]) -> None:
        # A resend gets its stored response even after the name, with the operation's effect, has left the group.
        resent_after_move = [
            each
            for each in operations
            if (each.tenant, each.place) in self._answers and not self._watch.is_in(each.name, self._group)
        ]
        self._check_repeated(index, operations)
        ours = [each for each in operations if each.tenant == TENANT]
        for each in ours:
            if each.options.steal or each.kind == Kind.FORCE:
                self._watch.taken_at[each.name] = self._world.now
        self._watch.checkpoints.check_entry(machine, self._group, ours, partial(row_of, machine))
        self._note_cancels(ours)
        self._note_reentries(ours)
        self._excuse_foreign_releases(machine, ours)
        self._check_steals(ours, events)
        self._note_robberies(machine, ours, events)
        for each in ours:
            self._watch.keys.note_operation(each)
            if each.status == Status.OK and each not in resent_after_move:
                self._check_effect(machine, each)
        for name in {each.name for each in ours} | {event.name for event in events}:
            if self._watch.is_in(name, self._group):
                note_row(self._watch, machine, name)

    def _check_repeated(self, index: int, operations: list[Operation]) -> None:
        """Check that a repeated operation gets its original response, unless the client has cancelled it since."""
        for each in operations:
            answer = (each.status, each.answered_token)
            is_kept = each.status < Status.UNREGISTERED or each.status == Status.MOVED
            if each.status == Status.MOVED:
                self._world.count("state: operation answered MOVED")
            if not each.place[1] or each.status == Status.CANCELLED or not is_kept:
                continue
            first = self._answers.setdefault((each.tenant, each.place), answer)
            if first is not answer:
                self._world.count("state: operation repeated")
            if first != answer:
                text = f"group {self._group}, entry {index}: operation {each.place} got {first}, then {answer}"
                self._watch.violate("an operation happens once", text)

    def _note_cancels(self, operations: list[Operation]) -> None:
        uncancelled = self._watch.uncancelled
        for each in operations:
            if each.kind in GRANTING and each.status in (Status.OK, Status.QUEUED):
                key = self._acquires[each.place] = each.name, each.options.metadata.decode(errors="replace")
                uncancelled.setdefault(key, set()).add((self._group, *each.place))
            elif each.kind == Kind.CANCEL and each.status == Status.OK:
                place = each.place[0], each.token
                if place in self._acquires:
                    uncancelled[self._acquires[place]].discard((self._group, *place))

    def _note_reentries(self, operations: list[Operation]) -> None:
        for each in (each for each in operations if each.status == Status.OK):
            if each.kind == Kind.ACQUIRE and each.options.reentrant:
                self._reentrant.setdefault(each.answered_token, {})[each.place] = Kind.ACQUIRE
            elif each.kind == Kind.RELEASE and each.token in self._reentrant:
                self._reentrant[each.token][each.place] = Kind.RELEASE

    def _excuse_foreign_releases(self, machine: LockMachine, operations: list[Operation]) -> None:
        """Let a delegated hold expire if its agent had lost it, and has released it under a new client number."""
        for each in operations:
            if each.kind == Kind.RELEASE and (each.name, each.token) in self._watch.late_releases:
                row = row_of(machine, each.name)
                hold = None if row is None else row.find_hold(each.token)
                if isinstance(hold, DelegatedHold) and hold.lease.client.number != each.place[0]:
                    for (name, _), ask in self._watch.asked.items():
                        ask.runs_out |= name == each.name and hold.token <= ask.lock._hold.token <= hold.last_token

    def _check_steals(self, operations: list[Operation], events: list[Event]) -> None:
        """Record the steals that took a lock from a holder, and check that no copy of them takes it from another."""
        for name in sorted({event.name for event in events if event.reason == Reason.STOLEN}):
            accepted = (each for each in operations if each.name == name and each.status in (Status.OK, Status.QUEUED))
            steals = [each.options for each in accepted if each.options.steal]
            self._watch.robbers.update(steal.metadata.decode() for steal in steals)
            # With several steals in one entry, the events do not say which of them robbed.
            if len(steals) == 1 and steals[0].request:
                if steals[0].request in self._watch.have_robbed:
                    self._watch.violate("a steal robs once", f"{steals[0].metadata.decode()} has robbed {name} again")
                self._watch.have_robbed.add(steals[0].request)

    def _note_robberies(self, machine: LockMachine, operations: list[Operation], events: list[Event]) -> None:
        """Record the holds that an operation with ``now`` has ended, including those granted by the same entry."""
        tenant = machine._lock_table.tenants.get(TENANT)
        before, self._last_token = self._last_token, tenant.last_token if tenant is not None else 0
        for name in sorted({each.name for each in operations if each.options.now and each.status == Status.OK}):
            present = _tokens_of(row_of(machine, name))
            acquires = (each for each in operations if each.kind in GRANTING)
            granted = {each.answered_token for each in acquires if each.name == name}
            granted |= {event.token for event in events if event.name == name}
            new = [range(token, token + 1) for token in sorted(granted) if token > before]
            for tokens in (*self._watch.holds.get(name, ()), *new):
                if not any(kept.start in tokens for kept in present):
                    self._watch.robberies.add(name, tokens)

    def _check_effect(self, machine: LockMachine, done: Operation) -> None:
        """Check the effect of a successful operation.

        The holder checks verify that ``RELEASED_ON_BEHALF`` only revokes a hold.
        """
        if done.kind == Kind.SEAL:
            self._world.count("state: session sealed")
        elif done.kind == Kind.RELEASE and done.lease == RELEASED_ON_BEHALF:
            self._world.count("state: released for a third party")
        elif done.kind == Kind.RELEASE and done.lease == RELEASED_BY_HOLDER:
            self._world.count("state: released with the holder's proof")
            self._check_freed(machine, done)
        elif done.kind == Kind.FINISH:
            self._world.count(f"state: {MarkKind(done.lease).name.lower()} finished in one step")
            self._check_freed(machine, done)
            lock = row_of(machine, done.name)
            mark = None if lock is None else lock.mark(int(MarkKind.WINDOW))
            if done.lease == MarkKind.WINDOW and (mark is None or mark.value < done.wait):
                self._watch.violate("a success is recorded", f"{done.name} has no mark of window {done.wait}")

    def _check_freed(self, machine: LockMachine, done: Operation) -> None:
        lock = row_of(machine, done.name)
        hold = None if lock is None else lock.find_hold(done.token)
        if hold is None:
            return
        # A session that has acquired a lock again needs one release for each acquire.
        kinds = [kind for (_, seq), kind in self._reentrant.get(done.token, {}).items() if seq != hold.seq]
        if hold.acquire_count > kinds.count(Kind.ACQUIRE) + 1 - max(kinds.count(Kind.RELEASE), 1):
            text = f"{done.name} is still held with token {done.token} after {Kind(done.kind).name}"
            self._watch.violate("what was released stays released", text)


def note_row(watch: Watch, machine: LockMachine, name: str) -> None:
    """Record a name's row after an entry that has changed or imported it."""
    lock = row_of(machine, name)
    watch.holds[name] = _tokens_of(lock)
    watch.keys.note_row(name, lock, machine.clock_ms)


def _tokens_of(lock: Lock | None) -> list[range]:
    return [
        range(hold.token, (hold.last_token if isinstance(hold, DelegatedHold) else hold.token) + 1)
        for hold in (lock.holders if lock is not None else ())
    ]


def who_of(item: Hold | Waiter) -> str:
    """Return the step that a row's metadata names. The value of a sorted set is binary, and names none."""
    return item.metadata.decode(errors="replace")


def row_of(machine: LockMachine, name: str) -> Lock | None:
    return machine._lock_table.locks_by_slot[slot_of(TENANT, name)].get(TENANT, {}).get(name)
