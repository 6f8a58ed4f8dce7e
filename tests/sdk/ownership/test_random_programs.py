"""Seeded programs of tasks and pool threads that share lock objects and hand grants over.

No two callers may be inside one lock, and every program must end.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest

import holdfast
import holdfast.sync
from holdfast.testing import Simulation

REQUESTS = 12
LIMIT_S = 30
SEEDS = [range(8), pytest.param(range(8, 60), marks=pytest.mark.long)]
KINDS = {
    "lock": lambda client, name: client.lock(name),
    "reentrant": lambda client, name: client.lock(name, reentrant=True),
    "semaphore": lambda client, name: client.semaphore(name, 1),
    "set": lambda client, name: client.lock_all([name, f"{name}/2"]),
}


class Program:
    """The lock objects for one name, and the record of the callers that rely on it."""

    def __init__(self, client, kind, seed):
        self.rng, self.seed, self.is_reentrant = Random(seed), seed, kind == "reentrant"
        self.locks = [KINDS[kind](client, f"{kind}/{seed}") for _ in range(1 + seed % 2)]
        self.inside, self.overlaps, self.entries, self.background = [], [], 0, []

    def enter(self, style):
        self.inside.append(style)
        self.entries += 1
        if len(self.inside) > 1:
            self.overlaps.append(list(self.inside))

    def leave(self):
        self.inside.pop()

    def plan(self, styles):
        return [(self.rng.choice(styles), self.rng.choice(self.locks)) for _ in range(REQUESTS)]

    def check(self, errors):
        assert not self.overlaps, f"two callers were inside with seed {self.seed}"
        assert (list(filter(None, errors)), self.entries) == ([], REQUESTS), f"seed {self.seed}"


class Tasks(Program):
    STYLES = ("block", "block", "acquire", "background release", "background block", "hand over")

    async def pause(self):
        for _ in range(self.rng.randrange(25)):
            await asyncio.sleep(0)

    async def work(self):
        async with self.rng.choice(self.locks) if self.is_reentrant else contextlib.nullcontext():
            await self.pause()
        await self.pause()
        self.leave()

    async def release_later(self, lock):
        await self.pause()
        self.leave()
        await self.through_helper(lock.release())

    async def continue_later(self, lock):
        await self.pause()
        async with lock:
            await self.work()

    def through_helper(self, call):
        helpers = (lambda call: call, asyncio.gather, asyncio.shield, lambda call: asyncio.wait_for(call, LIMIT_S))
        return self.rng.choice(helpers)(call)

    async def request(self, style, lock):
        if style == "block":
            async with lock:
                self.enter(style)
                await self.work()
            return
        await self.through_helper(lock.acquire())
        self.enter(style)
        if style == "acquire":
            await self.continue_later(lock)
            if self.is_reentrant:
                await lock.release()
        elif style == "background release":
            self.background.append(asyncio.create_task(self.release_later(lock)))
        else:
            is_explicit = style == "hand over" or self.is_reentrant
            self.background.append(asyncio.create_task(self.continue_later(lock.hand_over() if is_explicit else lock)))

    async def run(self):
        requests = []
        for style, lock in self.plan(self.STYLES):
            requests.append(asyncio.create_task(self.request(style, lock)))
            for _ in range(self.seed % 4):
                await self.pause()
        await asyncio.wait(requests, timeout=LIMIT_S)
        ended, stuck = await asyncio.wait(requests + self.background, timeout=LIMIT_S)
        self.check([*stuck, *(task.exception() for task in ended)])


class Threads(Program):
    STYLES = ("block", "acquire", "background release", "dependency", "hand over")

    def work(self):
        with self.locks[-1] if self.is_reentrant else contextlib.nullcontext():
            time.sleep(0.0005)
        self.leave()

    def finish_later(self, finish):
        time.sleep(0.002)
        self.leave()
        finish()

    def continue_later(self, lock):
        with lock:
            self.work()

    def dependency(self, lock):
        with lock:
            yield

    def request(self, style, lock, workers):
        if style == "block":
            with lock:
                self.enter(style)
                self.work()
        elif style == "dependency":
            next(generator := self.dependency(lock))
            self.enter(style)
            self.background.append(workers.submit(self.finish_later, lambda: next(generator, None)))
        else:
            lock.acquire()
            self.enter(style)
            if style == "acquire":
                self.continue_later(lock)
                if self.is_reentrant:
                    lock.release()
            elif style == "hand over":
                self.background.append(workers.submit(self.continue_later, lock.hand_over()))
            else:
                self.background.append(workers.submit(self.finish_later, lock.release))

    def run(self):
        pool, workers = ThreadPoolExecutor(1 + self.seed % 3), ThreadPoolExecutor(2)
        try:
            requests = [pool.submit(self.request, *each, workers) for each in self.plan(self.STYLES)]
            self.check([job.exception(LIMIT_S) for jobs in (requests, self.background) for job in jobs])
        finally:
            for each in (pool, workers):
                each.shutdown(wait=False, cancel_futures=True)


@pytest.mark.parametrize("seeds", SEEDS)
@pytest.mark.parametrize("kind", KINDS)
async def test_tasks_are_never_inside_together(kind, seeds):
    with Simulation():
        client = await holdfast.connect()
        for seed in seeds:
            await Tasks(client, kind, seed).run()
        assert [info.name async for info in client.list() if info.held] == []


@pytest.mark.usefixtures("holdfast_sync_sim")
@pytest.mark.parametrize("seeds", SEEDS)
@pytest.mark.parametrize("kind", KINDS)
def test_pool_threads_are_never_inside_together(kind, seeds):
    client = holdfast.sync.connect()
    for seed in seeds:
        Threads(client, kind, seed).run()
    assert [info.name for info in client.list() if info.held] == []
