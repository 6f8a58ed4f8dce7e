"""Bugs that cost a healthy holder its lock or its other calls. Each is tried on a short scenario and on many seeds."""

from __future__ import annotations

import pytest

from holdfast.core._stalls import Stalls
from holdfast.core.send_window import SendWindow
from holdfast_common.protocol.machines import NO_SHARED_MACHINES
from holdfast_router.dispatch import nodes
from holdfast_router.sdk import connection
from holdfast_shard.node.control import controller
from holdfast_shard.node.disk_speed import DiskSpeed
from holdfast_shard.raft.replication import Replication

from .mutant import Apply, Mutant, Promise, Selection, Simulation, patch


def _mutant(name: str, apply: Apply, test: str, file: str = "test_zones.py", kind: str = "spaced") -> Mutant:
    catchers = Selection((f"tests/simulation/{file}::{test}",)), Simulation(kind)
    return Mutant(f"simulated: {name}", Promise.HEALTHY, apply, catchers)


def _sends_only_keepalives(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SendWindow, "_has_room_for_renewals", False)
    monkeypatch.setattr("holdfast.core.send_window.KEEPALIVE_BATCHES_MAX", 16)


MUTANTS = (
    _mutant(
        "a router does not forward",
        patch(nodes, "choose_detours", lambda *_: set()),
        "test_router_forwards_renewals_to_a_leader_that_it_cannot_reach",
    ),
    _mutant(
        "a client never leaves a router that responds",
        patch(Stalls, "stalled_groups", lambda *_: {}),
        "test_clients_leave_the_router_of_a_zone_that_is_cut_off",
    ),
    _mutant(
        "the controller does not know that nodes share a machine",
        patch(controller, "Machines", lambda _: NO_SHARED_MACHINES),
        "test_holder_keeps_its_locks_when_the_machine_that_founded_its_groups_loses_power",
        "test_machines.py",
        "machines",
    ),
    _mutant(
        "a slow disk keeps blocking its node",
        patch(DiskSpeed, "add", lambda *_: False),
        "test_leader_stays_when_a_majority_of_disks_is_slow",
        "test_slow_disks.py",
    ),
    _mutant(
        "a leader resigns although all disks are as slow",
        patch(Replication, "has_fast_majority", lambda self, *_: bool(self.progress)),
        "test_leader_stays_when_a_majority_of_disks_is_slow",
        "test_slow_disks.py",
    ),
    _mutant(
        "keepalives fill the window of other writes",
        _sends_only_keepalives,
        "test_client_completes_lock_cycles_beside_its_renewals_on_slow_disks",
        "test_slow_disks.py",
        "wide",
    ),
    _mutant(
        "a connection has no room for the renewals of many groups",
        patch(connection, "STALLED_OUTSTANDING_MAX", 128),
        "test_holder_keeps_its_locks_in_40_groups_on_slow_disks[sdk]",
        "test_slow_disks.py",
        "wide",
    ),
)
