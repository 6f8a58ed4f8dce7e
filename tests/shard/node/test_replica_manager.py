"""Tests of which replicas a node has as layouts arrive, and after a restart."""

import asyncio
import random

import pytest
from msgspec.structs import replace

from holdfast_common.protocol.layout import GroupLayout, Origin, genesis_layout
from holdfast_common.protocol.levels import NEWEST, STAMP_MIN
from holdfast_common.servers.address_book import Addresses
from holdfast_shard.formation import fill_directory, new_formation
from holdfast_shard.node.cluster import members
from holdfast_shard.node.cluster.members import MEMBERS_FILE
from holdfast_shard.node.environment import NodeEnvironment
from holdfast_shard.node.process import Node
from tests.simulation.disk import SimDisk

# Node 1 starts with replicas of the meta group and of group 1. The nodes never listen or connect.
FORMATION = new_formation(["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"], 2, 1, 0).formation


def layout(version, *groups):
    """Return a layout in which node 1 is a newcomer of exactly these groups."""
    rows = tuple(GroupLayout(group, (2,), 5, {1: version} if group in groups else {}) for group in range(3))
    return replace(genesis_layout(FORMATION.nodes, FORMATION.groups), version=version, groups=rows)


class Machine:
    def __init__(self):
        self.disk = SimDisk(seed=0)
        fill_directory(self.disk, FORMATION, 1)
        self.start()

    def start(self):
        self.node = Node(NodeEnvironment(self.disk))
        self.node.members.start("127.0.0.1:1", 1000)

    async def restart(self):
        await self.node.close()
        self.disk.crash(random.Random(0))
        self.start()

    async def learn(self, news):
        self.node.members.merge(Addresses(layout=news))
        for _ in range(10):
            await asyncio.sleep(0)

    @property
    def replicas(self):
        """The node's replicas by group: True for one with state, and False for one that waits for a snapshot."""
        return {group: replica.has_state for group, replica in self.node.engine.host.replicas.items()}


@pytest.fixture
async def machine(monkeypatch):
    monkeypatch.setattr(members, "PUBLISH_DELAY_S", 0)
    machine = Machine()
    yield machine
    await machine.node.close()


async def test_replicas_follow_the_layout_also_after_a_restart(machine):
    await machine.learn(layout(4, 1, 2))
    for _ in range(2):
        assert machine.replicas == {1: True, 2: False}
        assert machine.node.executor.report().layout_version == 4
        assert [group["group"] for group in machine.node.status([])["groups"]] == [1]
        await machine.restart()


def with_added_group(version, voters, identity=FORMATION.nodes[0].identity):
    """Return a layout with group 3, which nodes 1 and 2 have founded."""
    added = GroupLayout(3, voters, 2, origin=Origin({1: identity, 2: "other"}, 4, NEWEST, STAMP_MIN))
    return replace(layout(version), groups=(*layout(version).groups, added))


async def test_founder_starts_an_added_group_also_after_a_restart_without_the_layout(machine):
    await machine.learn(with_added_group(4, (1, 2)))
    for _ in range(2):
        replica, state = machine.node.engine.host.replicas[3], machine.node.engine.machines[3]
        assert (replica.may_vote, replica.voters, replica.config_index) == (True, (1, 2), 2)
        assert (state.stamp, state.counts()["slots"]) == (STAMP_MIN, 0)
        machine.disk.write_atomic(MEMBERS_FILE, b"")
        await machine.restart()


async def test_founder_never_starts_a_group_a_second_time(machine):
    await machine.learn(with_added_group(4, (1, 2)))
    await machine.learn(with_added_group(5, (2,)))
    await machine.restart()
    await machine.learn(with_added_group(6, (1, 2)))
    assert machine.replicas == {3: False}, "the replica of group 3 must start empty, and wait for a snapshot"


async def test_replacement_of_a_founder_waits_for_a_snapshot(machine):
    await machine.learn(with_added_group(4, (1, 2), identity="lost disk"))
    assert machine.replicas == {3: False}


async def test_deleted_replica_never_returns_to_the_genesis(machine):
    await machine.learn(layout(4))
    machine.disk.write_atomic(MEMBERS_FILE, b"")
    await machine.restart()
    assert machine.replicas == {}
    await machine.learn(layout(5, 0, 1))
    assert machine.replicas == {0: False, 1: False}


@pytest.mark.parametrize("is_put_back", [False, True])
async def test_old_layout_changes_nothing_even_if_the_file_is_lost_or_old(machine, is_put_back):
    await machine.learn(layout(2, 0, 1))
    old_file = machine.disk.read(MEMBERS_FILE)
    await machine.learn(layout(6, 1))
    machine.disk.write_atomic(MEMBERS_FILE, old_file if is_put_back else b"")
    await machine.restart()
    await machine.learn(layout(5, 2))
    assert machine.replicas == {1: True}
    await machine.learn(layout(7, 2))
    assert machine.replicas == {2: False}


async def test_node_that_cannot_store_the_version_stops_without_acting_on_it(machine):
    machine.disk.failing = True
    await machine.learn(layout(4, 2))
    assert machine.replicas == {0: True, 1: True}
    assert machine.node.executor.report().layout_version == 0
    machine.disk.repair()


async def test_deleted_replica_releases_its_state(machine):
    machine.node.engine.wake()
    state = machine.node.engine.machines[1]
    async with asyncio.timeout(10):
        while not state.applied_index:
            await asyncio.sleep(0)
    await machine.learn(layout(4))
    assert state.applied_index == 0
