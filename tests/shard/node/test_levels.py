"""Tests for raising the level of a node's groups: at its start, and with ``holdfast upgrade``."""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from pathlib import Path

import msgspec
import pytest

from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.levels import NEWEST, OLDEST, SERVING_LEVEL
from holdfast_common.protocol.limits import PROTOCOL_VERSION
from holdfast_common.protocol.messages import Msg, Welcome, decode_optional_refusal, decode_roles
from holdfast_common.protocol.stream import Connection
from holdfast_common.protocol.text.addresses import split_address
from holdfast_shard.formation import (
    FORMATION_FILE,
    VERSION_OF_LEVEL_1,
    Formation,
    new_formation,
    read_formation,
    write_directory,
)
from holdfast_shard.raft.disk import TEMPORARY_SUFFIX
from tests.shard.node.processes import Caller, NodeProcess, run
from tests.support.polling import until
from tests.support.ports import free_addresses

pytestmark = pytest.mark.suite("test-integration")

NEXT_RELEASE = """
import sys
from holdfast_common.protocol import levels
levels.SERVING_LEVEL = levels.NEWEST - 1
from holdfast_shard.__main__ import main
sys.exit(main())
"""
"""The program of a node that serves at the two newest levels, as a release that adds a level does."""


def write_old_cluster(root: Path, nodes: int, level: int) -> Formation:
    formation, *_ = new_formation(free_addresses(nodes), 1, nodes, int(time.time() * 1000))
    version = VERSION_OF_LEVEL_1 if level == OLDEST else formation.version
    formation = msgspec.structs.replace(formation, version=version, first_level=level, requires=level)
    for record in formation.nodes:
        write_directory(formation, record.node, root / f"node-{record.node}")
    return formation


def files_in(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


async def await_serving_level(node: NodeProcess, formation: Formation) -> None:
    caller = Caller()
    await caller.dial(node.address)
    await caller.hello({"secret": formation.secret, "cluster": formation.cluster})
    levels = dict.fromkeys((each.group for each in formation.groups), OLDEST)
    while min(levels.values()) < SERVING_LEVEL:
        kind, _, _, body = await caller.next()
        if kind == Msg.ROLES:
            levels |= {role.group: role.level for role in decode_roles(body)}


@pytest.mark.parametrize("level", [OLDEST, SERVING_LEVEL - 1])
def test_node_at_an_old_level_exits_unchanged_without_consent(tmp_path: Path, level: int) -> None:
    write_old_cluster(tmp_path, 1, level)
    before = files_in(tmp_path / "node-1")
    done = run("node", "--data", str(tmp_path / "node-1"))
    assert (done.returncode, files_in(tmp_path / "node-1")) == (3, before)
    for words in (f"is at level {level}", "copy every data directory", "--raise-level", "upgrading.md"):
        assert words in done.stderr


def test_service_with_several_processes_at_an_old_level_exits_unchanged_without_consent(tmp_path: Path) -> None:
    write_old_cluster(tmp_path, 3, SERVING_LEVEL - 1)
    data = tmp_path / "node-1"
    (tmp_path / "node-2").rename(data / "process-2")
    before = files_in(data)
    done = run("node", "--data", str(data), "--processes", "2")
    created = {path: content for path, content in files_in(data).items() if before.get(path) != content}
    assert (done.returncode, set(created.values())) == (3, {b""}), "only lock files are new"
    assert f"process-2 is at level {SERVING_LEVEL - 1}" in done.stderr


async def test_node_follows_without_consent_only_once_a_majority_has_raised_the_level(tmp_path: Path) -> None:
    formation = write_old_cluster(tmp_path, 3, OLDEST)
    async with contextlib.AsyncExitStack() as stack:

        def start(number: int, *options: str) -> NodeProcess:
            node = NodeProcess(tmp_path / f"node-{number}", *options)
            stack.callback(node.stop)
            return node

        stack.push_async_callback(Caller.close_all)
        first = start(1, "--raise-level")
        assert run("node", "--data", str(tmp_path / "node-3")).returncode == 3
        start(2, "--raise-level")
        await await_serving_level(first, formation)
        await await_serving_level(start(3), formation)
    assert read_formation(tmp_path / "node-3" / FORMATION_FILE).requires == SERVING_LEVEL
    lines = map(json.loads, (tmp_path / "node-3.log").read_text().splitlines())
    assert [line["level"] for line in lines if line.get("cluster_level") == SERVING_LEVEL] == ["info", "info"]
    assert NodeProcess(tmp_path / "node-1").stop() == 0, "the consent is needed only once"


async def test_meta_leader_sends_nothing_to_a_node_that_is_too_old(tmp_path: Path) -> None:
    formation = write_old_cluster(tmp_path, 3, SERVING_LEVEL - 1)
    old, received = formation.node(3), set()

    def greet(connection: Connection, kind: int, group: int, request: int, body: bytes | None) -> None:
        received.add(kind)
        welcome = Welcome(PROTOCOL_VERSION, formation.cluster, 0, 3, old.identity, levels=(OLDEST, SERVING_LEVEL - 1))
        connection.send(Msg.WELCOME, 0, 0, encode(welcome))

    def warnings() -> list[str]:
        lines = [line for log in tmp_path.glob("*.log") for line in log.read_text().splitlines()]
        return [line for line in lines if "quota shares" in line and "upgrade the peer" in line]

    server = await asyncio.get_running_loop().create_server(
        lambda: Connection(greet, lambda *_: None), *split_address(old.address)
    )
    with contextlib.closing(server), contextlib.ExitStack() as stack:
        for number in (1, 2):
            stack.callback(NodeProcess(tmp_path / f"node-{number}", "--raise-level").stop)
        await until(warnings)
    assert received == {Msg.HELLO}


async def test_upgrade_is_rejected_with_reason_when_disk_write_fails(tmp_path: Path) -> None:
    formation = write_old_cluster(tmp_path, 1, NEWEST - 1)
    in_the_way = tmp_path / "node-1" / f"{FORMATION_FILE}{TEMPORARY_SUFFIX}"
    node = NodeProcess(tmp_path / "node-1", command=("-c", NEXT_RELEASE))
    try:
        in_the_way.mkdir()
        caller = Caller()
        await caller.dial(node.address)
        await caller.hello({"secret": formation.secret, "cluster": formation.cluster})

        async def upgrade() -> bytes:
            caller.connection.send(Msg.REQUIRE, 0, 1, encode(NEWEST))
            while (answer := await caller.next())[0] != Msg.REQUIRE:
                pass
            return answer[3]

        refusal = decode_optional_refusal(await upgrade())
        assert refusal is not None
        assert refusal.code == Code.UNAVAILABLE
        assert "cannot write the level to its disk" in refusal.message
        in_the_way.rmdir()
        assert decode_optional_refusal(await upgrade()) is None
    finally:
        await Caller.close_all()
        assert node.stop() == 0


async def test_routers_are_notified_of_new_group_level(tmp_path: Path) -> None:
    formation, *_ = new_formation(free_addresses(1), 1, 1, 0)
    write_directory(msgspec.structs.replace(formation, first_level=NEWEST - 1), 1, tmp_path / "node")
    node = NodeProcess(tmp_path / "node", command=("-c", NEXT_RELEASE))
    try:
        caller = Caller()
        await caller.dial(node.address)
        await caller.hello({"secret": formation.secret, "cluster": formation.cluster})
        heard: list[int] = []
        while NEWEST not in heard:
            kind, _, _, body = await caller.next()
            if kind == Msg.ROLES:
                heard += [role.level for role in decode_roles(body) if role.group == 1 and role.ready]
                if heard == [NEWEST - 1]:
                    caller.connection.send(Msg.RISE, 1, 1, encode(NEWEST))
    finally:
        await Caller.close_all()
        assert node.stop() == 0
