"""Tests when a router collects the cluster status: after each request has arrived, but at a limited rate."""

import asyncio
from unittest.mock import Mock

import pytest

from holdfast.cluster import LocalCluster, Shape
from holdfast_router.peers import Peers
from holdfast_router.sdk.connection import ClientConnection
from holdfast_router.status import STATUS_INTERVAL_S, ClusterStatus
from tests.support.polling import until

pytestmark = pytest.mark.suite("test-integration")


class OneNode:
    """The connection to a node that numbers the queries, and responds only while ``responds`` is set."""

    def __init__(self):
        self.addresses, self.layout = {1: "node:1"}, None
        self.queries = 0
        self.responds = asyncio.Event()
        self.responds.set()

    async def status(self, node, timeout_s):
        query = self.queries = self.queries + 1
        await self.responds.wait()
        return {"node": node, "query": query}


class FourNodes:
    """The connections to nodes 1 to 3, which have group 1, and to a node of another pool."""

    def __init__(self, leader, responsive, silent):
        self.leader, self.responsive, self.silent, self.asked = leader, responsive, silent, []

    def leaders_of(self, groups):
        return {self.leader} - {0}

    def hosts_of(self, groups):
        return [1, 2, 3]

    async def status(self, node, timeout_s, tenants):
        self.asked.append(node)
        replica = {"group": 1, "applied": node, "usage": {7: (node, 0, 0)}, "holds": {7: node}}
        return None if node in self.silent else {"groups": [replica]}


@pytest.fixture
def node():
    return OneNode()


@pytest.fixture
async def status(node):
    status = ClusterStatus(node, Peers("router"), lambda: {"address": "router:1"})
    yield status
    status.close()


async def query_seen_by(status):
    return (await status.full_status())["nodes"][0]["query"]


@pytest.mark.parametrize(
    ("leader", "responsive", "silent", "asked", "held"),
    [
        (1, {1, 2, 3, 4}, (), [1], [1]),
        (1, {1, 2, 3, 4}, (1,), [1, 2, 3], [3]),
        (1, {2, 4}, (1, 3), [2], [2]),
        (0, {1, 2, 3, 4}, (3,), [1, 2, 3], [2]),
        (0, {4}, (1, 2, 3), [], []),
    ],
    ids=["healthy", "leader is silent", "leader is known to hang", "no leader", "all are down"],
)
async def test_usage_is_read_from_the_leader_or_else_from_the_other_replicas(leader, responsive, silent, asked, held):
    nodes = FourNodes(leader, responsive, silent)
    usage = await ClusterStatus(nodes, Peers("router"), dict).usage([7], [1])
    assert (sorted(nodes.asked), [each.used[0] for each in usage.values()]) == (asked, held)


class DeadNode(OneNode):
    """The connection to a node that is down, and has the only replicas of groups 1 and 2."""

    def __init__(self):
        super().__init__()
        self.silent_since_ms, self.too_old = {}, ()

    async def status(self, node, timeout_s):
        return None

    def groups_without_majority(self, nodes):
        return [1, 2]

    def hosts_of(self, groups):
        return [1]


async def test_tenant_learns_only_of_its_own_groups_without_a_majority():
    status = ClusterStatus(DeadNode(), Peers("router"), lambda: {"address": "r:1"}, groups_seen_by=lambda _: {0, 2})
    expected = ["node 1 does not respond", "group 2 has no ready leader because it has no majority"]
    assert (await status.health(7)).troubles == expected


async def test_consecutive_requests_get_new_collections_at_a_limited_rate(status):
    clock = asyncio.get_running_loop().time
    began = clock()
    assert [await query_seen_by(status) for _ in range(3)] == [1, 2, 3]
    assert clock() - began >= 1.9 * STATUS_INTERVAL_S


async def test_concurrent_requests_share_a_collection(status):
    assert await asyncio.gather(*(query_seen_by(status) for _ in range(100))) == 100 * [1]


async def test_request_neither_joins_nor_waits_for_a_collection_that_has_started(status, node):
    node.responds.clear()
    first = asyncio.create_task(query_seen_by(status))
    await until(lambda: node.queries == 1)
    second = asyncio.create_task(query_seen_by(status))
    await until(lambda: node.queries == 2)
    node.responds.set()
    assert await asyncio.gather(first, second) == [1, 2]


async def test_connection_is_not_read_while_256_status_requests_are_in_flight(status):
    caller = ClientConnection(Mock(paused=False, closed=False))
    for request_id in range(256):
        assert not caller.paused
        status.on_request(caller, request_id)
    assert caller.paused
    await until(lambda: not caller.outstanding)
    assert not caller.paused


def test_status_right_after_a_kill_shows_the_node_as_down():
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        assert cluster.status().nodes[0].up
        cluster.kill(1)
        assert not cluster.status().nodes[0].up
