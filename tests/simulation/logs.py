"""Compares the logs of all replicas: an entry that one replica has applied must be applied identically by all others.

The first replica to apply an entry shows what was committed. Its rows are then checked against the locks that clients
rely on, the responses that they received, and the rows before the entry.

- Replicas have the same digest at the same index, and identical rows at the end of the run.
- Every lock that a client relies on exists in the group's state, and a released token never holds the lock again.
- The group clock never advances by more than the real time plus the permitted drift.
- No client is granted a name while an earlier request is still waiting for it.
- An operation that was reported as rejected is never applied and never holds a lock.
- After a timeout, a cancellation or a lost response, no hold or waiter of the acquire remains at the end of the run.
- Expired locks are removed tenant by tenant.
- A request id gets at most one token.
- No group applies a request below the serving level.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from holdfast.core.late_loss import PREEMPTION_REASONS
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import (
    EventKind,
    Kind,
    Mode,
    Reason,
    Status,
    decode_raw_list,
)
from holdfast_common.protocol.levels import SERVING_LEVEL
from holdfast_common.protocol.limits import SLOTS
from holdfast_common.protocol.messages import Refusal
from holdfast_router.dispatch.records import Outcome, PendingBatch
from holdfast_router.http.idempotency import ABANDONED_S
from holdfast_shard.machine import META_GROUP, EntryResult, LockMachine, MetaMachine
from holdfast_shard.machine.base import BaseMachine, parse_entry
from holdfast_shard.machine.handlers.release import _AWAITING_RENEWER
from holdfast_shard.machine.table.rows import GRANTED_BY_STEAL, DelegatedHold, Hold
from holdfast_shard.raft import Proposal, Replica
from tests.simulation.costs import Costs, Reading, read_counters
from tests.simulation.entries import Entries, Place, operations_of, row_of, who_of
from tests.simulation.failures import Violation
from tests.simulation.lateness import Lateness
from tests.simulation.membership import Membership
from tests.simulation.pools import Pools
from tests.simulation.processes import DRIFT
from tests.simulation.reads import Reads
from tests.simulation.slots import ONE_OWNER, Before
from tests.simulation.totals import Totals
from tests.simulation.upgrades import RAISED_FIRST
from tests.simulation.watch import NEIGHBOUR, TENANT, Watch

if TYPE_CHECKING:
    from holdfast_shard.machine.table.rows import Lock, Waiter
    from holdfast_shard.node.engine_loop import EngineLoop
    from holdfast_shard.node.serving.service import GroupService
    from holdfast_shard.raft.log import Log
    from tests.simulation.processes import NodeMachine

ROUNDING_MS = 1.001
"""The tolerance for the group clock, which is rounded down to whole milliseconds."""

PASSED_OVER_MAX = 2
"""The number of entries for which a tenant may be skipped, given that two tenants take turns."""


@dataclass(slots=True)
class _Log:
    frontier: int = 0
    terms: dict[int, int] = field(default_factory=dict)
    digests: dict[int, bytes] = field(default_factory=dict)
    term: int = 0
    lead_ms: float = float("-inf")
    """The largest lead of real time, scaled by the drift, over the group clock. The lead must not shrink."""
    neighbours: int = 0
    """The number of the other tenant's holds that are not yet freed."""
    over: frozenset[tuple[str, int | Place]] = frozenset()
    """The holds and waiters that have ended but are not yet freed."""
    passed_over: int = 0
    """The number of entries that freed the other tenant's holds instead."""
    newest: LockMachine | None = None
    """The first replica that applied the last entry."""


class _Owner:
    """A wrapper around a replica that reports its campaigns, votes and victories.

    The replica itself may be compiled, in which case its methods cannot be patched.
    """

    def __init__(self, replica: Replica, membership: Membership) -> None:
        self._replica = replica
        self._membership = membership

    def __getattr__(self, name: str) -> Any:
        return getattr(self._replica, name)

    def send_vote_request(self, peer: int, term: int, last_index: int, last_term: int) -> None:
        self._membership.asks_for_votes(self._replica)
        self._replica.send_vote_request(peer, term, last_index, last_term)

    def vote_given(self, peer: int, term: int) -> None:
        self._membership.votes(self._replica)
        self._replica.vote_given(peer, term)

    def became_leader(self) -> None:
        self._membership.became_leader(self._replica)
        self._replica.became_leader()


class _Engine:
    """A wrapper around an engine loop, which may be compiled too. It counts the controller's transfers."""

    def __init__(self, engine: Any, count: Callable[[str], None]) -> None:
        self._engine = engine
        self._count = count

    def __getattr__(self, name: str) -> Any:
        return getattr(self._engine, name)

    def transfer(self, group: int, target: int) -> None:
        self._count("state: leader moved by the controller")
        self._engine.transfer(group, target)


class _Machine:
    """A wrapper around a state machine, which may be compiled too. It intercepts entries and counts snapshots."""

    def __init__(self, machine: BaseMachine, apply: Callable[..., EntryResult], count: Callable[[str], None]) -> None:
        self._machine = machine
        self.apply = apply
        self._count = count

    def export(self) -> Iterator[bytes]:
        self._count("state: snapshot written")
        return self._machine.export()

    def load(self, chunks: Iterable[bytes]) -> Iterator[None]:
        self._count("state: snapshot installed")
        return self._machine.load(chunks)


Turn = Place | tuple[bytes, int]


def _turn_of(item: Hold | Waiter) -> Turn:
    """Identify a place in a queue. It stays the same when a copy of the request takes it over."""
    return (item.request_id, item.requested_at) if item.request_id else (item.lease.client.number, item.seq)


class Logs:
    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        self._world = watch.world
        self._logs: dict[int, _Log] = {}
        self._queues: dict[str, list[Turn]] = {}
        self._tokens: dict[str, set[int]] = {}
        """Every token that a name ever had, in any group."""
        self._places: dict[str, tuple[int, Place]] = {}
        """The group and the acquire to which each name was last granted."""
        self._nodes: dict[int, NodeMachine] = {}
        self._entries: dict[int, Entries] = {}
        self._costs: dict[int, Costs] = {}
        self._lateness: dict[int, Lateness] = {}
        for record in watch.formation.groups:
            self._add_group(record.group)
        self._proposed: dict[tuple[int, int, int], float] = {}
        """The time at which each entry was proposed, by (group, term, index)."""
        self.membership = Membership(watch.world, watch.formation)
        self.pools = Pools(watch, self._queues.keys(), self.membership.announce_move)
        self.totals = Totals(watch)
        self._copies: Counter[bytes] = Counter()
        """For each batch, the number of copies that routers received and did not definitely reject."""
        self._refused: dict[bytes, str] = {}
        """The batches that must never take effect."""

    def _add_group(self, group: int) -> None:
        self._entries[group] = Entries(self._watch, group)
        self._costs[group] = Costs(self._watch, group)
        if group != META_GROUP:
            self._lateness[group] = Lateness(self._watch, group, self._nodes.values())

    def inherit(self, earlier: Logs, meta: MetaMachine) -> None:
        """Prepare for a cluster with the state ``meta``, restored from the one that ``earlier`` has checked."""
        self.pools.inherit(earlier.pools, meta)
        self.totals.recorded(meta, ())
        self.membership.layout = meta.layout
        for group, costs in self._costs.items():
            costs.inherit(earlier._costs[group])

    # What nodes and routers do.

    def watch_node(self, machine: NodeMachine) -> None:
        node = machine.node
        assert node is not None
        assert machine.process is not None
        self._nodes[machine.number] = machine
        node.executor._engine = _Engine(node.engine, self._world.count)
        if node.engine.journal.torn_tail is not None:
            self._world.count("state: torn tail cut")

        def look() -> None:
            for replica in self.membership.look(machine, node.engine.host.replicas):
                self._watch_replica(node.engine, replica)

        notify = node.replica_manager._on_added

        def on_added(service: GroupService) -> None:
            notify(service)
            look()  # A group's only voter may apply an entry in the loop iteration that creates its replica.

        look()
        machine.process.on_turn, node.replica_manager._on_added = look, on_added

    def _watch_replica(self, engine: EngineLoop, replica: Replica) -> None:
        service, state = engine.services[replica.group], engine.machines[replica.group]
        service._propose = partial(self._propose, replica, state, service._propose)
        if isinstance(state, LockMachine):
            Reads(self._world, service, replica, lambda: self._logs.get(replica.group, _Log()).frontier)
        replica.engine._callbacks = replica.engine._transport._callbacks = _Owner(replica, self.membership)
        replica.log.on_truncate = partial(self._truncated, replica.log, replica.log.on_truncate)
        watched = _Machine(state, partial(self._apply, replica, state), self._world.count)
        replica.applier._machine = replica.compaction._machine = watched

    def _propose(
        self,
        replica: Replica,
        machine: BaseMachine,
        propose: Callable[..., Proposal],
        group: int,
        payload: bytes,
        now: float,
    ) -> Proposal:
        proposal = propose(group, payload, now)
        self._proposed.setdefault((group, proposal.term, proposal.index), self._world.now)
        if machine.level < SERVING_LEVEL:
            self.membership.announce_raise(replica)
        return proposal

    def _truncated(self, log: Log, notify: Callable[[int], None], last: int) -> None:
        if log.first_index <= log.commit_index:  # Otherwise a snapshot is replacing the whole log.
            self._world.count("state: log truncated")
        notify(last)

    def node_refused(self, refusal: Refusal) -> None:
        if refusal.code == Code.NOT_LEADER:
            self._world.count("state: refused by a node that does not lead")

    def submitted(self, batch: PendingBatch) -> None:
        self._copies[batch.body] += 1
        self._refused.pop(batch.body, None)

    def delivered(self, outcome: Outcome) -> None:
        refusal = outcome.refusal
        if refusal is not None and refusal.code != Code.OUTCOME_UNKNOWN:
            body = outcome.batch.body
            self._copies[body] -= 1
            if not self._copies[body]:
                self._refused[body] = refusal.message
            self._world.count("state: batch rejected")
        elif refusal is not None:
            self._world.count("state: batch of unknown outcome")

    # Entries.

    def _apply(
        self, replica: Replica, machine: BaseMachine, index: int, term: int, payload: bytes | None
    ) -> EntryResult:
        group = replica.group
        log = self._logs.setdefault(group, _Log())
        counters, rows = {}, {}
        if index > log.frontier and isinstance(machine, LockMachine):
            counters, slots = read_counters(machine), self.pools.slots_of(group)
            rows = slots.before(machine, payload or b"") if slots is not None else {}
        result = machine.apply(index, term, payload)
        known = log.digests.get(index)
        if known is not None:
            if known != machine.digest:
                self._violate("replicas agree", f"group {group}, entry {index}: two replicas have different states")
        elif index <= log.frontier:
            self._violate("replicas agree", f"group {group}: entry {index} was skipped by all who applied later ones")
        else:
            log.frontier = index
            log.digests[index] = machine.digest
            self.membership.committed(replica, machine, index, term)
            self._first(group, log, machine, index, term, payload, result, counters, rows)
        return result

    def _violate(self, rule: str, text: str) -> None:
        self._world.violate(Violation(rule, text))

    def _first(
        self,
        group: int,
        log: _Log,
        machine: BaseMachine,
        index: int,
        term: int,
        payload: bytes | None,
        result: EntryResult,
        counters: dict[int, Reading],
        rows: dict[str, Before],
    ) -> None:
        world = self._world
        if term < log.term:
            self._violate("terms rise", f"group {group}, entry {index} is of term {term}, after one of {log.term}")
        if term > log.term:
            if log.term:
                world.count("state: leader elected")
            log.term = term
        parsed = None if payload is None or result.refused else parse_entry(payload)
        operations = list(operations_of(parsed[2], result)) if parsed is not None else []
        if operations and machine.level < SERVING_LEVEL:
            self._violate(RAISED_FIRST, f"group {group}, entry {index}: requests were applied at level {machine.level}")
        if isinstance(machine, MetaMachine):
            for added in machine.layout.groups[len(self._entries) :]:
                self._add_group(added.group)
            self.pools.recorded(machine)
            self.totals.recorded(machine, operations)
        if parsed is None or not isinstance(machine, LockMachine):
            return
        log.newest = machine
        self._clock(group, log, machine, index, term)
        self._lateness[group].check(machine, index)
        self.pools.check(group, machine, index, operations)
        self.totals.check(group, machine, index, operations)
        self._turns(group, log, machine, index)
        if any(each.kind == Kind.PAUSE for each in operations):
            world.count("state: tenant paused")
        for frame in parsed[2]:
            for raw in decode_raw_list(frame):
                why = self._refused.get(bytes(raw))
                if why is not None:
                    self._violate("what is rejected never happens", f"group {group}, entry {index}, refused as: {why}")
        self._watch.accepted.update(
            (each.name, each.options.metadata.decode(errors="replace"))
            for each in operations
            if each.kind == Kind.ACQUIRE and each.status in (Status.OK, Status.QUEUED)
        )
        names = {event.name for event in result.events} | {each.name for each in operations}
        steals = {each.place for each in operations if each.tenant == TENANT and each.options.steal}
        if (slots := self.pools.slots_of(group)) is not None:
            slots.check(group, machine, rows, names, operations)
        self._costs[group].check(machine, index, operations, counters)
        self._entries[group].check(machine, index, operations, result.events)
        for event in result.events:
            if event.kind == EventKind.GRANTED:
                world.count("state: waiter granted")
            elif event.kind == EventKind.RECALL:
                self._watch.recalled.setdefault((event.name, event.token), self._proposed[group, term, index])
            elif event.reason:
                world.count(f"state: {EventKind(event.kind).name.lower()}, {Reason(event.reason).name.lower()}")
                if event.reason == Reason.EXPIRED and world.network.cuts:
                    world.count("state: expired under a partition")
        for name in sorted(names - {""}):
            if self._watch.group_of(name) == group:
                self._name(group, machine, name, steals)
            elif row_of(machine, name) is not None:
                self._violate(ONE_OWNER, f"group {group} has a row of {name} after entry {index}")
        self._kept(group, machine, index)
        for check in self._watch.on_entry:
            check(machine, group, index)

    def _turns(self, group: int, log: _Log, machine: LockMachine, index: int) -> None:
        """Check that this tenant's ended holds are freed in turn, however many of the other tenant's are pending."""
        lock_table = machine._lock_table
        neighbour = lock_table.tenants.get(NEIGHBOUR)
        before, log.neighbours = log.neighbours, neighbour.stats.active_holds if neighbour is not None else 0
        rows = [row for name in self._tokens if (row := row_of(machine, name)) is not None] if before else []
        holds = {(row.name, hold.token) for row in rows for hold in row.holders if lock_table.has_ended(hold)}
        waiters = {
            (row.name, (one.lease.client.number, one.seq))
            for row in rows
            for one in row.queue or ()
            if lock_table.has_wait_ended(one)
        }
        over = frozenset(holds | waiters)
        has_had_turn = not log.over <= over
        if NEIGHBOUR in lock_table.pending_frees and (
            TENANT in lock_table.pending_frees or lock_table.last_freed_tenant == TENANT
        ):
            self._world.count("state: tenants wait for each other")
        if has_had_turn or not holds:
            log.passed_over = 0
        elif log.neighbours < before and log.over:
            log.passed_over += 1
        log.over = over
        if log.passed_over > PASSED_OVER_MAX:
            text = f"group {group}, entry {index}: {log.passed_over} entries have freed another tenant's locks only"
            self._violate("tenants take turns", text)

    def _clock(self, group: int, log: _Log, machine: LockMachine, index: int, term: int) -> None:
        """Check that the group clock runs no faster than the drift allows, so no lease ends before TTL / (1 +
        drift)."""
        lead_ms = self._proposed[group, term, index] * 1000 * (1 + DRIFT) - machine.clock_ms
        if lead_ms < log.lead_ms - ROUNDING_MS:
            self._violate(
                "no lease ends early", f"group {group}, entry {index}: its clock gained {log.lead_ms - lead_ms:.1f} ms"
            )
        log.lead_ms = max(lead_ms, log.lead_ms)

    def holds(self) -> list[Hold]:
        """Return all holds as of the last entries that any replica has applied."""
        return [
            hold
            for name in self._tokens
            if (lock := self.row(name)) is not None
            for hold in lock.holders
            if hold.mode != Mode.CACHE
        ]

    def row(self, name: str) -> Lock | None:
        log = self._logs.get(self._watch.group_of(name))
        return row_of(log.newest, name) if log is not None and log.newest is not None else None

    def _name(self, group: int, machine: LockMachine, name: str, steals: set[Place]) -> None:
        lock = row_of(machine, name)
        before = self._queues.get(name, [])
        queue = [] if lock is None or lock.queue is None else list(map(_turn_of, lock.queue))
        self._queues[name] = queue
        held = None if lock is None else lock.held
        self._watch.delegated.setdefault(name, [None]).append(held.token if isinstance(held, DelegatedHold) else None)
        if lock is None:
            return
        known = self._tokens.setdefault(name, set())
        tokens = [hold.token for hold in lock.holders]
        for hold in lock.holders:
            is_delegated = isinstance(hold, DelegatedHold)
            is_taken = hold.revocation is not None and hold.revocation.reason in PREEMPTION_REASONS
            # The client of a delegated hold has gone on to other tokens. The next agent cannot take over a lock that
            # was stolen or broken before its reclaim.
            may_remain = is_delegated or (hold.renewer == _AWAITING_RENEWER and is_taken)
            if (name, hold.token) in self._watch.released and not may_remain:
                self._violate("what was released stays released", f"{name}: token {hold.token}")
            if (name, who_of(hold)) in self._watch.never:
                self._violate("what is rejected never happens", f"{name} is held by {who_of(hold)}")
            if hold.token in known:
                continue
            if known and hold.token < max(known):
                self._violate("tokens rise", f"{name}: {hold.token} after {max(known)}")
            if self._watch.granted_once.get((name, who_of(hold)), hold.token) != hold.token:
                self._violate("a request is granted once", f"{name} was granted again to {who_of(hold)}")
            place = (hold.lease.client.number, hold.token if hold.key_type else hold.seq)
            if is_delegated:
                self._world.count("state: delegated")
            elif self._places.get(name) == (group, place):
                self._world.count("state: settled")
                continue
            self._places[name] = (group, place)
            has_no_turn = (
                place in steals
                or hold.grant_kind == GRANTED_BY_STEAL
                or (name, hold.token) in self._watch.keys.successors
            )
            if hold.mode != Mode.CACHE and not has_no_turn:
                # Whoever came first and still waits was not passed by.
                turn = _turn_of(hold)
                first = before[: before.index(turn)] if turn in before else before
                passed = [other for other in first if other in queue]
                if passed:
                    self._violate("first come, first served", f"{name}: {place} was granted before {passed}")
        known.update(tokens)
        modes = {hold.mode for hold in lock.holders}
        if len(modes) > 1 or (Mode.EXCLUSIVE in modes and len(tokens) > 1):
            self._violate("one holder", f"rows of {name}: {tokens}")
        if Mode.PERMITS in modes and sum(hold.permits for hold in lock.holders) > lock.capacity:
            self._violate("capacity", f"rows of {name}: {tokens}")

    def _kept(self, group: int, machine: LockMachine, index: int) -> None:
        for ask in self._watch.believers(group):
            name, token = ask.lock.name, ask.lock.token
            lock = row_of(machine, name)
            if lock is None or lock.find_hold(token) is None:
                self._watch.unless_excused(
                    name,
                    token,
                    "an acknowledged grant is kept",
                    f"{name} (token {token}) is gone with entry {index} of group {group}; {ask.who} believes for "
                    f"{ask.lock.remaining():.3f} s",
                )

    # At the end.

    def settled(self, nodes: list[NodeMachine]) -> str | None:
        """Return how the replicas differ, or None if they are equal."""
        for group, log in self._logs.items():
            for machine in nodes:
                node = machine.node
                assert node is not None
                state = node.engine.machines.get(group)
                if state is not None and state.applied_index != log.frontier:
                    return f"group {group}: node {machine.number} applied {state.applied_index} of {log.frontier}"
        for (name, who), at in self._watch.hung_up.items():
            if self._world.now < at + ABANDONED_S + 1.0 and self._has(name, who.encode()):
                return f"a router still waits for another copy of {who}"
        return None

    def _has(self, name: str, metadata: bytes) -> bool:
        lock = self.row(name)
        items = () if lock is None else (*lock.holders, *(lock.queue or ()))
        return any(item.metadata == metadata for item in items)

    def compare_rows(self, nodes: list[NodeMachine]) -> None:
        """Compare the replicas row by row, and check that no rows were left behind."""
        for group in self._logs:
            hosted = (machine.node.engine.machines for machine in nodes if machine.node is not None)
            states = [machines[group] for machines in hosted if group in machines]
            if len({state.digest for state in states}) > 1 or len({state.rows_digest() for state in states}) > 1:
                self._violate("replicas agree", f"group {group}: rows differ at the end")
            state = states[0]
            if isinstance(state, LockMachine):
                self._costs[group].check_memory(state)
                if (slots := self.pools.slots_of(group)) is not None:
                    slots.check_rows(group, state, range(SLOTS))
                for table in state._lock_table.locks_by_slot:
                    for lock in table.get(TENANT, {}).values():
                        self._no_ghost(lock)

    def _no_ghost(self, lock: Lock) -> None:
        for item in (*lock.holders, *(lock.queue or ())):
            if self._watch.is_void(lock.name, who_of(item)):
                self._violate("what is taken back stays away", f"{lock.name}: {who_of(item)}")
