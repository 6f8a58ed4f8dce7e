"""Tests that a node on an older copy of its data directory is refused and stops, with nodes in this process."""

import asyncio

import pytest
from msgspec.structs import replace

from holdfast_common.protocol.errors import BadMessage, WrongCluster
from holdfast_common.protocol.frames import encode
from holdfast_shard.formation import fill_directory, new_formation
from holdfast_shard.node.cluster import old_copies, peers
from holdfast_shard.node.cluster.old_copies import WRITES_FILE, OldCopy, WriteNumbers
from holdfast_shard.node.environment import NodeEnvironment
from holdfast_shard.node.process import Node
from tests.simulation.disk import SimDisk
from tests.support.polling import until
from tests.support.ports import free_addresses


def copy_of(disk):
    copy = SimDisk()
    for name in disk.names():
        copy.write_atomic(name, disk.read(name))
    return copy


class Cluster:
    def __init__(self):
        self.formation = new_formation(free_addresses(3), 1, 3, 0).formation
        self.disks, self.nodes, self.serving = {}, {}, {}

    async def form(self, **changes):
        for number in (1, 2, 3):
            self.disks[number] = SimDisk()
            fill_directory(self.disks[number], replace(self.formation, **changes), number)
        unused = {number: copy_of(disk) for number, disk in self.disks.items()}
        for number in self.disks:
            await self.start(number)
        await until(lambda: all(self.has_applied(number) for number in self.nodes))
        return unused

    def has_applied(self, number):
        return all(replica.applied_index > 1 for replica in self.nodes[number].engine.host.replicas.values())

    async def start(self, number):
        self.disks[number].kill()
        node = self.nodes[number] = Node(NodeEnvironment(self.disks[number]), keep_leaders=True)
        await node.run()
        self.serving[number] = asyncio.create_task(node.serve())

    async def stop(self, *numbers):
        for number in numbers:
            self.nodes.pop(number).stop()
        await asyncio.gather(*map(self.serving.pop, numbers), return_exceptions=True)


@pytest.fixture
async def cluster(monkeypatch):
    monkeypatch.setattr(old_copies, "EXCHANGE_S", 0.02)
    cluster = Cluster()
    yield cluster
    await cluster.stop(*cluster.nodes)


@pytest.mark.parametrize("old", [1, 3], ids=["it is dialled", "it dials"])
async def test_old_copy_is_refused_by_restarted_peer_and_stays_stopped(cluster, monkeypatch, old):
    unused = await cluster.form()
    identity, reached = cluster.formation.node(old).identity, cluster.nodes[old].engine.journal.durable
    await until(lambda: cluster.nodes[2]._write_numbers.is_behind(identity, reached - 1))
    await cluster.stop(1, 2, 3)
    monkeypatch.setattr(peers, "DIAL_DELAY_S", 600)
    newest, cluster.disks[old] = cluster.disks[old], unused[old]
    for number in (old, 2):
        await cluster.start(number)
    await until(lambda: cluster.serving[old].done() or cluster.nodes[2].peers.connections)
    assert not cluster.nodes[2].peers.connections
    with pytest.raises(OldCopy, match="older copy of this node's data directory"):
        cluster.serving[old].result()
    await cluster.stop(old)
    with pytest.raises(OldCopy):
        await cluster.start(old)
    cluster.disks[old] = newest
    await cluster.start(old)
    await until(lambda: cluster.nodes[2].peers.connections)


def numbers_on(disk, identities=None):
    """Return the write numbers of node 1, whose identity is "a" and which is at write 10."""
    identities = identities or {1: "a", 2: "b", 3: "c"}
    return WriteNumbers(
        "a", disk, synced=lambda: 10, identities=lambda: identities, publish=pytest.fail, on_old_copy=pytest.fail
    )


@pytest.mark.parametrize("body", [encode({"c": 6}), encode({})], ids=["lower number", "no number"])
def test_number_that_a_third_node_passed_on_refuses_the_copy(body):
    numbers = numbers_on(SimDisk())
    numbers.merge(encode({"b": 1, "c": 7}))
    with pytest.raises(WrongCluster, match=r"node 3 seems to run on an older copy.* had reached write 7"):
        numbers.admit(3, "c", body)
    numbers.admit(3, "c", encode({"c": 7}))


def test_replacement_starts_again_at_the_first_write():
    identities = {1: "a", 2: "b"}
    numbers = numbers_on(SimDisk(), identities)
    numbers.merge(encode({"b": 500}))
    identities[2] = "new"
    numbers.admit(2, "new", encode({"new": 1}))
    assert not numbers.is_behind("b", 0), "the old identity is forgotten"


@pytest.mark.parametrize("body", [b"\xc1", encode({"b": -1}), encode([1])])
def test_invalid_numbers_are_rejected(body):
    with pytest.raises(BadMessage, match="invalid write numbers"):
        numbers_on(SimDisk()).merge(body)


async def test_damaged_file_is_ignored_instead_of_stopping_a_healthy_node(caplog):
    disk = SimDisk()
    numbers = numbers_on(disk)
    numbers.start()
    numbers.merge(encode({"a": 10}))
    numbers.close()
    disk.rot(WRITES_FILE, len(disk.read(WRITES_FILE)) - 1, 0x40)
    numbers_on(disk).check()
    assert "ignored the file of write numbers" in caplog.text
