"""Tests when a router collects the cluster status: after each request has arrived, but at a limited rate."""

import asyncio

import pytest

from holdfast.cluster import LocalCluster, Shape
from holdfast_router.peers import Peers
from holdfast_router.status import STATUS_INTERVAL_S, ClusterStatus
from tests.support.polling import until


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


@pytest.fixture
def node():
    return OneNode()


@pytest.fixture
async def status(node):
    status = ClusterStatus(node, Peers("router"), lambda: {"address": "router:1"}, lambda: 1)
    yield status
    status.close()


async def query_seen_by(status):
    return (await status.full_status())["nodes"][0]["query"]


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


def test_status_right_after_a_kill_shows_the_node_as_down():
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        assert cluster.status().nodes[0].up
        cluster.kill(1)
        assert not cluster.status().nodes[0].up
