"""Behaviour of asyncio clients whose tasks are cancelled, whose event loop ends, or that are never closed."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable
from typing import Any

import pytest

import holdfast
from tests.sdk.programs import UNTIL, output_at
from tests.sdk.service import KEY, Service
from tests.support.polling import until

pytestmark = pytest.mark.suite("test-integration")

PATIENCE_S = 30


async def cancel_tasks_since(before: set[asyncio.Task[Any]]) -> None:
    others = asyncio.all_tasks() - before
    for task in others:
        task.cancel()
    await asyncio.gather(*others, return_exceptions=True)


BLOCKS: dict[str, Callable[[holdfast.Client], Any]] = {
    "lock": lambda client: client.lock("work"),
    "session": lambda client: client.session().lock("work"),
    "once": lambda client: client.once("work", every=60, retry=True),
    "claim": lambda client: client.claim_any(["work"]),
    "lock set": lambda client: client.lock_all(["work", "more"]),
    "election": lambda client: client.election("work").campaign(handle_sigterm=False),
}


@pytest.mark.parametrize("kind", BLOCKS)
async def test_close_after_all_tasks_were_cancelled_releases_everything(
    service: Service, other: holdfast.Client, kind: str
) -> None:
    before, entered = asyncio.all_tasks(), asyncio.Event()
    client = await holdfast.connect(service.url, KEY)
    await client.lock("kept").acquire()

    async def work() -> None:
        async with BLOCKS[kind](client):
            entered.set()
            await anext(client.watch(prefix="nothing/"))

    worker = asyncio.create_task(work())
    await entered.wait()
    await cancel_tasks_since(before)
    await client.close()
    assert worker.cancelled()
    assert asyncio.all_tasks() == before
    for name in ("kept", "work"):
        await (await other.lock(name, wait=10).acquire()).release()


async def test_lock_object_is_acquired_again_after_its_release_was_cancelled(client: holdfast.Client) -> None:
    lock = await client.lock("a").acquire()
    token = lock.token
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await lock.release()
    async with lock:
        assert lock.token > token


async def test_lock_object_can_be_acquired_again_while_its_release_is_in_flight(client: holdfast.Client) -> None:
    lock = await client.lock("a").acquire()
    token, release = lock.token, asyncio.create_task(lock.release())
    await asyncio.sleep(0)
    await lock.acquire()
    await release
    assert lock.token > token
    assert await lock.owned()


async def test_lock_is_released_when_signal_handler_interrupts_block_exit(service: Service) -> None:
    program = """
import asyncio, sys
import holdfast

def limit(frame, event, argument):
    if event == "call" and frame.f_code.co_name == "exit_block":
        raise TimeoutError

async def main():
    async with holdfast.connect() as client:
        lock = client.lock("a")
        try:
            async with lock:
                sys.setprofile(limit)
        except TimeoutError:
            print(lock.held, (await client.lock("a", wait=10).acquire()).held)

asyncio.run(main())
"""
    assert await output_at(service.url, program) == "False True"


async def test_client_works_and_reconnects_after_all_tasks_were_cancelled(
    service: Service, other: holdfast.Client
) -> None:
    before = asyncio.all_tasks()
    async with holdfast.connect(service.url, KEY) as client, client.session() as session:
        lock, watch = await session.lock("a").acquire(), client.watch("a")
        assert (await anext(watch)).held
        await cancel_tasks_since(before)
        service.cut()
        await lock.release()
        assert not (await anext(watch)).held


@pytest.mark.parametrize("turns", range(6))
async def test_client_connects_although_its_task_was_cancelled_while_connecting(service: Service, turns: int) -> None:
    before = asyncio.all_tasks()
    async with holdfast.connect(service.url, KEY, lazy=True) as client:
        mine = asyncio.all_tasks() - before
        for _ in range(2 * turns):
            await asyncio.sleep(0)
        for task in mine:
            task.cancel()
        await asyncio.wait(mine)
        await until(lambda: client.connected, PATIENCE_S)


async def test_close_in_a_later_event_loop_releases_the_locks(service: Service, other: holdfast.Client) -> None:
    program = """
import asyncio, os
import holdfast

async def begin():
    client = await holdfast.connect()
    return client, await client.lock("a", ttl=600).acquire()

client, lock = asyncio.run(begin())
asyncio.run(client.close())
print(client.closed, lock.held, flush=True)
os._exit(0)
"""
    assert await output_at(service.url, program) == "True False"
    assert not (await other.get("a")).held


@pytest.mark.long
async def test_program_exits_and_releases_lock_when_timer_of_closed_loop_is_overdue(service: Service) -> None:
    program = """
import asyncio, time
import holdfast

async def begin():
    return await (await holdfast.connect()).lock("a", ttl=600).acquire()

lock = asyncio.run(begin())
time.sleep(1.2)  # the client's timer is set for one second at most
"""
    await output_at(service.url, program)
    async with holdfast.connect(service.url, KEY) as other:
        assert not (await other.get("a")).held


# Clients that are dropped without being closed.


async def forget(objects: list[Any], service: Service, connections_left: int = 0) -> None:
    objects.clear()
    async with asyncio.timeout(PATIENCE_S):
        while len(service.connections) > connections_left:
            gc.collect()
            await asyncio.sleep(0.3)  # a collection is costly


async def test_unclosed_client_warns_and_leaves_no_connection_or_task(service: Service) -> None:
    before = asyncio.all_tasks()
    clients = [await holdfast.connect(service.url, KEY)]
    async with clients[0].lock("a"):
        pass
    with pytest.warns(ResourceWarning, match="unclosed Holdfast client"):
        await forget(clients, service)
    await until(lambda: asyncio.all_tasks() == before, PATIENCE_S)


@pytest.mark.long
async def test_objects_created_by_a_client_keep_it_connected_when_it_is_no_longer_referenced(service: Service) -> None:
    async def client() -> holdfast.Client:
        return await holdfast.connect(service.url, KEY, timeout=2)

    kept = [
        (await client()).lock("a"), (await client()).session(), (await client()).election("b"),
        (await client()).watch("c"), (await client()).lock_all(["d"]),
    ]  # fmt: skip
    gc.collect()
    for block in (kept[0], kept[1].lock("e"), kept[2].campaign(handle_sigterm=False), kept[4]):
        async with block as lock:
            assert lock.held
    assert not (await anext(kept[3])).held
    await kept[1].end()
    await kept[3].aclose()
    del block, lock
    with pytest.warns(ResourceWarning, match="unclosed Holdfast client"):
        await forget(kept, service)


@pytest.mark.long
@pytest.mark.parametrize("in_cycle", [False, True])
async def test_lock_stays_held_after_object_and_client_were_dropped(
    service: Service, other: holdfast.Client, in_cycle: bool
) -> None:
    async def work() -> None:
        garbage: list[object] = [await (await holdfast.connect(service.url, KEY)).lock("a").acquire()]
        if in_cycle:
            garbage.append(garbage)
        del garbage
        gc.collect()
        for _ in range(3):
            assert (await other.get("a")).held
        assert len(service.connections) == 2

    async def work_and_end() -> None:
        await asyncio.create_task(work())
        gc.collect()
        assert not await other.lock("a").acquire(timeout=1)
        await other.force_release("a", now=True)
        await forget([], service, connections_left=1)

    with pytest.warns(ResourceWarning, match="unclosed Holdfast client"):
        await work_and_end()


@pytest.mark.long
async def test_clients_of_ended_event_loops_leave_no_descriptors(service: Service) -> None:
    program = """
import asyncio, gc, os
import holdfast

async def request(keep):
    client = await holdfast.connect()
    await client.get("a")
    return client if keep else None

before = len(os.listdir("/dev/fd"))
for number in range(6):
    asyncio.run(request(number % 2))
until(lambda: gc.collect() >= 0 and len(os.listdir("/dev/fd")) == before)
"""
    await output_at(service.url, UNTIL + program)
