"""An asyncio client that is created at import, before any event loop runs."""

from __future__ import annotations

import asyncio

import pytest

import holdfast
from holdfast.testing.fixtures import holdfast_sync_sim
from tests.sdk.programs import output_at
from tests.sdk.service import KEY, Service

__all__ = ["holdfast_sync_sim"]


async def test_lazy_client_is_its_own_awaitable_and_context_manager(service: Service) -> None:
    lazy = holdfast.connect(service.url, KEY, lazy=True)
    assert isinstance(lazy, holdfast.Connecting)
    assert isinstance(lazy, holdfast.Client)
    assert await lazy is lazy
    async with lazy as client, client.lock("a") as lock:
        assert lock.held
    assert lazy.closed


async def test_lazy_client_that_was_never_used_can_be_closed(service: Service) -> None:
    client = holdfast.connect(service.url, KEY, lazy=True)
    assert not client.connected
    await client.close()
    with pytest.raises(holdfast.ClientClosed):
        await client.get("a")


async def test_calls_from_a_second_open_loop_are_rejected(service: Service) -> None:
    async with holdfast.connect(service.url, KEY, lazy=True) as client:
        await client.get("a")
        for call in (client.lock("a").acquire, client.lock("a").__aenter__, client.status, lambda: client.get("a")):

            async def attempt(call=call) -> None:
                await call()

            with pytest.raises(RuntimeError, match="another event loop, which is still open"):
                await asyncio.to_thread(asyncio.run, attempt())
        async with client.lock("a", wait=0):
            pass


async def test_objects_from_import_follow_a_loop_per_call_and_leave_no_socket_open(service: Service) -> None:
    program = """
import asyncio, gc, os
import holdfast

gc.disable()
client = holdfast.connect(lazy=True)
session, watch, kept = client.session(), client.watch("w"), client.lock("kept")
client.watch("dropped")
locks = [
    client.lock("a"), client.lock(lambda: "b"), client.lock("c", reentrant=True), client.semaphore("d", 2),
    client.lock_all(["e", "f"]), client.election("g").campaign(),
]

async def work():
    return True

def descriptors():
    return len(os.listdir("/dev/fd"))

counts = []
for _ in range(3):
    assert all(asyncio.run(lock(work)()) for lock in locks)
    assert not asyncio.run(client.get("a")).held
    counts.append(descriptors())
assert len(set(counts)) == 1, counts

async def first_change():
    return (await anext(watch)).name

asyncio.run(kept.acquire())
asyncio.run(kept.release())
assert asyncio.run(session.lock("h")(work)())
print(asyncio.run(first_change()), asyncio.run(client.get("kept")).held)
"""
    assert await output_at(service.url, program) == "w False"


@pytest.mark.usefixtures("holdfast_sync_sim")
def test_lazy_client_follows_a_loop_per_call_in_the_test_kit() -> None:
    client = holdfast.connect(lazy=True)

    @client.lock("a", wait=0)
    async def token() -> int:
        return holdfast.current_token()

    assert asyncio.run(token()) < asyncio.run(token())


async def test_wait_for_a_loss_as_the_first_call_of_a_new_loop_returns(service: Service) -> None:
    program = """
import asyncio, time
import holdfast

async def signal(holder):
    await holder.lost

async def callback(lock):
    called = asyncio.Event()
    lock.on_lost(lambda reason: called.set())
    await called.wait()

skipped_s, real_time = 0.0, time.clock_gettime
time.clock_gettime = lambda clock: real_time(clock) + skipped_s

client = holdfast.connect(lazy=True)
a, b, session = client.lock("a", ttl=10), client.lock("b", ttl=10), client.session(ttl=10)
for lock, wait in (a, signal(a)), (b, callback(b)), (session.lock("c"), signal(session)):
    asyncio.run(lock.acquire())
    skipped_s += lock.remaining()
    asyncio.run(asyncio.wait_for(wait, 20))
print("reported")
"""
    assert await output_at(service.url, program) == "reported"
