"""The first state of the shard groups that are added to a running cluster."""

from __future__ import annotations

from holdfast_common.protocol.layout import Origin
from holdfast_shard.machine import Genesis, LockMachine
from holdfast_shard.machine.meta_state.layout import ORIGIN_INDEX
from holdfast_shard.machine.records import Restored
from holdfast_shard.raft.snapshots import SnapshotStore
from holdfast_shard.raft.voters import VoterList


def first_state(cluster: str, group: int, origin: Origin, slots: tuple[int, ...]) -> LockMachine:
    guards = Restored(*origin.restore_guards or ())
    machine = LockMachine(Genesis(cluster, group, slots, (), origin.level, origin.stamp, guards))
    machine.applied_index = machine.digest_index = ORIGIN_INDEX
    return machine


def write_first_snapshot(store: SnapshotStore, cluster: str, origin: Origin, slots: tuple[int, ...] = ()) -> None:
    """Write the snapshot from which each founder starts the group. Disk errors propagate to the caller.

    The group's log then never depends on a genesis, which a node that has lost its layout would not know. The term is
    0, which is below that of every leader.
    """
    writer = store.begin(ORIGIN_INDEX, 0, VoterList(tuple(sorted(origin.founders)), ORIGIN_INDEX, origin.version))
    for chunk in first_state(cluster, store.group, origin, slots).export():
        writer.write(chunk)
    writer.finish()
