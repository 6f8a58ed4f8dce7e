"""``release="lazy"`` returns at once, and the release reaches the service whatever the program does next."""

import asyncio
import contextlib
import threading

import pytest

import holdfast
import holdfast.sync
from holdfast import InvalidArgument, LockLost, NotHeld, Reason
from holdfast._client import grant
from holdfast._transport.threaded import release_timer
from holdfast.testing import SyncSimulation
from tests.sdk.programs import output_at
from tests.sdk.service import KEY
from tests.support.polling import until

LAZY = {"release": "lazy"}
KINDS = {
    "lock": lambda client: client.lock("a", ttl=600, **LAZY),
    "semaphore": lambda client: client.semaphore("a", 1, ttl=600, **LAZY),
    "lock in a session": lambda client: client.lock("a", session=client.session(ttl=600), **LAZY),
    "semaphore in a session": lambda client: client.semaphore("a", 1, session=client.session(ttl=600), **LAZY),
}
kinds = pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)


async def is_freed(other):
    async with asyncio.timeout(20):
        while (await other.get("a")).holders:
            await asyncio.sleep(0.002)
    return True


@contextlib.asynccontextmanager
async def blocking_client(service):
    client = await asyncio.to_thread(holdfast.sync.connect, service.url, KEY, timeout=60)
    try:
        yield client
    finally:
        await asyncio.to_thread(client.close)


def cycle(lock):
    with lock:
        token = lock.token
    assert not lock.held
    return token


@pytest.fixture
def no_timer(monkeypatch):
    """Make lazy releases wait for as long as possible, which is an eighth of the timeout."""
    monkeypatch.setattr(grant, "LAZY_MS", 600_000.0)


@kinds
async def test_lock_is_freed_without_a_further_call(client, other, make):
    async with make(client) as lock:
        lost = lock.lost
    assert (lock.held, lost.value) == (False, Reason.RELEASED)
    with pytest.raises(NotHeld):
        await lock.release()
    assert await is_freed(other)


@kinds
@pytest.mark.usefixtures("no_timer")
async def test_others_find_the_lock_held_until_the_next_write(service, other, make):
    async with holdfast.connect(service.url, KEY, timeout=60) as client:
        lock = make(client)
        await (await lock.acquire()).release()
        assert (await other.get("a")).holders
        assert await lock.acquire(blocking=False)
        await lock.release()
    assert not (await other.get("a")).holders


@kinds
@pytest.mark.usefixtures("no_timer")
async def test_others_find_the_lock_of_a_thread_held_until_the_next_write(service, other, make):
    async with blocking_client(service) as client:
        lock = make(client)
        first = await asyncio.to_thread(cycle, lock)
        assert (await other.get("a")).holders
        assert await asyncio.to_thread(cycle, lock) > first
    assert not (await other.get("a")).holders


@pytest.mark.usefixtures("no_timer")
async def test_try_lock_and_a_shared_object_release_lazily(service, other):
    async def use(lock):
        async with lock:
            await asyncio.sleep(0)

    async with holdfast.connect(service.url, KEY, timeout=60) as client:
        await (await client.try_lock("b", **LAZY)).release()
        assert (await other.get("b")).holders
        lock = client.lock("a", shared=True, **LAZY)
        await asyncio.gather(use(lock), use(lock))
        assert len((await other.get("a")).holders) == 2


def without_timerfd():
    raise OSError


@pytest.mark.parametrize("alarm", [release_timer.KernelAlarm, without_timerfd])
async def test_lock_of_a_thread_is_freed_without_a_further_call(service, other, monkeypatch, alarm):
    monkeypatch.setattr(release_timer, "KernelAlarm", alarm)
    before = set(threading.enumerate())
    async with blocking_client(service) as client:
        for _ in range(3):
            await asyncio.to_thread(cycle, KINDS["lock"](client))
            assert await is_freed(other)
        (timer,) = (thread for thread in set(threading.enumerate()) - before if "timer" in thread.name)
    await until(lambda: not timer.is_alive())


@pytest.mark.usefixtures("no_timer")
async def test_release_is_sent_at_once_if_the_timer_thread_cannot_start(service, other, monkeypatch):
    monkeypatch.setattr(release_timer, "start_thread", lambda name, work: None)
    async with blocking_client(service) as client:
        await asyncio.to_thread(cycle, KINDS["lock"](client))
        assert await is_freed(other)


@kinds
@pytest.mark.usefixtures("no_timer")
async def test_waiting_release_is_sent_although_an_exception_breaks_a_turn(service, other, make):
    async def interrupted():
        raise SystemExit

    def work(client):
        lock = make(client)
        cycle(lock)
        with pytest.raises(SystemExit):
            lock._grant.transport.run(interrupted())

    async with blocking_client(service) as client:
        await asyncio.to_thread(work, client)
        assert await is_freed(other)


async def test_block_raises_lock_lost_for_a_loss_that_is_known(client, other):
    with pytest.raises(LockLost):
        async with client.lock("a", **LAZY):
            await other.force_release("a", now=True)
            await asyncio.sleep(20)


async def test_unknown_release_mode_is_rejected(client):
    with pytest.raises(InvalidArgument, match="release must be 'eager' or 'lazy', got True"):
        client.lock("a", release=True)


def test_test_kit_frees_the_lock_although_its_clock_stands_still():
    with SyncSimulation():
        cycle(holdfast.sync.connect().lock("a", **LAZY))
        assert holdfast.sync.connect().try_lock("a")


PROGRAM = """
import asyncio, multiprocessing, os, signal, sys, time, holdfast, holdfast.sync
from holdfast._client import grant
grant.LAZY_MS = 600_000.0

def cycle():
    global client
    client = holdfast.sync.connect(timeout=60)
    with client.lock("a", ttl=600, release="lazy"):
        pass

async def cycle_in_task():
    global client
    client = await holdfast.connect(timeout=60)
    async with client.lock("a", ttl=600, release="lazy"):
        pass
"""
ENDINGS = {
    "exit": "cycle()",
    "signal": "signal.signal(signal.SIGINT, lambda *_: sys.exit()); cycle(); signal.raise_signal(signal.SIGINT)",
    "daemon": "cycle(); os.fork(); os._exit(0)",
    "worker": "worker = multiprocessing.get_context('fork').Process(target=cycle); worker.start(); worker.join()",
    "exit after asyncio": "asyncio.run(cycle_in_task())",
    "end of asyncio.run": "asyncio.run(cycle_in_task()); os._exit(0)",
    "child that closes the client": """
grant.LAZY_MS = 4.0
cycle()
if not os.fork():
    client.close()
    os._exit(0)
os.wait()
with client.lock("a", ttl=600, release="lazy"):
    pass
while client.get("a").holders:
    time.sleep(0.01)
os._exit(0)
""",
}


@pytest.mark.parametrize(
    "ending", [pytest.param(ending, marks=() if ending == "daemon" else pytest.mark.long) for ending in ENDINGS]
)
async def test_release_is_not_lost_when_the_program_ends(service, other, ending):
    await output_at(service.url, PROGRAM + ENDINGS[ending])
    assert await is_freed(other)
