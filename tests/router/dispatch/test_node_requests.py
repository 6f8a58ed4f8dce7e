"""Tests the requests that a router sends to a node itself, such as those for its status or history."""

import asyncio
from unittest.mock import Mock

from holdfast_common.servers.formation import read_formation
from holdfast_router.dispatch.nodes import NodeConnections
from holdfast_router.peers import Peers
from tests.support.polling import until

CALLBACKS = ("up", "down", "meta", "beat", "roles", "answers", "times", "refused", "events", "watched")


async def test_request_ends_with_its_connection_instead_of_waiting_for_its_timeout(node):
    formation = read_formation(node.root / "formation.json")
    (record,) = formation.nodes
    connections = NodeConnections(formation, Peers("router"), tls=None, **{f"on_{each}": Mock() for each in CALLBACKS})
    try:
        connections.set_addresses({record.node: record.address})
        await until(lambda: connections.live, 20)
        status = asyncio.create_task(connections.status(record.node, 3600))
        asyncio.get_running_loop().call_soon(connections.live[record.node].abort)
        assert await asyncio.wait_for(status, 20) is None
        await until(lambda: connections.live, 20)
        assert await connections.status(record.node, 20) is not None
    finally:
        await connections.close()
