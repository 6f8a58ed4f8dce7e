"""Checks each read of a lock group against the committed log, at the moment at which a node serves it.

The reads of clients show a stale response only if it concerns their lock. These checks need no such luck.

- A node serves a read only from a state that has every entry which any replica had applied, or which it had appended,
  when the read arrived. Times count from no earlier than that moment.
- A read whose clock is ahead of the log reports no expiry, sorted set or usage, and is at most 1.1 s ahead.
- No read is served below the serving level.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from inspect import isfunction
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from holdfast_common.protocol.frames import Kind, decode_stamped_with_caller
from holdfast_common.protocol.levels import SERVING_LEVEL
from holdfast_common.protocol.redis_keys import redis_type_name
from holdfast_shard.machine import LockMachine
from tests.simulation.failures import Violation
from tests.simulation.upgrades import RAISED_FIRST

if TYPE_CHECKING:
    from holdfast_shard.node.serving.requests import GroupRequest
    from holdfast_shard.node.serving.service import GroupService
    from holdfast_shard.raft import Replica
    from tests.simulation.world import World

FRESH = "a read sees all earlier writes"
ON_TIME = "a read counts from the present"
FINAL = "the next leader takes back no read"
UNLOGGED = "state: read ahead of the log"
LOST_MS_MAX = 1100
"""The time that a change of leader may take from the group clock, apart from the time without a leader."""


@dataclass(frozen=True, slots=True)
class _Arrival:
    term: int
    applied_index: int
    """The last entry that any replica had applied."""
    appended_index: int
    """The last entry that this leader had appended."""
    clock_ms: int


class Reads:
    """The checks for one replica. ``frontier`` returns the last index that any replica of its group has applied."""

    def __init__(self, world: World, service: GroupService, replica: Replica, frontier: Callable[[], int]) -> None:
        assert isinstance(service.machine, LockMachine)
        self._world, self._replica, self._machine, self._frontier = world, replica, service.machine, frontier
        self._arrivals: WeakKeyDictionary[GroupRequest, _Arrival] = WeakKeyDictionary()
        self._read, self._answer_read = service.read, service._answer_read
        if isfunction(type(service).read):  # The methods of a compiled service cannot be replaced.
            service.read, service._answer_read = self._on_arrival, self._on_answer

    def _on_arrival(self, request: GroupRequest) -> None:
        replica = self._replica
        clock_ms = self._machine.clock_at(replica.elapsed_ms(replica.host._last_turn_at))
        self._arrivals[request] = _Arrival(replica.term, self._frontier(), replica.last_index, clock_ms)
        self._read(request)

    def _on_answer(self, request: GroupRequest, budget: Any, clock_ms: int) -> bytes:
        machine = self._machine
        if machine.level < SERVING_LEVEL:
            self._violate(RAISED_FIRST, f"served at level {machine.level}")
        arrival = self._arrivals.get(request)  # A request that has lost its overdue batches is another object.
        if arrival is not None:
            self._check_fresh(arrival, max(clock_ms, machine.clock_ms))
        if clock_ms > machine.clock_ms:
            self._world.count(UNLOGGED)
            self._check_final(request.body, clock_ms)
        return self._answer_read(request, budget, clock_ms)

    def _check_fresh(self, arrival: _Arrival, clock_ms: int) -> None:
        machine = self._machine
        # A later leader's log and clock may be behind what this leader had not committed.
        is_same_term = machine.term == arrival.term
        index = max(arrival.applied_index, arrival.appended_index if is_same_term else 0)
        if machine.applied_index < index:
            self._violate(FRESH, f"served at entry {machine.applied_index}, but arrived after entry {index}")
        if is_same_term and clock_ms < arrival.clock_ms:
            self._violate(ON_TIME, f"its remaining times are {arrival.clock_ms - clock_ms} ms too long")

    def _check_final(self, body: bytes, clock_ms: int) -> None:
        """Check a read whose clock no entry records. The next leader would resume from the last entry."""
        table = self._machine._lock_table
        if clock_ms - self._machine.clock_ms > LOST_MS_MAX:
            self._violate(FINAL, f"its clock is {clock_ms - self._machine.clock_ms} ms ahead of the log")
        for stamped in decode_stamped_with_caller(body):
            batch = stamped.batch
            for kind, slot, name in zip(batch.kinds, memoryview(stamped.slots).cast("H"), batch.names, strict=True):
                if kind == Kind.USAGE:
                    self._violate(FINAL, "it reports usage up to a time that is not in the log")
                lock = table.locks_by_slot[slot].get(stamped.tenant, {}).get(name) if kind == Kind.GET else None
                for hold in () if lock is None else lock.holders:
                    if table.clock < hold.lease.deadline <= clock_ms and not table.has_ended(hold):
                        self._violate(FINAL, f"it reports {name} as expired, which no entry has recorded")
                    if redis_type_name(hold.key_type, hold.metadata) == "zset":
                        self._violate(FINAL, f"it advances the clock of the sorted set {name}")

    def _violate(self, rule: str, text: str) -> None:
        replica = self._replica
        self._world.violate(Violation(rule, f"a read of group {replica.group} on node {replica.node_id}: {text}"))
