"""Tests what a router reports about nodes and clients that are too old for it."""

import asyncio
import logging
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from holdfast.cluster import fetch_status
from holdfast_common.protocol.admin.requests import ShowStatus
from holdfast_common.protocol.errors import Unavailable, VersionMismatch
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.levels import SERVING_LEVEL
from holdfast_common.protocol.limits import PROTOCOL_VERSION
from holdfast_common.protocol.messages import Hello, Msg, NodeRecord, Role, Welcome
from holdfast_common.protocol.status import ClusterStatus, GroupStatus, NodeStatus, RouterStatus
from holdfast_common.protocol.stream import pack
from holdfast_common.protocol.version import AGENT, SDK, join_software
from holdfast_common.servers.brief_connection import BriefConnection
from holdfast_common.servers.formation import read_formation
from holdfast_common.servers.health import find_problems
from holdfast_router.dispatch import group
from holdfast_router.process import Router
from tests.support.polling import until

STEP = "start the nodes with this release and --raise-level"


def logged_steps(caplog):
    return [each for each in caplog.records if each.name == "holdfast.router" and STEP in getattr(each, "why", "")]


@asynccontextmanager
async def listening(router):
    try:
        await router.listen("127.0.0.1", 0, None)
        yield router
    finally:
        await router.close()


async def test_old_node_is_refused_logged_once_and_named_to_the_operator(node, caplog):
    formation, attempts = read_formation(node.root / "formation.json"), []

    async def welcome(reader, writer):
        await reader.read(1)
        attempts.append(writer)
        body = Welcome(PROTOCOL_VERSION, formation.cluster, node=1, levels=(1, SERVING_LEVEL - 1))
        writer.write(pack(Msg.WELCOME, 0, 0, encode(body)))
        try:
            await reader.read()
        finally:
            writer.close()

    async with await asyncio.start_server(welcome, "127.0.0.1", 0) as server:
        old = NodeRecord(1, f"127.0.0.1:{server.sockets[0].getsockname()[1]}", "old")
        async with listening(Router(replace(formation, nodes=(old,)))) as router:
            await until(lambda: len(attempts) >= 3, 20)
            assert [each.node for each in logged_steps(caplog)] == [1]
            with pytest.raises(Unavailable, match=STEP):
                await asyncio.to_thread(fetch_status, f"holdfast://{router.address}", node.operator_key)


async def test_leader_below_the_serving_level_gets_no_requests_and_is_logged_once(node, caplog, monkeypatch):
    monkeypatch.setattr(group, "SERVING_LEVEL", 1000)
    caplog.set_level(logging.WARNING)
    async with listening(Router(read_formation(node.root / "formation.json"))) as router:
        await until(lambda: router.directory.is_fresh and logged_steps(caplog), 20)
        operator = node.caller(router, node.operator_key)
        assert [each.up for each in (await router.operations.administer(operator, ShowStatus())).nodes] == [True]
        assert not router.ready
        assert len(logged_steps(caplog)) == 1


@pytest.mark.parametrize(
    ("level", "routers_leader", "is_problem"),
    [(SERVING_LEVEL - 1, 0, True), (SERVING_LEVEL - 1, 1, False), (SERVING_LEVEL, 0, False)],
)
def test_status_names_the_step_if_the_router_ignores_a_leader_for_its_level(level, routers_leader, is_problem):
    leader = NodeStatus(1, True, groups=[GroupStatus(1, "leader", 1, 1, True, level=level)])
    problems = find_problems(ClusterStatus(RouterStatus("", leaders={"1": routers_leader}), [leader], whole=True))
    assert [STEP in each.text for each in problems] == [True] * is_problem


def test_status_names_the_step_for_a_node_that_is_too_old():
    (problem,) = find_problems(ClusterStatus(RouterStatus(""), [NodeStatus(2, False, too_old=True)], whole=True))
    assert problem.text.startswith("node 2 runs a release that")
    assert STEP in problem.text


async def log_in(router, key, software):
    link = BriefConnection()
    await link.open(router.address, None)
    try:
        link.connection.send(Msg.HELLO, 0, 0, encode(Hello(PROTOCOL_VERSION, Role.CLIENT, key, agent=software)))
        async with asyncio.timeout(20):
            await link.receive(Msg.WELCOME)
    finally:
        link.close()


@pytest.mark.parametrize("name", [SDK, AGENT])
async def test_sdk_or_agent_without_a_version_is_told_to_upgrade(node, name):
    async with listening(await node.router()) as router:
        with pytest.raises(VersionMismatch, match=r"too old .* install the same release"):
            await log_in(router, node.key, name)
        await log_in(router, node.key, join_software(name, "0.12.0"))
        await log_in(router, node.key, "third-party")
