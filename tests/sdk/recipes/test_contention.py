"""The guarantees of the recipes while many clients compete on a real cluster."""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncIterator
from random import Random

import pytest

import holdfast
from holdfast import Client
from holdfast.cluster import LocalCluster
from tests.support.polling import until

pytestmark = [
    pytest.mark.usefixtures("holdfast_tenant"),
    pytest.mark.long,
    pytest.mark.guarantee,
    pytest.mark.suite("slow"),
]

CLIENTS = 6
ORDERS = 60
TTL_S = 60
YEAR_S = 365 * 86_400


@pytest.fixture
async def clients(holdfast_tenant: object) -> AsyncIterator[list[Client]]:
    async with contextlib.AsyncExitStack() as stack:
        yield [await stack.enter_async_context(holdfast.connect(timeout=TTL_S)) for _ in range(CLIENTS)]


@pytest.mark.parametrize("wait", [True, False])
@pytest.mark.parametrize("prefix", ["orders/", "{orders}/"])
async def test_competing_workers_handle_each_offer_once_and_leave_none(
    clients: list[Client], prefix: str, wait: bool
) -> None:
    orders, handled = [f"{prefix}{number}" for number in range(ORDERS)], []

    async def work(client: Client) -> None:
        while True:
            async with client.claim_any(prefix=prefix, ttl=TTL_S) as claim:
                handled.append(claim.name)
                await claim.done(wait=wait)

    async def is_finished() -> bool:
        return not [info async for info in clients[0].list(prefix)] and len(handled) >= ORDERS

    await clients[0].offer(*orders)
    async with asyncio.TaskGroup() as group:
        workers = [group.create_task(work(client)) for client in clients * 2]
        await until(is_finished, 30)
        for worker in workers:
            worker.cancel()
    assert sorted(handled) == sorted(orders)
    assert await clients[0].withdraw(*orders) == 0


async def test_workers_that_try_the_same_names_handle_each_order_once(clients: list[Client]) -> None:
    unfinished, handled = {f"orders/{number}" for number in range(ORDERS)}, []

    async def work(client: Client) -> None:
        while unfinished:
            if claim := await client.try_any(sorted(unfinished)[:4], ttl=TTL_S):
                async with claim:
                    if claim.name in unfinished:
                        handled.append(claim.name)
                        await client.get(claim.name)  # A second holder would meanwhile find the order unfinished.
                        unfinished.discard(claim.name)

    await asyncio.gather(*map(work, clients))
    assert len(handled) == len(set(handled)) == ORDERS


async def test_overlapping_lock_sets_are_exclusive_have_rising_tokens_and_starve_no_client(
    clients: list[Client],
) -> None:
    held: set[str] = set()
    tokens: dict[str, list[int]] = defaultdict(list)
    grants = [0] * CLIENTS

    async def work(number: int, client: Client) -> None:
        rng = Random(number)
        while sum(grants) < 50 * CLIENTS:
            names = rng.sample("abcdefg", 5)
            async with client.lock_all(names, ttl=TTL_S) as locks:
                assert held.isdisjoint(names)
                held.update(names)
                for name in names:
                    tokens[name].append(locks.tokens[name])
                grants[number] += 1
                await asyncio.sleep(0.001)
                held.difference_update(names)

    await asyncio.gather(*(work(number, client) for number, client in enumerate(clients)))
    assert all(seen == sorted(set(seen)) for seen in tokens.values()), tokens
    assert min(grants) >= sum(grants) / CLIENTS / 4, grants


async def test_tree_lock_on_a_file_excludes_its_folder_but_not_another_file(clients: list[Client]) -> None:
    one, other, *_ = clients
    async with one.lock("{site}/docs/a", tree=True, ttl=TTL_S):
        assert await other.try_lock("{site}/docs", tree=True) is None
        async with other.lock("{site}/docs/b", tree=True, ttl=TTL_S, wait=0):
            pass
    async with one.lock("{site}/docs", tree=True, ttl=TTL_S):
        assert await other.try_lock("{site}/docs/a", tree=True) is None


@pytest.mark.parametrize("retry", [False, True])
async def test_each_job_runs_once_although_the_router_is_killed_while_hosts_race_for_it(
    holdfast_cluster: LocalCluster, clients: list[Client], retry: bool
) -> None:
    jobs, runs = [f"job/{number}" for number in range(ORDERS)], []
    restarting = asyncio.Lock()

    async def host(client: Client) -> None:
        for job in jobs:
            with contextlib.suppress(holdfast.NotDue):
                async with client.once(job, every=YEAR_S, timezone="UTC", retry=retry, ttl=TTL_S) as run:
                    runs.append((job, run.window))
                    if len(runs) % (ORDERS // 3) == ORDERS // 6:
                        async with restarting:
                            await asyncio.to_thread(holdfast_cluster.restart_router)

    await asyncio.gather(*map(host, clients))
    assert len(runs) == len(set(runs))
    assert {job for job, _ in runs} == set(jobs)
