"""Nodes of an earlier cluster that still run, with the same name and token as those of the next one."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from holdfast_common.protocol.errors import Unavailable
from holdfast_common.protocol.security.join_tokens import new_join_token
from holdfast_common.protocol.text.addresses import split_address
from holdfast_common.servers.credentials import fetch_formation
from holdfast_shard.backup.file import Backup, BackupWriter, Part
from holdfast_shard.formation import CATCHING_UP_MARKER_FILE, Formation, fill_directory, load_directory
from holdfast_shard.founding import procedure
from holdfast_shard.founding.drafts import NewClusterDraft, RestoreDraft
from holdfast_shard.founding.errors import TimedOut
from holdfast_shard.founding.procedure import Founding
from holdfast_shard.founding.record import RecordFile
from holdfast_shard.founding.requests import NodeRequests
from holdfast_shard.machine import META_GROUP, LockMachine
from holdfast_shard.node.cluster import waiting
from holdfast_shard.node.cluster.founding_messages import Empty
from holdfast_shard.node.cluster.joining import JoinSettings
from holdfast_shard.node.cluster.waiting import WaitingNode
from holdfast_shard.node.environment import NodeEnvironment
from holdfast_shard.node.process import Node
from tests.simulation.disk import SimDisk
from tests.support.polling import until
from tests.support.ports import free_addresses

TOKEN = new_join_token("prod")


def _formation(addresses: list[str]) -> Formation:
    founders = [Empty(address.encode().hex(), address) for address in addresses]
    return NewClusterDraft(1, 1).record(addresses, founders, TOKEN).formation


@asynccontextmanager
async def _running(formation: Formation, number: int, *, fresh: bool = False) -> AsyncIterator[Node]:
    disk = SimDisk()
    fill_directory(disk, formation, number)
    if fresh:
        disk.write_atomic(CATCHING_UP_MARKER_FILE, b"")
    node = Node(NodeEnvironment(disk))
    await node.run()
    try:
        yield node
    finally:
        await node.close()


@pytest.mark.parametrize("has_record", [False, True])
@pytest.mark.usefixtures("steady_clock")
async def test_restore_waits_while_a_node_outside_its_list_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_record: bool
) -> None:
    monkeypatch.setattr(procedure, "LISTEN_S", 0)
    lost, *others = free_addresses(3)
    old, store = _formation([lost, *others]), RecordFile(tmp_path / "restored.json")
    with BackupWriter(tmp_path / "backup", old.cluster) as writer:
        writer.add(Part(1, old.written_ms), LockMachine(old.genesis(1)).export())
        writer.add(Part(META_GROUP, old.written_ms), old.meta_machine().export())
        writer.finish()

    async def restore() -> str:
        with Backup(tmp_path / "backup") as backup, pytest.raises(TimedOut) as raised:
            draft = RestoreDraft(backup, 1, closed_ms=0, rerun_windows=False, confirm=lambda _: None)
            await Founding([lost], TOKEN, None, store, draft, timeout_s=0.01, report=lambda _: None).run()
        return str(raised.value)

    async def await_report(*, of_survivor: bool) -> None:
        while bool((await NodeRequests(TOKEN, None).ask(lost)).survivor) != of_survivor:
            await asyncio.sleep(0.01)

    disk = SimDisk()
    with closing(WaitingNode(disk, JoinSettings([lost], lambda: TOKEN, lost), None)) as empty:
        await empty.listen(*split_address(lost))
        if has_record:
            with monkeypatch.context() as broken:
                broken.setattr(NodeRequests, "send", AsyncMock(side_effect=ConnectionResetError))
                await restore()
        async with asyncio.timeout(30), _running(old, 3):
            await await_report(of_survivor=True)
            assert "its node 3 at 127.0.0.1 is still running" in await restore()
            assert (store.read() is not None, disk.names()) == (has_record, [])
            monkeypatch.setattr(waiting, "SURVIVOR_S", 0)
            await await_report(of_survivor=False)
        await restore()  # Nothing starts the founder, so its cluster never serves.
    assert load_directory(disk)[0].restored_from == old.cluster


async def test_router_takes_the_cluster_that_has_a_leader() -> None:
    first, second, third, *silent = free_addresses(5)
    old, stalled, new = _formation([first, *silent]), _formation([second, *silent]), _formation([third])
    async with _running(old, 1), _running(stalled, 1), _running(new, 1) as node:
        await until(lambda: META_GROUP in node.eligibility.groups_with_leader())
        for addresses in ([first, third], [third, first]):
            assert (await fetch_formation(addresses, TOKEN, None)).cluster == new.cluster
        with pytest.raises(Unavailable, match="different clusters"):
            await fetch_formation([first, second], TOKEN, None)


async def test_replacement_does_not_trust_the_token_in_its_genesis() -> None:
    addresses = free_addresses(3)
    async with _running(_formation(addresses), 1, fresh=True):
        with pytest.raises(Unavailable):
            await fetch_formation(addresses[:1], TOKEN, None)
