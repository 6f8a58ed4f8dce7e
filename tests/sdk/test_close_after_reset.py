"""A client that is closed just after its connection broke reconnects to release its locks."""

import asyncio
from contextlib import suppress

import pytest

import holdfast
import holdfast.sync
from holdfast._transport import aio, base
from tests.sdk.service import KEY
from tests.support.polling import until


@pytest.fixture(autouse=True)
def long_close_timeout(monkeypatch):
    for module in (aio, base):
        monkeypatch.setattr(module, "CLOSE_TIMEOUT_S", 30)


@pytest.mark.parametrize("has_noticed", [False, True])
async def test_close_after_a_reset_releases_the_locks(service, has_noticed):
    client = await holdfast.connect(service.url, KEY)
    await client.lock("plain", ttl=600).acquire()
    await client.session(ttl=600).lock("in a session").acquire()
    lost = asyncio.Event()
    client.on_connection(lambda _: lost.set())
    service.cut()
    if has_noticed:
        await lost.wait()
    await client.close()
    await until(lambda: (service.counts()["held"], service.counts()["sessions"]) == (0, 0))


@pytest.mark.parametrize("has_noticed", [False, True])
@pytest.mark.parametrize("is_lazy", [False, True])
async def test_close_after_a_reset_delivers_a_release_for_which_no_task_waits(service, is_lazy, has_noticed):
    client = await holdfast.connect(service.url, KEY)
    lock = await client.lock("a", ttl=600, **({"release": "lazy"} if is_lazy else {})).acquire()
    lost = asyncio.Event()
    client.on_connection(lambda _: lost.set())
    service.cut()
    if has_noticed:
        await lost.wait()
    with suppress(TimeoutError):
        async with asyncio.timeout(0):
            await lock.release()
    await client.close()
    await until(lambda: service.counts()["held"] == 0)


async def test_close_after_a_reset_takes_a_waiter_out_of_the_queue(service, other):
    client = await holdfast.connect(service.url, KEY)
    await other.lock("a", ttl=600).acquire()
    waiting = asyncio.create_task(client.lock("a", ttl=600).acquire())
    await until(lambda: service.counts()["waiters"] == 1)
    lost = asyncio.Event()
    client.on_connection(lambda _: lost.set())
    service.cut()
    await lost.wait()
    waiting.cancel()
    await asyncio.wait([waiting])
    await client.close()
    await until(lambda: service.counts()["waiters"] == 0)


async def test_close_after_a_reset_delivers_the_end_of_a_claim(service):
    client = await holdfast.connect(service.url, KEY)
    await client.offer("work/a")
    claim = await client.claim_any(prefix="work/", ttl=600).acquire()
    lost = asyncio.Event()
    client.on_connection(lambda _: lost.set())
    service.cut()
    await lost.wait()
    with suppress(TimeoutError):
        async with asyncio.timeout(0):
            await claim.done()
    await client.close()
    await until(lambda: service.counts()["held"] == 0)


async def test_close_does_not_wait_for_a_connection_because_of_an_acquire_that_was_never_sent(service):
    client = await holdfast.connect(service.url, KEY)
    await (await client.lock("a").acquire()).release()
    lost = asyncio.Event()
    client.on_connection(lambda _: lost.set())
    await service.stop()
    await lost.wait()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.05):
            await client.lock("a").acquire()
    async with asyncio.timeout(10):
        await client.close()


async def test_close_of_a_threaded_client_after_a_reset_releases_the_locks(service):
    loop = asyncio.get_running_loop()

    async def cut():
        service.cut()

    def run():
        with holdfast.sync.connect(service.url, KEY) as client:
            client.lock("plain", ttl=600).acquire()
            asyncio.run_coroutine_threadsafe(cut(), loop).result()

    await asyncio.to_thread(run)
    await until(lambda: service.counts()["held"] == 0)
