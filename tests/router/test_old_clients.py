"""A pool whose slots split shuts out the clients that do not follow redirects, and only with the operator's consent."""

import asyncio
import os
from contextlib import AsyncExitStack

import pytest

from holdfast._transport.url import parse_url
from holdfast.cluster import fetch_status
from holdfast.errors import Conflict, InvalidArgument
from holdfast_common.protocol.admin.cluster import SetCluster, ShowCluster
from holdfast_common.protocol.admin.requests import CreateTenant
from holdfast_common.protocol.changes import CreatePool
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.levels import SERVING_LEVEL
from holdfast_common.protocol.limits import PROTOCOL_VERSION
from holdfast_common.protocol.messages import Hello, Msg, Role, decode_refusal, decode_table
from holdfast_common.protocol.relay import RouterState
from holdfast_common.protocol.version import ADMIN, SDK, join_software
from holdfast_router.dispatch.groups import Groups
from holdfast_router.operations.requests import Acquire, Release
from holdfast_router.sdk import listener
from tests.router.routers import LOCKER, Node
from tests.shard.node.processes import Caller
from tests.support.polling import until

pytestmark = pytest.mark.suite("test-integration")

OLD_SDK = join_software(SDK, "0.12.0")


class Cluster:
    """A node with one group, and two routers. The operator uses the first, and clients use the second."""

    def __init__(self, node, first, second):
        self.node, self.first, self.second = node, first, second

    def call(self, request, request_id=b""):
        return self.first.operations.administer(
            self.node.caller(self.first, self.node.operator_key, request_id), request
        )

    async def until(self, condition):
        async with asyncio.timeout(60):
            while not condition(state := await self.call(ShowCluster())):
                await asyncio.sleep(0.05)
        return state

    async def greet(self, key=LOCKER, **fields):
        client = Caller()
        await client.dial(self.second.address)
        client.connection.send(Msg.HELLO, 0, 0, encode(Hello(PROTOCOL_VERSION, Role.CLIENT, key, **fields)))
        return client

    async def connect(self, key=LOCKER, **fields):
        client = await self.greet(key, **fields)
        await receive(client, Msg.TABLE)
        return client

    @property
    def splits(self):
        return self.first.directory.pools[0].table.splits


@pytest.fixture
async def cluster(tmp_path):
    async with AsyncExitStack() as stack:
        node = Node(tmp_path / "cluster", 1)
        stack.callback(node.process.stop)
        first, second = await node.router(), await node.router()
        for router in (first, second):
            stack.push_async_callback(router.close)
            await router.listen("127.0.0.1", 0, None)
        await until(lambda: any(each.address for each in first.peers.others()), 20)
        yield Cluster(node, first, second)


async def receive(client, wanted):
    while True:
        kind, _, _, body = await client.next()
        if kind == wanted:
            return body
        assert kind not in (Msg.TABLE, Msg.REFUSED), body


async def assert_shut_out(client):
    """Assert that the client is refused, and gets no slot table before that."""
    refusal = decode_refusal(await receive(client, Msg.REFUSED))
    assert (refusal.code, "install the same release" in refusal.message) == (Code.VERSION, True)
    await asyncio.wait_for(client.closed.wait(), 10)


async def test_old_clients_of_any_router_are_named_and_then_shut_out_instead_of_getting_the_table(cluster, monkeypatch):
    old, nameless = await cluster.connect(agent=OLD_SDK), await cluster.connect(cluster.node.key)
    nameless.connection.send(Msg.PING, 0, 1, b"")
    await receive(nameless, Msg.PONG)
    with pytest.raises(Conflict, match="--refuse-old-clients") as refused:
        await cluster.call(SetCluster(groups=2))
    for key in (LOCKER, cluster.node.key):
        assert f"{cluster.first.directory.authenticate(key, '').key} of tenant default" in str(refused.value)
    assert (cluster.splits, (await cluster.call(ShowCluster())).wanted.groups) == (False, 1)

    await cluster.call(SetCluster(groups=2, refuse_old_clients=True))
    for client in (old, nameless, await cluster.greet(agent=OLD_SDK)):
        await assert_shut_out(client)

    assert await asyncio.to_thread(fetch_status, parse_url(f"holdfast://{cluster.second.address}"), LOCKER)
    monkeypatch.setattr(listener, "STATUS_ONLY_S", 0.1)
    await assert_shut_out(await cluster.greet())


async def test_other_connections_neither_prevent_a_change_nor_are_closed(cluster):
    await cluster.call(CreatePool("second", 1))
    await cluster.until(lambda state: state.settled)
    made = await cluster.call(CreateTenant("pooled", pool="second"))
    await until(lambda: cluster.second.directory.record == cluster.first.directory.record, 20)
    new = await cluster.connect(agent=OLD_SDK, follows_redirects=True)
    admin, status = await cluster.connect(agent=ADMIN), await cluster.connect()
    pooled = await cluster.connect(made.api_key, agent=OLD_SDK)

    request_id = os.urandom(16)
    await cluster.call(SetCluster(groups=2), request_id)
    for client in (new, admin):
        assert decode_table(await receive(client, Msg.TABLE)).splits
    for client in (status, pooled):
        client.connection.send(Msg.STATUS, 0, 1, b"")
        await receive(client, Msg.STATUS)
    await cluster.connect(made.api_key, agent=OLD_SDK)

    await cluster.call(SetCluster(groups=3))
    assert (await cluster.call(SetCluster(groups=2), request_id)).wanted.groups == 3, "a retry has no second effect"


async def test_router_that_does_not_respond_prevents_only_a_change_that_begins_to_split(cluster, monkeypatch):
    monkeypatch.setattr(cluster.second.peers, "_handlers", {})
    await cluster.call(SetCluster(groups=1))
    for request in (SetCluster(groups=-1), SetCluster(replicas=1, refuse_old_clients=True)):
        with pytest.raises(InvalidArgument, match="groups"):
            await cluster.call(request)
    with pytest.raises(Conflict, match=cluster.second.address.rpartition(":")[2]):
        await cluster.call(SetCluster(groups=2))
    assert not cluster.splits
    await cluster.call(SetCluster(groups=2, refuse_old_clients=True))
    await cluster.call(SetCluster(groups=3))


async def test_router_that_has_crashed_does_not_prevent_a_change(cluster, monkeypatch):
    monkeypatch.setattr(cluster.second.peers, "close", lambda: None)  # It does not announce its end.
    await cluster.second.close()
    await until(lambda: [each.state for each in cluster.first.peers.others()] == [RouterState.DOWN], 20)
    await cluster.call(SetCluster(groups=2))
    await until(lambda: cluster.splits, 20)


async def test_router_that_has_not_heard_of_the_upgrade_lets_slots_split(cluster, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(Groups, "cluster_level", SERVING_LEVEL)
        await cluster.call(SetCluster(groups=2))
    await until(lambda: cluster.splits, 20)


@pytest.mark.long
@pytest.mark.timeout(120)
async def test_drain_with_held_locks_settles_at_one_slot_and_shows_the_stragglers(cluster):
    await cluster.call(SetCluster(groups=2))
    await cluster.until(lambda state: state.settled)
    operations, caller = cluster.first.operations, cluster.node.caller(cluster.first)
    names = [name for name in map(str, range(40)) if cluster.first.directory.locate(1, name)[0] == 2]
    grants = [await operations.acquire(caller, Acquire(name=name, ttl_ms=600_000)) for name in names]
    await cluster.call(SetCluster(groups=1))
    await cluster.until(lambda state: state.settled)
    drained = (await cluster.until(lambda state: state.groups[2].stragglers >= len(names) - 1)).groups[2]
    assert (drained.slots, drained.wanted_slots) == (1, 0)
    for grant in grants:
        await operations.release(caller, Release(lock_id=grant.lock_id))
    await cluster.until(
        lambda state: [(each.slots, each.stragglers) for each in state.groups[1:]] == [(4096, 0), (0, 0)]
    )
