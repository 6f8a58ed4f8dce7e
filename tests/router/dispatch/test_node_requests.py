"""Tests the requests that a router sends to a node itself, such as those for its status or history."""

import asyncio
import weakref
from collections import UserList
from unittest.mock import Mock

import pytest

from holdfast_common.servers.formation import read_formation
from holdfast_common.servers.process import collector_paused
from holdfast_router.dispatch.nodes import NodeConnections
from holdfast_router.peers import Peers
from tests.support.polling import until

CALLBACKS = ("up", "down", "meta", "beat", "roles", "answers", "times", "refused", "events", "watched")


@pytest.fixture
async def connections(node):
    formation = read_formation(node.root / "formation.json")
    connections = NodeConnections(formation, Peers("router"), tls=None, **{f"on_{each}": Mock() for each in CALLBACKS})
    try:
        connections.set_addresses({record.node: record.address for record in formation.nodes})
        await until(lambda: connections.live, 20)
        yield connections
    finally:
        await connections.close()


async def test_request_ends_with_its_connection_instead_of_waiting_for_its_timeout(connections):
    (node,) = connections.live
    status = asyncio.create_task(connections.status(node, 3600))
    asyncio.get_running_loop().call_soon(connections.live[node].abort)
    assert await asyncio.wait_for(status, 20) is None
    await until(lambda: connections.live, 20)
    assert await connections.status(node, 20) is not None


async def test_request_that_ends_with_its_connection_is_freed_without_the_garbage_collector(connections):
    """A router freezes its long-lived objects, and rarely collects their cycles."""
    (node,) = connections.live
    tenants = UserList()  # The request's frames refer to this argument, and a list allows no weak reference.
    reference = weakref.ref(tenants)
    with collector_paused():
        asyncio.get_running_loop().call_soon(connections.live[node].abort)
        assert await connections.status(node, 20, tenants) is None
        del tenants
        await until(lambda: reference() is None, 5)
