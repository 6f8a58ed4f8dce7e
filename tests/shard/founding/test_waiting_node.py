"""A node without a formation: what it accepts, and what a crash leaves in its directory."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from holdfast_common.protocol.errors import BadMessage, Conflict, Forbidden, HoldfastError, NotFound, Unavailable
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.levels import SUPPORTED_LEVELS
from holdfast_common.protocol.messages import Msg
from holdfast_common.protocol.security.join_tokens import new_join_token
from holdfast_common.protocol.security.tls import Certificates, TlsFiles
from holdfast_common.protocol.text.addresses import split_address
from holdfast_shard.formation import FORMATION_FILE, IDENTITY_FILE, Formation, fill_directory, load_directory
from holdfast_shard.founding import requests
from holdfast_shard.founding.drafts import NewClusterDraft
from holdfast_shard.founding.errors import Denied
from holdfast_shard.founding.requests import NodeRequests, snapshot_pieces
from holdfast_shard.node.cluster.empty_directory import EmptyDirectory
from holdfast_shard.node.cluster.exchange import exchange
from holdfast_shard.node.cluster.founding_messages import Empty, Found, Joining
from holdfast_shard.node.cluster.join_messages import JoinRequest
from holdfast_shard.node.cluster.joining import JoinSettings, send_join
from holdfast_shard.node.cluster.waiting import WaitingNode
from holdfast_shard.node.environment import NodeEnvironment
from holdfast_shard.node.process import Node
from holdfast_shard.raft.snapshots import SnapshotStore
from tests.simulation.disk import SimDisk
from tests.simulation.faults import PowerLoss
from tests.support.ports import free_addresses
from tests.system.integration.running import holdfast

TOKEN = new_join_token("prod")


def _formation(*identities: str) -> Formation:
    addresses = free_addresses(len(identities))
    founders = [Empty(identity, address) for identity, address in zip(identities, addresses, strict=True)]
    return NewClusterDraft(1, 1).record(addresses, founders, TOKEN).formation


@asynccontextmanager
async def _waiting(disk: SimDisk, tls: Certificates | None = None) -> AsyncIterator[str]:
    (address,) = free_addresses(1)
    with closing(WaitingNode(disk, JoinSettings([address], lambda: TOKEN, address), tls)) as node:
        await node.listen(*split_address(address))
        yield address


async def test_node_accepts_only_a_formation_that_lists_its_identity_and_only_once() -> None:
    disk, nodes = SimDisk(), NodeRequests(TOKEN, None)
    async with _waiting(disk) as address:
        identity = (await nodes.ask(address)).identity
        first, second = _formation(identity), _formation(identity)
        with pytest.raises(Unavailable, match="does not list"):
            await nodes.send(address, identity, [Found(_formation("another"))], lambda _: None)
        with pytest.raises(Unavailable):
            await exchange(address, None, [(Msg.FOUND, 0, encode(Found(first)))], Msg.FOUND, 10)
        assert not disk.names()
        with pytest.raises((OSError, HoldfastError)):
            await nodes.send(address, identity, [Found(first), Found(second)], lambda _: None)
    assert load_directory(disk)[0] == first


@pytest.mark.parametrize("was_joining", [False, True])
async def test_node_with_many_siblings_asks_less_often_than_a_single_node(was_joining: bool) -> None:
    attempts: asyncio.Queue[int] = asyncio.Queue()

    def refuse(processes: int, _reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        attempts.put_nowait(processes)
        writer.close()

    async with AsyncExitStack() as stack, asyncio.timeout(30):
        for processes, address in zip((1, 64), free_addresses(2), strict=True):
            server = await asyncio.start_server(partial(refuse, processes), *split_address(address))
            stack.callback(server.close)
            disk = SimDisk()
            if was_joining:
                disk.write_atomic(IDENTITY_FILE, b"earlier")
            node = WaitingNode(disk, JoinSettings([address], lambda: TOKEN, address, processes=processes), None)
            stack.callback(asyncio.create_task(node.wait()).cancel)
        assert sorted([await attempts.get() for _ in range(4)]) == [1, 1, 1, 64]


async def test_only_a_first_process_keeps_its_port_open_while_it_joins() -> None:
    first, second, absent = free_addresses(3)
    async with AsyncExitStack() as stack, asyncio.timeout(30):
        for process, address in enumerate((first, second), start=1):
            disk = SimDisk()
            disk.write_atomic(IDENTITY_FILE, b"earlier")
            settings = JoinSettings([absent], lambda: TOKEN, address, processes=2, process=process)
            node = stack.enter_context(closing(WaitingNode(disk, settings, None)))
            await node.listen(*split_address(address))
            stack.callback(asyncio.create_task(node.wait()).cancel)
            while "cannot join yet" not in node.reason:
                await asyncio.sleep(0.01)
        assert isinstance(await NodeRequests(TOKEN, None).ask(first), Joining)
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(*split_address(second))


async def test_node_rejects_another_token() -> None:
    async with _waiting(SimDisk()) as address:
        with pytest.raises(Denied, match="another join token"):
            await NodeRequests(new_join_token("prod"), None).ask(address)


@pytest.mark.long
async def test_node_rejects_the_certificate_of_a_router(tmp_path: Path) -> None:
    await asyncio.to_thread(holdfast, "certs", "--cluster", "prod", "--out", str(tmp_path))
    node, router = (
        Certificates(TlsFiles(tmp_path / f"{name}.pem", tmp_path / f"{name}-key.pem", tmp_path / "authority.pem"))
        for name in ("node", "router")
    )
    async with _waiting(SimDisk(), node) as address:
        assert isinstance(await NodeRequests(TOKEN, node).ask(address), Empty)
        with pytest.raises(Denied, match=r"use node\.pem"):
            await NodeRequests(TOKEN, router).ask(address)


async def test_node_that_has_tried_to_join_is_not_empty() -> None:
    disk = SimDisk()
    disk.write_atomic(IDENTITY_FILE, b"earlier")
    async with _waiting(disk) as address:
        assert await NodeRequests(TOKEN, None).ask(address) == Joining()


@pytest.mark.parametrize(
    ("identity", "is_restored", "has_token", "error"),
    [
        ("second", False, True, None),
        ("stranger", False, True, NotFound),
        ("second", False, False, Forbidden),
        ("second", True, True, Unavailable),
    ],
)
async def test_node_without_a_leader_gives_a_new_formation_to_a_founder_with_the_token(
    identity: str, is_restored: bool, has_token: bool, error: type[Exception] | None
) -> None:
    formation, disk = _formation("first", "second", "third"), SimDisk()
    fill_directory(disk, formation, 1)
    node = Node(NodeEnvironment(disk))
    node.formation = replace(formation, restored_from="old" * is_restored)
    await node.run()
    token = TOKEN if has_token else new_join_token("prod")
    request = JoinRequest(token.text, identity, formation.nodes[1].address, SUPPORTED_LEVELS, is_empty=True)
    try:
        if error is None:
            assert (await send_join(request, token, node.address, None)).formation == formation
        else:
            with pytest.raises(error):
                await send_join(request, token, node.address, None)
    finally:
        await node.close()


def _send_snapshots(directory: EmptyDirectory, formation: Formation, chunks: list[bytes]) -> None:
    for group in formation.members_of(1):
        for piece in snapshot_pieces(formation.cluster, group, chunks):
            directory.add_piece(piece, "sender")


@pytest.mark.parametrize("is_restored", [False, True])
def test_crash_at_any_write_leaves_a_founder_or_an_unused_directory(is_restored: bool) -> None:
    formation = replace(_formation("only"), restored_from="old" * is_restored)
    for changes in itertools.count():
        disk, left = SimDisk(), iter(range(changes))

        def change(part: Callable[[], None], left=left) -> None:
            if next(left, None) is None:
                part()
                raise PowerLoss

        disk.on_change = change
        with suppress(PowerLoss):
            directory = EmptyDirectory(disk)
            if is_restored:
                _send_snapshots(directory, formation, [b"chunk"])
            directory.fill(formation, 1)
            break
        disk.repair()
        disk.crash(random.Random(changes))
        assert load_directory(disk)[0] == formation if disk.exists(FORMATION_FILE) else EmptyDirectory(disk).is_unused
    assert changes > 5


def test_directory_of_a_node_that_has_run_is_never_emptied() -> None:
    disk = SimDisk()
    for name in ("founding", IDENTITY_FILE, "begun", "snapshot-1-0000000000000002.snap"):
        disk.write_atomic(name, b"")
    assert not EmptyDirectory(disk).is_unused
    assert len(disk.names()) == 4


@pytest.mark.parametrize("sizes", [[], [0, 1, 0], [8], [8, 8], [3, 5, 1], [30, 0, 7]])
def test_snapshot_arrives_with_the_same_chunks(sizes: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "PIECE_BYTES", 8)
    disk, chunks = SimDisk(), [random.randbytes(size) for size in sizes]
    _send_snapshots(EmptyDirectory(disk), _formation("only"), chunks)
    assert list(SnapshotStore(disk, 1).latest().chunks()) == chunks


def test_restored_formation_needs_whole_snapshots_of_its_own_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "PIECE_BYTES", 8)
    ours, theirs = (replace(_formation("only"), restored_from="old") for _ in range(2))
    directory = EmptyDirectory(disk := SimDisk())
    first, second, third = snapshot_pieces(ours.cluster, 0, [bytes(20)])
    directory.add_piece(first, "ours")
    with pytest.raises(BadMessage, match="checksum"):
        directory.add_piece(third, "ours")
    _send_snapshots(directory, theirs, [b"theirs"])
    with pytest.raises(Conflict, match="another 'holdfast init'"):
        directory.add_piece(second, "ours")
    with pytest.raises(Unavailable, match="no snapshot"):
        directory.fill(ours, 1)
    directory.fill(_formation("only"), 1)
    assert disk.names() == [FORMATION_FILE, IDENTITY_FILE]
