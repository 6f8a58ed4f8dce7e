"""Waiters for one lock are granted in arrival order, and each release wakes one of them."""

from __future__ import annotations

import asyncio

import holdfast
from holdfast.cluster import LocalCluster
from tests.support.seeds import unique_text

WAITERS = 100


async def test_waiters_are_granted_in_order_one_per_release(service: LocalCluster) -> None:
    name = f"queue/{unique_text()}"
    async with (
        holdfast.connect(service.url, service.api_key) as one,
        holdfast.connect(service.url, service.api_key) as two,
    ):
        locks = [(one, two)[number % 2].lock(name) for number in range(WAITERS)]
        last = await one.lock(name).acquire()
        waiting = []
        for number, lock in enumerate(locks, start=1):
            waiting.append(asyncio.create_task(lock.acquire()))
            # What comes through two connections is in order only once it has arrived.
            while (await one.get(name)).waiters < number:
                await asyncio.sleep(0)
        for number, lock in enumerate(locks):
            token = last.token
            await last.release()
            await waiting[number]
            # A round trip later nobody else has been woken.
            assert (await two.get(name)).waiters == WAITERS - number - 1
            assert [task.done() for task in waiting] == [True] * (number + 1) + [False] * (WAITERS - number - 1)
            assert lock.token > token
            last = lock
        await last.release()
        assert not (await one.get(name)).held
