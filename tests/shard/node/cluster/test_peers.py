"""Tests for the connections that a node opens to its peers."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest

from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.levels import NEWEST, OLDEST, SUPPORTED_LEVELS
from holdfast_common.protocol.limits import PROTOCOL_VERSION
from holdfast_common.protocol.messages import Hello, Msg, Role, Welcome
from holdfast_common.protocol.stream import Connection, pack
from holdfast_common.servers.address_book import Addresses
from holdfast_shard.formation import new_formation
from holdfast_shard.node.cluster.members import Members
from holdfast_shard.node.cluster.old_copies import WriteNumbers
from holdfast_shard.node.cluster.peers import Peers
from holdfast_shard.node.environment import Clocks
from tests.simulation.disk import SimDisk
from tests.support.ports import free_addresses


def no_writes() -> WriteNumbers:
    return WriteNumbers("", SimDisk(), synced=int, identities=dict, publish=pytest.fail, on_old_copy=pytest.fail)


@pytest.mark.parametrize(("levels", "welcome"), [((OLDEST, NEWEST - 1), False), (SUPPORTED_LEVELS, True)])
async def test_peer_is_accepted_only_if_it_supports_cluster_level(levels: tuple[int, int], welcome: bool) -> None:
    """This also applies to outgoing connections, such as to an older release that runs on pre-upgrade data."""
    came: asyncio.Queue[str] = asyncio.Queue()

    def greet(connection: Connection, kind: int, group: int, request: int, body: bytes | None) -> None:
        said = Welcome(
            PROTOCOL_VERSION,
            formation.cluster,
            0,
            1,
            formation.node(1).identity,
            levels=levels,
            members=encode(Addresses()),
            writes=encode({}),
        )
        connection.send(Msg.WELCOME, 0, 0, encode(said))

    server = await asyncio.get_running_loop().create_server(
        lambda: Connection(greet, lambda connection, error: came.put_nowait("closed")), "127.0.0.1", 0
    )
    host, port = server.sockets[0].getsockname()
    formation = new_formation([f"{host}:{port}", "127.0.0.1:2"], 1, 1, 0).formation
    members = Members(
        formation, formation.node(2), SimDisk(seed=0), on_moved=lambda peer: None, publish=lambda body: None
    )
    peers = Peers(
        formation, 2, tls=None, members=members, writes=no_writes(),
        requires=lambda: formation.requires,
        clocks=Clocks(lambda: 0.0, lambda: 0.0), on_connected=lambda peer: came.put_nowait("taken"),
        on_disconnected=lambda peer: None, on_message=lambda peer, body: None,
    )  # fmt: skip
    with closing(server):
        peers.start()
        async with asyncio.timeout(10):
            assert (await came.get() == "taken") is welcome
        await peers.close()


async def test_recovery_is_logged_if_the_unreachable_peer_connects_first(caplog):
    caplog.set_level("INFO")
    formation = new_formation(free_addresses(2), 1, 1, 0).formation
    members = Members(
        formation, formation.node(2), SimDisk(seed=0), on_moved=lambda peer: None, publish=lambda body: None
    )
    peers = Peers(
        formation, 2, tls=None, members=members, writes=no_writes(),
        requires=lambda: OLDEST, clocks=Clocks(lambda: 0.0, lambda: 0.0),
        on_connected=lambda peer: None, on_disconnected=lambda peer: None, on_message=lambda peer, body: None,
    )  # fmt: skip
    peers.start()
    async with asyncio.timeout(10):
        while "cannot connect to node" not in caplog.text:
            await asyncio.sleep(0.01)
    hello = Hello(PROTOCOL_VERSION, Role.NODE, formation.secret, formation.cluster, 1)
    for _ in range(2):
        peers.on_accepted(hello, Connection(lambda *_: None, lambda *_: None))
    await peers.close()
    assert caplog.text.count("connected again") == 1


async def test_node_keeps_searching_for_its_cluster_while_only_its_own_machine_is_connected(monkeypatch):
    monkeypatch.setattr("holdfast_shard.node.cluster.peers.DISCOVERY_S", 0.01)
    searched = asyncio.Event()
    server = await asyncio.start_server(lambda _, writer: (searched.set(), writer.close()), "127.0.0.1", 0)
    formation = new_formation(["a:1", "a:2", "b:1"], 1, 1, 0).formation
    members = Members(
        formation, formation.node(2), SimDisk(seed=0), on_moved=lambda peer: None, publish=lambda body: None
    )
    peers = Peers(
        formation, 2, tls=None, members=members, writes=no_writes(),
        requires=lambda: OLDEST, clocks=Clocks(lambda: 0.0, lambda: 0.0),
        on_connected=lambda peer: None, on_disconnected=lambda peer: None, on_message=lambda peer, body: None,
    )  # fmt: skip
    hello = Hello(PROTOCOL_VERSION, Role.NODE, formation.secret, formation.cluster, 1, address="a:1")
    peers.on_accepted(hello, Connection(lambda *_: None, lambda *_: None))
    search = asyncio.create_task(peers.discover([f"127.0.0.1:{server.sockets[0].getsockname()[1]}"]))
    with closing(server):
        async with asyncio.timeout(10):
            await searched.wait()
    search.cancel()
    await asyncio.gather(search, return_exceptions=True)
    await peers.close()


async def test_peer_that_stops_inside_a_message_is_reported_and_kept_for_the_minimum_silence(monkeypatch):
    monkeypatch.setattr("holdfast_common.protocol.stream.LINK_CHECK_S", 0.01)
    loop, unfinished, closed = asyncio.get_running_loop(), [], asyncio.Queue()
    formation = new_formation(free_addresses(2), 1, 1, 0).formation
    members = Members(
        formation, formation.node(2), SimDisk(seed=0), on_moved=lambda peer: None, publish=lambda body: None
    )
    peers = Peers(
        formation, 2, tls=None, members=members, writes=no_writes(),
        requires=lambda: OLDEST, clocks=Clocks(lambda: 0.0, lambda: 0.0),
        on_connected=lambda peer: None, on_disconnected=lambda peer: None, on_message=lambda peer, body: None,
        on_unfinished=unfinished.append, silence_s_min=0.2,
    )  # fmt: skip
    connection = Connection(lambda *_: None, lambda *_: closed.put_nowait(loop.time()))
    peers.on_accepted(Hello(PROTOCOL_VERSION, Role.NODE, formation.secret, formation.cluster, 1), connection)
    began = loop.time()
    connection.start_pinging()
    connection.data_received(pack(Msg.PEER, 0, 0, bytes(100))[:50])
    assert unfinished == [1]
    assert await closed.get() - began > 0.15
