"""The probes of locks, sessions, waits and lists."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import pickle
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, closing
from functools import partial
from typing import Literal
from unittest.mock import patch

import httpx
import redis.asyncio

import holdfast

from .stage import ACQUIRES_AT_ONCE, THIS_PROCESS, TIMEOUT_S, Row, Stage, expect, hold

WAIT_S = 16
"""The length of a wait that gets two heartbeats."""
HEARTBEATS = "text/event-stream; heartbeat=2"

End = Callable[[str], Awaitable[object]]


async def tasks(stage: Stage) -> AsyncIterator[Row]:
    """Lock cycles in a task that has used many locks, and on a lock object that tasks share."""
    client, (many, _) = await stage.connect(), stage.sizes(200)

    async def cycle() -> None:
        async with client.lock("probe"):
            pass

    for at in range(0, many, ACQUIRES_AT_ONCE):
        async with client.session() as session:
            count = min(ACQUIRES_AT_ONCE, many - at)
            await asyncio.gather(*(session.lock(stage.new_name()).acquire() for _ in range(count)))
            await asyncio.sleep(0.01)
            gc.collect()  # The lock objects are dropped while they still hold their locks.
            await asyncio.sleep(0.01)
    cycles = partial(stage.cpu_ms, cycle, 50, THIS_PROCESS, servers=False)
    cost, control = await stage.medians(cycles, lambda: asyncio.create_task(cycles()))
    yield Row("old_task", f"a cycle in a task that has used {many:,} locks", "in a new task", cost, control)

    shared, (many, few) = client.lock("shared", wait=None), stage.sizes(2)

    async def take_turns(turns: int) -> None:
        for _ in range(turns):
            async with shared:
                pass

    async def share(count: int) -> None:
        await asyncio.gather(*(take_turns(many // count) for _ in range(count)))

    costs = await stage.compare(partial(share, many), partial(share, few), 1, THIS_PROCESS)
    yield Row("shared_object", f"{many} cycles of one lock object in {many} tasks", f"in {few} tasks", *costs)


async def handles(stage: Stage) -> AsyncIterator[Row]:
    """Grants that are handed over, locks that are pickled, and sets that skip held names."""
    client, (many, few) = await stage.connect(), stage.sizes(10)

    async def cycle(lock: holdfast.Lock) -> None:
        async with lock:
            pass

    async def hand_over() -> None:
        await asyncio.create_task(cycle((await client.lock("probe").acquire()).hand_over()))

    async def pickled() -> None:
        await cycle(pickle.loads(pickle.dumps(client.lock("probe"))))

    stage.stack.enter_context(patch.dict(os.environ, HOLDFAST_API_KEY=stage.cluster.api_key))  # A pickle has no key.
    for name, what, work in (("hand_over", "is handed over to a task", hand_over), ("pickle", "is pickled", pickled)):
        costs = await stage.compare(work, lambda: cycle(client.lock("probe")), 50, THIS_PROCESS)
        yield Row(name, f"a cycle of a lock that {what}", "a plain cycle", *costs)

    async def take_free(count: int) -> None:
        async with client.lock_all(names[:count], skip_held=True) as taken:
            expect(len(taken.tokens), (count + 1) // 2, "free names")

    names = [stage.new_name() for _ in range(many)]
    async with client.session() as session:
        _locks = await hold(session, names[1::2])
        costs = await stage.compare(partial(take_free, many), partial(take_free, few), 3, THIS_PROCESS)
    yield Row("skip_held", f"lock_all with skip_held on {many:,} names, half of them held", f"on {few}", *costs)


async def full_queue(stage: Stage) -> AsyncIterator[Row]:
    """Callers that find the queue of their lock full."""
    client, (many, few) = await stage.connect(await stage.new_tenant("full", waiters_per_lock=2)), stage.sizes(10)

    async def cycle() -> None:
        async with client.lock("probe", wait=TIMEOUT_S):
            pass

    async def at_once(count: int) -> None:
        await asyncio.gather(*(cycle() for _ in range(count)))

    costs = await stage.compare(partial(at_once, many), partial(at_once, few), 1, THIS_PROCESS)
    yield Row("full_queue", f"{many:,} tasks at a queue with two places", f"{few} tasks", *costs)


async def sessions(stage: Stage) -> AsyncIterator[Row]:
    """The end of a session, by its holder and by others."""
    client, other, (many, few) = await stage.connect(), await stage.connect(), stage.sizes(50)
    console = await stage.http()

    async def per_lock(count: int, end: End | None) -> float:
        async with client.session() as session:
            locks = await hold(session, (stage.new_name() for _ in range(count)))

            async def finish() -> None:
                if end:
                    await end(session.id)
                    await asyncio.wait_for(session.lost.wait(), TIMEOUT_S)
                await session.end()

            return await stage.cpu_ms(finish, 1, THIS_PROCESS) / len(locks)

    def in_new_task(count: int, end: End | None) -> Awaitable[float]:
        return asyncio.create_task(per_lock(count, end))  # The age of a task is the subject of another probe.

    def in_console(session: str) -> Awaitable[object]:
        return console.post("/console/admin", json={"type": "session.end", "session": session})

    for name, how, end in (
        ("session_end", "its holder", None),
        ("session_end_sdk", "another client", other.end_session),
        ("session_end_console", "the console", in_console),
    ):
        cost, control = await stage.medians(partial(in_new_task, many, end), partial(in_new_task, few, end))
        yield Row(name, f"each of {many:,} locks when {how} ends the session", f"each of {few}", cost, control)


async def waits(stage: Stage) -> AsyncIterator[Row]:
    """Waits over HTTP with heartbeats."""
    client, (many, few), url = await stage.connect(), stage.sizes(5), httpx.URL(stage.cluster.http_url)

    async def enqueue(stack: AsyncExitStack, name: str, count: int, accept: str = HEARTBEATS) -> None:
        before = (await client.get(name)).waiters
        body = json.dumps({"name": name, "wait_ms": 3_600_000 if accept == HEARTBEATS else 300_000})
        head = f"host: {url.host}\r\nauthorization: Bearer {stage.cluster.api_key}\r\naccept: {accept}\r\n"
        head += "content-type: application/json\r\n"
        request = f"POST /v1/hold HTTP/1.1\r\n{head}content-length: {len(body)}\r\n\r\n{body}".encode()
        for _ in range(count):
            _, writer = await asyncio.open_connection(url.host, url.port)
            stack.enter_context(closing(writer)).write(request)
        await has_waiters(name, before + count)

    async def has_waiters(name: str, count: int) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            while (await client.get(name)).waiters != count:
                await asyncio.sleep(0.02)

    async def wait(name: str, count: int, accept: str, seconds: float) -> None:
        before = (await client.get(name)).waiters
        async with AsyncExitStack() as stack:
            await enqueue(stack, name, count, accept)
            await asyncio.sleep(seconds)
        await has_waiters(name, before)

    async with client.session() as session, AsyncExitStack() as queued:
        _locks = await hold(session, ["long", "short"])
        control = await stage.cpu_ms(partial(wait, "long", many, "text/event-stream", 0))
        cost = await stage.cpu_ms(partial(wait, "long", many, HEARTBEATS, stage.seconds(WAIT_S)))
        yield Row("heartbeats", f"{many} waits of {WAIT_S} s with heartbeats", "of 0 s without", cost, control)
        await enqueue(queued, "long", many)
        await enqueue(queued, "short", few)
        long, short = (partial(wait, name, 10, HEARTBEATS, 0) for name in ("long", "short"))
        costs = await stage.compare(long, short, 2)
        yield Row("long_queue", f"ten cancelled waits behind {many}", f"behind {few}", *costs)


async def lists(stage: Stage) -> AsyncIterator[Row]:
    """Lists of a few names among many."""
    client, (many, _) = await stage.connect(await stage.new_tenant("lists")), stage.sizes(1000)
    admin, mine = await stage.stack.enter_async_context(stage.cluster.admin()), [f"mine/{n}" for n in range(10)]

    async def by_prefix() -> None:
        expect(len([each async for each in client.list("mine/")]), len(mine), "listed locks")

    async def by_name() -> None:
        for name in mine:
            await client.get(name)

    async def page(order: Literal["", "name", "age"]) -> None:
        await anext(admin.locks("lists", order=order))

    async with client.session(ttl=600) as session:
        _locks = await hold(session, [*mine, *(stage.new_name() for _ in range(many))])
        await asyncio.sleep(stage.seconds(5))  # The groups write their snapshots.
        costs = await stage.compare(by_prefix, by_name, 3)
        yield Row("prefix_list", f"a list of ten names among {many:,}", "ten calls of get", *costs)
        for order in ("name", "age"):
            costs = await stage.compare(partial(page, order), partial(page, ""), 2)
            yield Row(f"{order}_page", f"the first page of {many:,} locks by {order}", "unsorted", *costs)


async def scan(stage: Stage) -> AsyncIterator[Row]:
    """SCAN over the Redis protocol."""
    store = redis.asyncio.Redis.from_url(stage.cluster.resp_url, password=await stage.new_tenant("scan"))
    await stage.stack.enter_async_context(store)
    many, batch = stage.sizes(50)
    for _ in range(many // batch):
        pipeline = store.pipeline(transaction=False)
        for _ in range(batch):
            pipeline.set(stage.new_name(), "x", nx=True, ex=600)
        await pipeline.execute()

    async def by_pages() -> None:
        expect(len({key async for key in store.scan_iter()}), many, "scanned keys")

    yield Row(
        "scan", f"redis-py's scan_iter() over {many:,} keys", "KEYS", *await stage.compare(by_pages, store.keys, 1)
    )
