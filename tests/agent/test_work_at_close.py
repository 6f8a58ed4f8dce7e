"""A closing client spares the locks under which the program still works, with and without an agent."""

import asyncio
import contextlib
import subprocess
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from itertools import product

import pytest

import holdfast
import holdfast.sync
from holdfast import LockLost, Reason
from tests.support.polling import wait_until

pytestmark = [pytest.mark.guarantee, pytest.mark.suite("test-integration")]

LONG_TTL = 120
"""A TTL that no test outlasts, so that a lock can pass on only by a release."""


@pytest.fixture(params=["direct", "agent"])
def url(request, service):
    return service.url if request.param == "direct" else request.getfixturevalue("agent").url


@pytest.fixture
def rival(service):
    with holdfast.sync.connect(service.url, service.api_key) as client:
        yield client


@pytest.fixture
def name():
    return uuid.uuid4().hex


def is_free(rival, name, wait=0.3):
    with contextlib.suppress(holdfast.LockTimeout), rival.lock(name, wait=wait):
        return True
    return False


def in_block(lock):
    return lock


@contextlib.contextmanager
def acquired(lock):
    lock.acquire()
    try:
        yield lock
    finally:
        lock.release()


@contextlib.contextmanager
def working(hold, lock):
    """Hold the lock in another thread until the block ends, and check that the thread has then seen the loss."""
    started, may_end = threading.Event(), threading.Event()

    def work():
        with hold(lock) as grant:
            started.set()
            assert grant.lost.wait(30)
            assert not grant.held
            may_end.wait(60)

    with ThreadPoolExecutor(1) as pool:
        job = pool.submit(work)
        try:
            assert started.wait(30)
            yield
        finally:
            may_end.set()
        assert isinstance(job.exception(), LockLost)


KINDS = {
    "lock": lambda client, name: client.lock(name, ttl=LONG_TTL),
    "reentrant": lambda client, name: client.lock(name, ttl=LONG_TTL, reentrant=True),
    "session": lambda client, name: client.session(ttl=LONG_TTL).lock(name),
    "set": lambda client, name: client.lock_all([f"0{name}", name], ttl=LONG_TTL),
}


@pytest.mark.parametrize("hold", [in_block, acquired])
@pytest.mark.parametrize("kind", KINDS)
def test_lock_of_a_working_thread_passes_on_when_its_work_ends(url, service, rival, name, kind, hold):
    client = holdfast.sync.connect(url, service.api_key)
    own = client.lock(f"{name}/own", ttl=LONG_TTL).acquire()
    with working(hold, KINDS[kind](client, name)):
        client.close()
        client.close()
        assert not client.connected
        assert is_free(rival, own.name)
        assert not is_free(rival, name)
        with pytest.raises(holdfast.ClientClosed):
            client.lock("another").acquire()
    assert is_free(rival, name, 30)


def test_lock_of_a_thread_that_ignores_the_loss_passes_on_when_its_lease_ends(url, service, rival, name):
    client = holdfast.sync.connect(url, service.api_key)
    with working(in_block, client.lock(name, ttl=3)):
        client.close()
        assert is_free(rival, name, 30)


def test_broken_lock_stays_with_its_block_after_the_close(url, service, rival, name):
    client = holdfast.sync.connect(url, service.api_key)
    lock = client.lock(name, ttl=LONG_TTL)
    with working(in_block, lock):
        rival.force_release(name)
        assert lock.lost.wait(30)
        client.close()
        assert not is_free(rival, name)


def test_block_of_the_closing_thread_keeps_its_lock_until_it_ends(url, service, rival, name):
    client = holdfast.sync.connect(url, service.api_key)
    with pytest.raises(LockLost), client.lock(name, ttl=LONG_TTL):
        client.close()
        assert not is_free(rival, name)
    assert is_free(rival, name, 30)


def test_handed_over_lock_is_spared_and_that_of_a_returned_job_is_not(url, service, rival, name):
    client = holdfast.sync.connect(url, service.api_key)
    grant = client.lock(name, ttl=LONG_TTL).acquire().hand_over()
    with ThreadPoolExecutor(1) as pool:
        returned = pool.submit(client.lock(f"{name}/job", ttl=LONG_TTL).acquire).result()
        client.close()
    assert (is_free(rival, name), is_free(rival, returned.name)) == (False, True)
    with pytest.raises(LockLost):
        grant.release()
    assert is_free(rival, name, 30)


@pytest.mark.parametrize("end", ["end", "close", "by its id", "after another client"])
def test_end_of_a_session_spares_only_the_lock_of_another_threads_block(service, rival, name, end):
    with holdfast.sync.connect(service.url, service.api_key) as client:
        session = client.session(ttl=LONG_TTL)
        others = [session.lock(f"{name}/{number}").acquire() for number in range(8)]  # Some share the block's group.
        with working(in_block, session.lock(name)):
            if end in ("by its id", "after another client"):
                (client if end == "by its id" else rival).end_session(session.id)
                wait_until(lambda: not any(lock.held for lock in others), "the loss")
            (client.close if end == "close" else session.end)()
            assert all(is_free(rival, lock.name, 0) for lock in others)
            assert not is_free(rival, name)
        assert is_free(rival, name, 30)


def test_waiters_of_an_ended_session_leave_their_queues_although_its_lease_is_spared(service, rival, name):
    names = [f"{name}/{number}" for number in range(8)]
    with holdfast.sync.connect(service.url, service.api_key) as client, ThreadPoolExecutor(8) as pool:
        session = client.session(ttl=LONG_TTL)
        with working(in_block, session.lock(name)):
            with rival.lock_all(names):
                waits = [pool.submit(session.lock(each).acquire) for each in names]
                wait_until(lambda: all(rival.get(each).waiters for each in names), "the waiters")
                session.end()
                assert all(isinstance(wait.exception(), holdfast.SessionLost) for wait in waits)
            assert all(is_free(rival, each, 30) for each in names)


def test_lock_that_a_working_thread_has_awaited_in_a_helper_is_spared(url, service, rival, name):
    @contextlib.contextmanager
    def tried_first(lock):
        with rival.lock(name):
            assert not lock.acquire(blocking=False)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(lock.acquire).result()
        yield lock
        lock.release()

    client = holdfast.sync.connect(url, service.api_key)
    with working(tried_first, client.lock(name, ttl=LONG_TTL)):
        client.close()
        assert not is_free(rival, name)
    assert is_free(rival, name, 30)


async def test_end_of_a_blocking_session_spares_the_block_of_another_task(service, rival, name):
    async def end():
        session.end()

    with holdfast.sync.connect(service.url, service.api_key) as client:
        session = client.session(ttl=LONG_TTL)
        with pytest.raises(LockLost), session.lock(name):
            await asyncio.create_task(end())
            assert not is_free(rival, name)
        assert is_free(rival, name, 30)


def test_client_that_has_stayed_connected_is_closed_in_a_forked_child(service, name):
    program = f"""
import contextlib, os, holdfast.sync
client = holdfast.sync.connect({service.url!r}, {service.api_key!r})
grant = client.lock({name!r}).acquire().hand_over()
client.close()
if not os.fork():
    with contextlib.suppress(holdfast.ClientClosed):
        client.try_lock("child")
        os._exit(1)
    os._exit(0)
raise SystemExit(os.wait()[1] != 0)
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=30)


def connect(url, service):
    return holdfast.connect(url, service.api_key, held_by="client" if url == service.url else "agent")


@pytest.mark.parametrize("is_slow", [False, True])
async def test_cancelled_block_keeps_its_lock_during_its_cleanup(url, service, rival, name, is_slow):
    client, started, may_end = await connect(url, service), asyncio.Event(), asyncio.Event()

    async def work():
        async with client.lock(name, ttl=LONG_TTL):
            started.set()
            try:
                await asyncio.sleep(60)
            finally:
                await (may_end.wait() if is_slow else asyncio.sleep(0))

    task = asyncio.create_task(work())
    await started.wait()
    await client.close()
    assert (client.closed, client.connected) == (True, False)
    assert await asyncio.to_thread(is_free, rival, name) != is_slow
    may_end.set()
    with pytest.raises(LockLost) as lost:
        await task
    assert lost.value.reason == Reason.RELEASED
    assert await asyncio.to_thread(is_free, rival, name, 30)


@pytest.mark.parametrize("run", [asyncio.gather, asyncio.shield, lambda close: asyncio.wait_for(close, 30)])
async def test_close_in_a_helper_task_releases_the_locks_of_its_caller(url, service, rival, name, run):
    client = await connect(url, service)
    lock = await client.lock(name, ttl=LONG_TTL).acquire()
    await run(client.close())
    assert await asyncio.to_thread(is_free, rival, lock.name)


PROGRAMS = {
    "daemon thread": """
import atexit, sys, threading, time
atexit.register(lambda: print(lock.held, flush=True) or sys.stdin.readline())  # This runs after the SDK's handlers.
import holdfast.sync

def work():
    with lock:
        started.set()
        time.sleep(600)

client, started = holdfast.sync.connect(url, key), threading.Event()
lock = client.lock(name, ttl=120)
threading.Thread(target=work, daemon=True).start()
started.wait()
if closes:
    client.close()
""",
    "thread of an ended loop": """
import asyncio, atexit, sys, threading, time
atexit.register(lambda: print(grant.held, flush=True) or sys.stdin.readline())  # This runs after the SDK's handlers.
import holdfast

async def main():
    client = await holdfast.connect(url, key, held_by="agent" if "unix" in url else "client")
    grant = (await client.lock(name, ttl=120).acquire()).hand_over()
    threading.Thread(target=time.sleep, args=[600], daemon=True).start()
    if closes:
        await client.close()
    return grant

grant = asyncio.run(main())
""",
    "task": """
import asyncio, sys, holdfast

async def work(lock, started):
    await lock.acquire()
    started.set()
    await asyncio.sleep(600)

async def main():
    client = await holdfast.connect(url, key, held_by="agent" if "unix" in url else "client")
    lock, started = client.lock(name, ttl=120), asyncio.Event()
    task = asyncio.create_task(work(lock, started))
    await started.wait()
    if closes:
        await client.close()
    print(lock.held, flush=True)
    await asyncio.to_thread(sys.stdin.readline)

asyncio.run(main())
""",
}


@pytest.mark.parametrize(("worker", "closes"), [*product(PROGRAMS, [True]), *product(list(PROGRAMS)[:2], [False])])
def test_lock_of_a_worker_that_never_releases_passes_on_when_the_program_ends(
    url, service, rival, name, worker, closes
):
    program = f"url, key, name, closes = {(url, service.api_key, name, closes)!r}\n{PROGRAMS[worker]}"
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-X", "dev", "-c", program], text=True, **pipes) as process:
        is_kept_by_agent = url != service.url and not closes  # It renews the lock until the process has ended.
        assert process.stdout.readline() == f"{is_kept_by_agent}\n"
        assert not is_free(rival, name)
        _, errors = process.communicate("\n", 30)
    assert (process.returncode, "Traceback" in errors) == (0, False), errors
    assert is_free(rival, name, 30)
