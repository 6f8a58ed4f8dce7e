"""Tests of joining and leaving, with nodes that run in this process and connect over the loopback interface."""

import asyncio
import secrets
import socket
from contextlib import closing

import pytest

from holdfast_common.protocol.changes import Change, CreateJoinToken, RemoveNode, SetCluster
from holdfast_common.protocol.errors import BadMessage, Overloaded, VersionMismatch
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.levels import SUPPORTED_LEVELS
from holdfast_common.protocol.messages import Msg
from holdfast_common.protocol.security.join_tokens import new_join_token
from holdfast_common.protocol.text.addresses import split_address
from holdfast_common.servers import ready_port
from holdfast_common.servers.formation import FormationError
from holdfast_common.servers.meta_leader import MetaLeader
from holdfast_common.servers.ready_port import ReadyPort
from holdfast_shard.formation import (
    CATCHING_UP_MARKER_FILE,
    FORMATION_FILE,
    IDENTITY_FILE,
    JOURNAL_MARKER_FILE,
    fill_directory,
    layout_version,
    new_formation,
    overwrite_formation,
)
from holdfast_shard.node.cluster import joining, joins, peers
from holdfast_shard.node.cluster.exchange import exchange
from holdfast_shard.node.cluster.join_messages import JoinRequest
from holdfast_shard.node.cluster.joining import JoinRefused, JoinSettings, join
from holdfast_shard.node.cluster.members import MEMBERS_FILE
from holdfast_shard.node.control import controller
from holdfast_shard.node.environment import NodeEnvironment
from holdfast_shard.node.process import Node, NodeRemoved
from tests.simulation.disk import SimDisk
from tests.support.polling import until
from tests.support.ports import free_addresses
from tests.support.replacement import Replacement


class Cluster:
    """A cluster that was formed with one node. ``token`` admits further ones."""

    def __init__(self):
        self.addresses = free_addresses(4)
        self.formation = new_formation(self.addresses[:1], 1, 1, 0).formation
        self.token = new_join_token(self.formation.cluster)
        self.nodes, self.serving, self.disks = {}, {}, {}

    async def change(self, action):
        change = Change(secrets.token_bytes(16), self.formation.tenants[0].keys[0].id, "", 0, action)
        addresses = [node.address for node in self.nodes.values()]
        (changed,) = await MetaLeader(self.formation, addresses, None, plaintext=False).apply(change)
        assert not changed.code, changed

    async def join(self, disk, at, *, through=0, token=None):
        await join(disk, JoinSettings([self.addresses[through]], lambda: token or self.token, self.addresses[at]), None)

    async def start(self, disk, **options):
        node = Node(NodeEnvironment(disk), **options)
        await node.run()
        self.disks[node.record.node] = disk
        self.nodes[node.record.node], self.serving[node.record.node] = node, asyncio.create_task(node.serve())
        return node

    async def add(self, at, **options):
        disk = SimDisk()
        await self.join(disk, at, **options)
        node = await self.start(disk)
        await until(lambda: not node.why_not_voting())
        return disk, node

    async def stop(self, number):
        self.nodes.pop(number).stop()
        await asyncio.gather(self.serving.pop(number), return_exceptions=True)

    @property
    def layout(self):
        return self.nodes[1].members.layout


@pytest.fixture
async def cluster(monkeypatch):
    for module, name in [
        (controller, "ROUND_S"),
        (joining, "RETRY_S"),
        (peers, "DISCOVERY_S"),
        (ready_port, "PORT_POLL_S"),
    ]:
        monkeypatch.setattr(module, name, 0.05)
    cluster, disk = Cluster(), SimDisk()
    fill_directory(disk, cluster.formation, 1)
    async with asyncio.timeout(60):
        await cluster.start(disk)
        await cluster.change(CreateJoinToken(cluster.token.id, cluster.token.digest, None))
    yield cluster
    for number in list(cluster.nodes):
        await cluster.stop(number)


async def test_nodes_join_through_any_node_and_become_voters_of_the_meta_group(cluster):
    _, second = await cluster.add(1)
    assert not second.engine.services, "this node must forward the next request"
    _, third = await cluster.add(2, through=1)
    await until(lambda: third.members.layout.groups[0].voters == (1, 2, 3))
    assert third.engine.host.replicas[0].has_state


async def test_zone_is_recorded_at_the_join_and_follows_the_last_start(cluster):
    disk = SimDisk()
    await join(disk, JoinSettings(cluster.addresses[:1], lambda: cluster.token, cluster.addresses[1], "eu/a"), None)
    assert cluster.layout.node(2).zone == "eu/a"
    await cluster.start(disk, zone="eu/b")
    await until(lambda: cluster.layout.node(2).zone == "eu/b")


@pytest.mark.parametrize("has_become_voter", [False, True])
async def test_replacement_stays_fresh_until_it_knows_the_controllers_layout(cluster, monkeypatch, has_become_voter):
    monkeypatch.setattr(peers, "DOWN_AFTER_S", 0.05)
    await cluster.add(1)
    await until(lambda: layout_version(cluster.disks[1]) == cluster.layout.version)
    replacement, new = Replacement(2, [cluster.disks[1].copy()], "new"), SimDisk()
    replacement.fill(new)
    if has_become_voter:
        await cluster.add(2)
        await until(lambda: cluster.layout.groups[0].voters == (1, 2, 3))
    survivors = [disk for number, disk in cluster.disks.items() if number != 2]
    for number in list(cluster.nodes):
        await cluster.stop(number)

    node = await cluster.start(new)
    await until(node.peers.down_nodes)
    assert not node.engine.services
    assert new.exists(CATCHING_UP_MARKER_FILE), "the lost disk may have had replicas that this layout does not show"

    for disk in survivors:
        disk.kill()
        overwrite_formation(disk, replacement.formation)
        await cluster.start(disk)
    await until(lambda: not new.exists(CATCHING_UP_MARKER_FILE))
    assert [replica.may_vote for replica in node.engine.host.replicas.values()] == [True] * has_become_voter


async def test_sole_voter_on_a_replacement_that_never_catches_up_elects_itself_after_a_restart(cluster):
    await cluster.add(1)
    await cluster.add(2)
    await until(lambda: cluster.layout.groups[0].voters == (1, 2, 3))
    await until(lambda: layout_version(cluster.disks[2]) == cluster.layout.version)
    for number in list(cluster.nodes):
        await cluster.stop(number)
    survivors, new = [cluster.disks[2], cluster.disks[3]], SimDisk()
    for disk in survivors:
        disk.kill()
    replacement = Replacement(1, survivors, "new")  # Group 1 is lost with this node.
    replacement.fill(new)
    replacement.update_survivors()
    for disk in (new, *survivors):
        await cluster.start(disk)

    def led():
        return {group for group, replica in cluster.nodes[1].engine.host.replicas.items() if replica.ready} - {0}

    await until(lambda: cluster.nodes[1].engine.host.replicas[0].may_vote)
    await cluster.change(SetCluster(groups=4))
    await until(led)
    before = led()
    await cluster.stop(1)
    new.kill()
    replicas = (await cluster.start(new)).engine.host.replicas
    assert {group for group, replica in replicas.items() if replica.may_vote} == {0, *before}
    reports = cluster.nodes[1].executor.report().replicas
    assert {each.group for each in reports if each.may_always_vote} == {0, *before}
    await until(lambda: led() == before)
    assert new.exists(CATCHING_UP_MARKER_FILE)


async def test_interrupted_newcomer_gets_the_same_number(cluster):
    disk = SimDisk()
    await cluster.join(disk, 1)
    disk.remove(FORMATION_FILE)
    await cluster.join(disk, 1)
    assert (await cluster.start(disk)).record.node == cluster.layout.last_node == 2


async def test_node_that_has_lost_files_cannot_return_under_its_number(cluster):
    disk, _ = await cluster.add(1)
    await cluster.stop(2)
    disk.remove(FORMATION_FILE)
    with pytest.raises(FormationError, match=f"has other files, such as {JOURNAL_MARKER_FILE}"):
        await cluster.join(disk, 1)
    for identity in (disk.read(IDENTITY_FILE), cluster.formation.node(1).identity.encode()):
        bare = SimDisk()
        bare.write_atomic(IDENTITY_FILE, identity)
        with pytest.raises(JoinRefused, match="has lost that node's other files"):
            await cluster.join(bare, 1)


@pytest.mark.parametrize(("other_cluster", "words"), [("", "token"), ("other", "the token is for cluster other")])
async def test_wrong_token_is_refused_without_a_log_entry(cluster, other_cluster, words):
    meta, disk = cluster.nodes[1].engine.host.replicas[0], SimDisk()
    last_index = meta.last_index
    with pytest.raises(JoinRefused, match=words):
        await cluster.join(disk, 1, token=new_join_token(other_cluster or cluster.formation.cluster))
    assert (meta.last_index, disk.names()) == (last_index, [IDENTITY_FILE])


async def test_invalid_and_excess_requests_are_refused(cluster, monkeypatch):
    async def send(body):
        await exchange(cluster.addresses[0], None, [(Msg.JOIN, 0, body)], Msg.JOIN, 30)

    def request(levels):
        return encode(JoinRequest(cluster.token.text, "new", cluster.addresses[1], levels))

    with pytest.raises(BadMessage, match="invalid JOIN"):
        await send(b"\xc1")
    with pytest.raises(VersionMismatch):
        await send(request((1, 4)))
    monkeypatch.setattr(joins, "JOINS_MAX", 0)
    with pytest.raises(Overloaded):
        await send(request(SUPPORTED_LEVELS))
    monkeypatch.setattr(joins, "JOINS_MAX", 1)
    await send(request(SUPPORTED_LEVELS))


async def test_newcomer_replaces_the_node_at_its_address_only_if_that_is_down(cluster, monkeypatch):
    await cluster.add(1)
    monkeypatch.setattr(peers, "DOWN_AFTER_S", 0.0)
    with monkeypatch.context() as impatient:
        impatient.setattr(joining, "CONFLICT_RETRY_FOR_S", 0.0)
        with pytest.raises(JoinRefused, match="node 2 is running"):
            await cluster.join(SimDisk(), 1)
    await cluster.stop(2)
    await cluster.add(1)
    await until(lambda: [node.node for node in cluster.layout.nodes] == [1, 3])


@pytest.mark.parametrize("is_running", [True, False])
async def test_removed_node_stops_and_does_not_start_again(cluster, is_running):
    disk, _ = await cluster.add(1)
    if not is_running:
        await cluster.stop(2)
    await cluster.change(RemoveNode(2))
    await until(lambda: cluster.layout.is_removed(2))
    if not is_running:
        disk.kill()
        await cluster.start(disk)
    with pytest.raises(NodeRemoved, match="node 2 has been removed"):
        await asyncio.wait_for(cluster.serving[2], 30)
    assert not cluster.nodes[1].peers.connections
    disk.kill()
    with pytest.raises(NodeRemoved):
        Node(NodeEnvironment(disk))


async def test_joined_node_that_has_lost_its_members_finds_a_moved_cluster_through_a_hint(cluster):
    disk, _ = await cluster.add(1)
    first = cluster.nodes[1]._disk
    for number, each in [(2, disk), (1, first)]:
        await cluster.stop(number)
        each.kill()
    disk.remove(MEMBERS_FILE)
    await cluster.start(first, listen=cluster.addresses[2])
    node = await cluster.start(disk, listen=cluster.addresses[3], seeds=[cluster.addresses[2]])
    await until(lambda: node.peers.connections and node.members.book.current.get(2) == cluster.addresses[3])
    assert await node.why_unready() == ""


async def test_newcomer_without_a_token_waits_for_one_or_for_a_formed_directory(cluster):
    tokens, disks = [None], [SimDisk(), SimDisk()]
    settings = JoinSettings(cluster.addresses[:1], lambda: tokens[-1], cluster.addresses[1])
    formed, joined = (asyncio.create_task(join(disk, settings, None)) for disk in disks)
    await asyncio.sleep(0)
    fill_directory(disks[0], cluster.formation, 1)
    await formed
    assert not disks[1].names()
    tokens.append(cluster.token)
    await joined
    assert disks[1].exists(FORMATION_FILE)


async def test_ready_port_opens_once_the_node_is_complete_and_closes_while_it_is_behind(monkeypatch):
    monkeypatch.setattr(ready_port, "PORT_POLL_S", 0.001)
    incomplete, unready = ["joining"], [""]

    async def why_unready():
        return unready[-1]

    def is_open():
        with socket.socket() as probe:
            return probe.connect_ex(split_address(address)) == 0

    with closing(ReadyPort(lambda: incomplete[-1], why_unready)) as port:
        address = await port.start(free_addresses(1)[0])
        await asyncio.sleep(0.01)
        assert not is_open()
        incomplete.append("")
        await until(is_open)
        unready.append("behind")
        await until(lambda: not is_open())
        incomplete.append("a newcomer again")
        unready.append("")
        await until(is_open)
