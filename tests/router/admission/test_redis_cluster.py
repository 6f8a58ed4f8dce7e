"""Tests that routers share their rates through a real Redis Cluster while its slots move and its members fail."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from redis import Redis

from holdfast_router.admission import redis_buckets, redis_script
from holdfast_router.admission.decision import LATER
from holdfast_router.admission.limiter import LocalLimiter
from holdfast_router.admission.redis_buckets import RedisBuckets
from tests.router.admission.quotas import quotas
from tests.support.polling import wait_until
from tests.support.ports import free_ports
from tests.support.redis_server import RedisServer, needs_redis

pytestmark = [needs_redis, pytest.mark.long]
LIMIT = quotas(1, 1000)
PREFIX = "holdfast:{cluster}:rate:"
PASSWORD = "s3cret"


class Member(RedisServer):
    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        (self.bus_port,) = free_ports(1)
        options = f"--cluster-enabled yes --cluster-port {self.bus_port} --masterauth {PASSWORD}"
        super().__init__(directory, PASSWORD, (*options.split(), "--repl-diskless-sync-delay", "0"))
        self.host, self.port = self.address.split(":")
        self.client = Redis.from_url(self.url, decode_responses=True)
        self.id = self.cluster("MYID")

    def cluster(self, *words: object):
        return self.client.execute_command("CLUSTER", *words)

    def tenants(self) -> set[int]:
        return {int(key.removeprefix(PREFIX)) for key in self.client.keys(f"{PREFIX}[0-9]*")}


@pytest.fixture
def members(tmp_path: Path) -> Iterator[tuple[Member, Member]]:
    """Yield two members, of which the first has all slots."""
    owner, other = Member(tmp_path / "owner"), Member(tmp_path / "other")
    try:
        owner.cluster("ADDSLOTSRANGE", 0, 16383)
        other.cluster("MEET", owner.host, owner.port, owner.bus_port)
        wait_until(lambda: all("cluster_state:ok" in each.cluster("INFO") for each in (owner, other)), "a cluster", 30)
        yield owner, other
    finally:
        for each in (owner, other):
            each.client.close()
            each.kill()


@pytest.fixture
async def routers(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[RedisBuckets]]:
    monkeypatch.setattr(redis_buckets, "PROBE_EVERY_S", 0.1)
    monkeypatch.setattr(redis_buckets, "CONNECT_S_MAX", 10.0)
    monkeypatch.setattr(redis_buckets, "RESPONSE_S_MAX", 10.0)
    monkeypatch.setattr(redis_script, "MEMBERS_EVERY_S", 0.0)
    started: list[RedisBuckets] = []
    yield started
    for router in started:
        await router.close()


async def router_at(member: Member, routers: list[RedisBuckets]) -> RedisBuckets:
    router = RedisBuckets(member.url, "cluster", LocalLimiter(time.monotonic), time.monotonic)
    routers.append(router)
    router.start()
    async with asyncio.timeout(30):
        while not router.shared:
            await asyncio.sleep(0.01)
    return router


async def admits(router: RedisBuckets, tenant: int, operations: int = 1) -> bool:
    decision = router.ask(tenant, LIMIT, operations)
    if decision is LATER:
        waiter = asyncio.get_running_loop().create_future()
        router.wait(tenant, operations, waiter.set_result)
        decision = await waiter
    return decision is None


async def test_routers_at_different_members_share_one_bucket(members: tuple[Member, Member], routers: list) -> None:
    one, two = [await router_at(member, routers) for member in members]
    assert await admits(one, 1, 2 * LIMIT.burst)
    async with asyncio.timeout(30):
        while await admits(two, 1):
            await asyncio.sleep(0.05)
    assert [member.tenants() for member in members] == [{1}, set()]


async def test_rates_stay_shared_while_the_slot_moves(members: tuple[Member, Member], routers: list) -> None:
    owner, other = members
    router = await router_at(owner, routers)
    assert await admits(router, 1)
    slot = owner.cluster("KEYSLOT", PREFIX)
    other.cluster("SETSLOT", slot, "IMPORTING", owner.id)
    owner.cluster("SETSLOT", slot, "MIGRATING", other.id)
    # New keys are created on the importing member, so this call has keys on both.
    assert await asyncio.gather(*(admits(router, tenant, 100) for tenant in (1, 2, 3))) == [True] * 3
    assert [member.tenants() for member in members] == [{1}, {2, 3}]
    owner.client.migrate(other.host, int(other.port), owner.client.keys(), 0, 10_000, auth=PASSWORD)
    for member in (other, owner):
        member.cluster("SETSLOT", slot, "NODE", other.id)
    assert await admits(router, 4)
    assert other.tenants() == {1, 2, 3, 4}
    assert (router.shared, router.fallbacks) == (True, 0)


async def test_router_finds_the_promoted_replica_when_the_given_member_fails(
    members: tuple[Member, Member], routers: list
) -> None:
    owner, replica = members
    router = await router_at(owner, routers)
    replica.cluster("REPLICATE", owner.id)
    wait_until(lambda: replica.client.info("replication").get("master_link_status") == "up", "a replica", 30)
    assert await admits(router, 1)
    owner.kill()
    replica.cluster("FAILOVER", "TAKEOVER")
    async with asyncio.timeout(30):
        while 2 not in replica.tenants():
            await admits(router, 2)
            await asyncio.sleep(0.05)
    assert router.shared
