"""Node metrics.

Groups and tenants are used as labels. Lock names never are.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Mapping
from typing import Final, Protocol

from opentelemetry.metrics import Observation

from holdfast_common.protocol.security.tls import Certificates
from holdfast_common.protocol.status import MemoryStatus, RecorderStatus
from holdfast_common.servers.telemetry.histogram import Durations
from holdfast_common.servers.telemetry.metrics import HistogramSeries, Instruments, Observe, observe_value
from holdfast_shard.machine import META_GROUP, Machine, MetaMachine
from holdfast_shard.node.control.controller import Controller
from holdfast_shard.node.control.executor import StepExecutor
from holdfast_shard.node.environment import Clocks
from holdfast_shard.node.leadership import LeadershipLog
from holdfast_shard.node.serving.service import GroupService
from holdfast_shard.raft import MultiRaftHost, Replica
from holdfast_shard.raft.disk import Disk

from .controller_metrics import create_controller_metrics
from .tenant_metrics import TenantMetrics
from .tenant_totals import TenantTotals

POINTS_MAX: Final = 20_000
"""The maximum number of data points per instrument. It is twice what the labelled tenants can have."""
DIGEST_BYTES: Final = 6
"""The number of digest bytes that are exported as a metric value. A float can represent this many bytes exactly."""


class ObservedEngine(Protocol):
    """The attributes of the engine loop that the metrics read."""

    disk: Disk
    host: MultiRaftHost
    machines: dict[int, Machine]
    services: dict[int, GroupService]
    syncs: Durations

    def replicas_with_state(self) -> dict[int, Replica]: ...


class NodeMetrics:
    """The metric instruments of a node. ``tls`` provides the certificates whose expiry is reported."""

    def __init__(
        self,
        engine: ObservedEngine,
        leadership: LeadershipLog,
        clocks: Clocks,
        tls: Certificates | None,
        tenant_ids: Callable[[], Mapping[int, str]],
        *,
        controller: Controller,
        executor: StepExecutor,
        totals: TenantTotals,
        memory: Callable[[], MemoryStatus | None] = lambda: None,
    ) -> None:
        self._engine = engine
        self._leadership = leadership
        self._clocks = clocks
        self._replicas: dict[int, Replica] = {}
        self._commits: dict[int, Durations] = {}
        self._leader_changes: dict[int, int] = {}
        self._counts: dict[int, dict[str, int]] = {}
        self._checkpoints: dict[int, dict[int, tuple[int, bytes]]] = {}
        self._clock_ahead_s = 0.0
        self._backed_up_s: list[float] = []
        """The time of the last backup, if this node has a replica of the meta group."""
        self._memory_status = memory
        self._memory: list[MemoryStatus] = []
        """The result of the last check of the memory, unless the guard is off."""
        self._watch = executor.recorder
        self._recorder: list[RecorderStatus] = []
        """The state of the recorder, if this node should have a copy of the history."""
        self.tenants = TenantMetrics(totals, tenant_ids)
        self.instruments = Instruments("holdfast.node", POINTS_MAX, lambda: [tls], refresh=self._refresh)
        self._create_instruments()
        self._create_memory_instruments()
        self._create_history_instruments()
        create_controller_metrics(self.instruments, controller, executor)
        self.tenants.create(self.instruments)

    def _refresh(self) -> None:
        """Copy the metric values that change with each log entry, and the set of replicas. This runs on the event loop,
        and another thread reads the copies."""
        self._replicas = self._engine.replicas_with_state()
        self._commits = {group: self._engine.services[group].commits for group in self._replicas}
        self._leader_changes = {group: self._leadership.changes.get(group, 0) for group in self._replicas}
        machines = {group: self._engine.machines[group] for group in self._replicas}
        self._counts = {group: machine.counts() for group, machine in machines.items()}
        self._checkpoints = {
            group: {1: (machine.digest_index, machine.digest), **machine.checkpoints}
            for group, machine in machines.items()
        }
        self._clock_ahead_s = self._clocks.ahead_s()
        meta = machines.get(META_GROUP)
        self._backed_up_s = [meta.backed_up_ms / 1000] if isinstance(meta, MetaMachine) else []
        self._memory = [memory] if (memory := self._memory_status()) is not None else []
        self._recorder = [status] if self._watch and (status := self._watch.status()) else []
        self.tenants.collect()

    def _create_history_instruments(self) -> None:
        self.instruments.gauge(
            "history.recording",
            lambda: (Observation(int(each.state != "stopped")) for each in self._recorder),
            "Whether the recorder works, on nodes that should have a copy of the history",
        )
        self.instruments.gauge(
            "history.copied_ratio",
            lambda: (Observation(each.percent / 100) for each in self._recorder if each.state != "stopped"),
            "Part of the history that this node's recorder has",
        )

    def _create_instruments(self) -> None:
        counter, gauge, histogram = self.instruments.counter, self.instruments.gauge, self.instruments.histogram
        engine, per_replica = self._engine, self._observe_replicas
        histogram("sync_seconds", lambda: [({}, engine.syncs)], "Time taken to write and sync the journal")
        histogram(
            "group.commit_seconds",
            lambda: _by_group(self._commits),
            "Time from proposing an entry on this node until a majority had it on disk",
        )
        histogram(
            "group.apply_seconds",
            lambda: _by_group({group: replica.applier.durations for group, replica in self._replicas.items()}),
            "Time taken to apply a batch of one or more entries",
        )
        gauge("group.leading", per_replica(lambda replica: replica.engine.leading), "Whether this node leads the group")
        gauge(
            "group.ready",
            per_replica(lambda replica: replica.ready),
            "Whether this node leads the group and serves requests",
        )
        counter(
            "group.leader_changes",
            lambda: (Observation(count, {"group": group}) for group, count in self._leader_changes.items()),
            "Leader changes that this node has seen in the group",
        )
        gauge(
            "group.members", per_replica(lambda replica: len(replica.voters)), "Number of voting replicas in the group"
        )
        gauge(
            "group.members_away",
            per_replica(lambda replica: sum(not replica.reachable(peer) for peer in replica.peers)),
            "Number of group members that are not connected to this node",
        )
        gauge(
            "group.members_diverged",
            per_replica(lambda replica: len(replica.replication.diverged)),
            "Number of members that have lost entries that they acknowledged to this leader",
        )
        counter(
            "group.protocol_violations",
            per_replica(lambda replica: replica.protocol_violations),
            "Messages that this replica has dropped because they violated Raft's protocol",
        )
        gauge(
            "group.committed_index",
            per_replica(lambda replica: replica.commit_index),
            "Index of the last committed entry",
        )
        gauge(
            "group.applied_index", per_replica(lambda replica: replica.applied_index), "Index of the last applied entry"
        )
        gauge(
            "group.durable_index",
            per_replica(lambda replica: replica.durability.index),
            "Index of the last entry on this node's disk",
        )
        gauge(
            "group.digest_index",
            self._observe_checkpoints(lambda index, _: index),
            "Highest applied index that is a multiple of the `stride` (1 to 65,536)",
        )
        gauge(
            "group.digest",
            self._observe_checkpoints(lambda _, digest: int.from_bytes(digest[:DIGEST_BYTES])),
            "First 48 bits of the state digest at the digest index of the `stride`",
        )
        gauge(
            "group.log_bytes", per_replica(lambda replica: replica.log.memory_bytes), "Size of the in-memory Raft log"
        )
        gauge("group.snapshot_bytes", per_replica(_snapshot_bytes), "Size of the newest snapshot")
        for name, description in (
            ("held", "Number of holds"),
            ("waiters", "Number of waiters"),
            ("sessions", "Number of sessions"),
        ):
            gauge(f"group.{name}", self._observe_count(name), description)
        gauge(
            "disk.available_bytes",
            observe_value(lambda: shutil.disk_usage(engine.disk.place).free),
            "Space that the node can still use on the file system of its data directory",
        )
        gauge(
            "disk.size_bytes",
            observe_value(lambda: shutil.disk_usage(engine.disk.place).total),
            "Size of the file system of the data directory",
        )
        gauge(
            "clock.ahead_seconds",
            observe_value(lambda: self._clock_ahead_s),
            "Offset of this node's clock from the median of all machines' clocks, measured every second",
        )
        gauge(
            "last_backup_timestamp_seconds",
            lambda: map(Observation, self._backed_up_s),
            "Unix time at which the last backup of the running cluster was completed, or 0 if there was none",
        )

    def _create_memory_instruments(self) -> None:
        gauge = self.instruments.gauge
        gauge(
            "memory.room_bytes",
            lambda: (Observation(each.room_bytes) for each in self._memory),
            "Memory by which the node's state can still grow",
        )
        gauge(
            "memory.margin_bytes",
            lambda: (Observation(each.margin_bytes) for each in self._memory),
            "Room below which the node pauses its largest tenants",
        )
        gauge(
            "memory.paused_tenants",
            lambda: (Observation(each.paused) for each in self._memory),
            "Number of tenants that cannot grow because this node is short of memory",
        )
        gauge(
            "memory.largest_tenant_bytes",
            lambda: (
                Observation(size, {"tenant": tenant}) for each in self._memory for tenant, size in each.largest.items()
            ),
            "Estimated size of each of the three largest tenants, while the room is below 1.5 margins",
        )

    def _observe_replicas(self, value: Callable[[Replica], int]) -> Observe:
        return lambda: (Observation(int(value(replica)), {"group": group}) for group, replica in self._replicas.items())

    def _observe_checkpoints(self, value: Callable[[int, bytes], int]) -> Observe:
        return lambda: (
            Observation(value(*checkpoint), {"group": group, "stride": stride})
            for group, checkpoints in self._checkpoints.items()
            for stride, checkpoint in checkpoints.items()
        )

    def _observe_count(self, name: str) -> Observe:
        return lambda: (Observation(counts[name], {"group": group}) for group, counts in self._counts.items())


def _by_group(durations: Mapping[int, Durations]) -> HistogramSeries:
    return [({"group": group}, each) for group, each in durations.items()]


def _snapshot_bytes(replica: Replica) -> int:
    snapshot = replica.compaction.snapshot
    return snapshot.size if snapshot is not None else 0
