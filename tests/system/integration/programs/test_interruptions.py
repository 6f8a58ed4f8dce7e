"""Programs that are interrupted, share a lock object or run with a frozen clock leak no locks and never hang."""

from __future__ import annotations

import asyncio
import os
import random
import subprocess
import sys
from collections.abc import Iterator

import pytest

import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from tests.system.integration.interruptions import INTERRUPTED

ROUNDS = 200


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        yield cluster


def output_of(cluster: LocalCluster, program: str) -> str:
    """Run a program in its own process, so that signals reach its main thread and a deadlock can be killed."""
    done = subprocess.run(
        [sys.executable, "-c", program], env={**os.environ, **cluster.environment}, capture_output=True, text=True,
        timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr[-2000:]
    return done.stdout.strip()


@pytest.mark.long
@pytest.mark.parametrize("where", ["pass", "signal.setitimer(signal.ITIMER_REAL, chance.uniform(0.0001, 0.002))"])
def test_call_interrupted_at_any_point_leaks_no_lock(cluster: LocalCluster, where: str) -> None:
    assert output_of(cluster, INTERRUPTED.replace("WHERE", where)) == "[]"


@pytest.mark.long
def test_signal_handler_can_use_client_during_another_call(cluster: LocalCluster) -> None:
    program = """
import random, signal
random.seed(0)
import holdfast.sync

handled = 0
with holdfast.sync.connect() as client:
    def handler(number, frame):
        global handled
        with client.lock("state"):
            handled += 1
        signal.setitimer(signal.ITIMER_REAL, random.uniform(0.0001, 0.003))

    signal.signal(signal.SIGALRM, handler)
    signal.setitimer(signal.ITIMER_REAL, 0.001)
    while handled < 300:
        client.get("other")
    signal.setitimer(signal.ITIMER_REAL, 0)
print("done")
"""
    assert output_of(cluster, program) == "done"


@pytest.mark.long
def test_async_exception_in_worker_thread_leaks_no_lock(cluster: LocalCluster) -> None:
    """Dramatiq's time limits work this way: they raise at any instruction, and blocking signals does not stop them."""
    program = """
import ctypes, random, threading, time
random.seed(0)
import holdfast.sync

class Limit(BaseException):
    pass

def work():
    try:
        while True:
            with client.lock("limits/" + str(turn), ttl=1, wait=10):
                pass
    except (Limit, holdfast.HoldfastError):
        pass

raise_in = ctypes.pythonapi.PyThreadState_SetAsyncExc
chance = random.Random(7)
with holdfast.sync.connect() as client:
    for turn in range(200):
        thread = threading.Thread(target=work)
        thread.start()
        time.sleep(chance.uniform(0.001, 0.006))
        while thread.is_alive():
            raise_in(ctypes.c_ulong(thread.ident), ctypes.py_object(Limit))
            thread.join(0.2)
    until = time.monotonic() + 15
    while any(info.held for info in client.list("limits/")) and time.monotonic() < until:
        time.sleep(0.05)
    print([info.name for info in client.list("limits/") if info.held])
"""
    assert output_of(cluster, program) == "[]"


def test_background_thread_starts_only_when_lock_is_held(cluster: LocalCluster) -> None:
    program = """
import threading, time
import holdfast.sync

with holdfast.sync.connect() as client:
    client.get("asked")
    until = time.monotonic() + 5
    while threading.active_count() > 1 and time.monotonic() < until:  # the one that connected ends
        time.sleep(0.01)
    asked = threading.active_count()
    with client.lock("held", ttl=4) as lock:
        time.sleep(5)
        print(asked, threading.active_count(), lock.held)
"""
    assert output_of(cluster, program) == "1 2 True"


def test_thread_that_is_slow_to_start_connecting_does_not_cause_a_background_thread(cluster: LocalCluster) -> None:
    program = """
import sys, threading, time
import holdfast.sync

def start_slowly(*_):
    sys.setprofile(None)
    time.sleep(0.1)

client = holdfast.sync.connect(lazy=True)
threading.setprofile(start_slowly)
sys.setprofile(lambda *_: time.sleep(0.0001))  # Other threads overtake this one, as on a busy machine.
client.get("asked")
sys.setprofile(None)
print("holdfast" in [thread.name for thread in threading.enumerate()])
"""
    assert output_of(cluster, program) == "False"


@pytest.mark.long
def test_lock_object_shared_by_threads_is_mutually_exclusive(cluster: LocalCluster) -> None:
    program = """
import threading, time
import holdfast.sync

inside = most = 0
with holdfast.sync.connect() as client:
    lock = client.lock("shared")

    def work():
        global inside, most
        for _ in range(50):
            with lock:
                inside += 1
                most = max(most, inside)
                time.sleep(0.0002)
                inside -= 1

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    print(most, lock.held, client.get("shared").held)
"""
    assert output_of(cluster, program) == "1 False False"


@pytest.mark.long
def test_lock_object_shared_by_threads_stays_exclusive_under_interruption(cluster: LocalCluster) -> None:
    program = """
import random, signal, threading, time
random.seed(0)
import holdfast.sync

class Limit(Exception):
    pass

def limit(number, frame):
    global is_over
    is_over = True  # Python drops what is raised within __del__
    raise Limit

def work(lock):
    global latest, together
    with lock:
        latest = mine = lock.token
        time.sleep(0.0002)
        together += latest != mine

signal.signal(signal.SIGALRM, limit)
chance = random.Random(7)
latest = together = interrupted = 0
with holdfast.sync.connect() as client:
    while interrupted < ROUNDS:
        lock = client.lock("threads/" + str(interrupted), ttl=5)
        threads = [threading.Thread(target=work, args=(lock,)) for _ in range(3)]
        for thread in threads:
            thread.start()
        is_over = False
        try:
            signal.setitimer(signal.ITIMER_REAL, chance.uniform(0.0002, 0.01))
            while not is_over:
                work(lock)
        except Limit:
            pass
        interrupted += 1
        for thread in threads:
            thread.join()
    until = time.monotonic() + 15
    while any(info.held for info in client.list("threads/")) and time.monotonic() < until:
        time.sleep(0.05)
    print(together, [info.name for info in client.list("threads/") if info.held])
"""
    assert output_of(cluster, program.replace("ROUNDS", str(ROUNDS))) == "0 []"


@pytest.mark.long
async def test_lock_object_shared_by_tasks_stays_exclusive_under_cancellation(cluster: LocalCluster) -> None:
    chance = random.Random(7)
    latest = together = 0

    async def work(lock: holdfast.Lock) -> None:
        nonlocal latest, together
        async with lock:
            latest = mine = lock.token
            await asyncio.sleep(0.0002)
            together += latest != mine

    async with holdfast.connect(cluster.url, cluster.api_key) as client:
        for number in range(ROUNDS):
            lock = client.lock(f"tasks/{number}", ttl=5)
            tasks = [asyncio.create_task(work(lock)) for _ in range(4)]
            for task in chance.sample(tasks, 2):
                await asyncio.sleep(chance.uniform(0.0, 0.005))
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        async with asyncio.timeout(15):
            while [info.name async for info in client.list("tasks/") if info.held]:
                await asyncio.sleep(0.05)
    assert together == 0


@pytest.mark.long
def test_client_works_while_monotonic_clock_is_frozen(cluster: LocalCluster) -> None:
    program = """
import time
import holdfast.sync

time.monotonic = lambda: 1000.0
with holdfast.sync.connect() as client:
    held = client.lock("frozen", ttl=0.5).acquire()
    until = time.perf_counter() + 1
    while time.perf_counter() < until:
        assert held.held
print("closed")
"""
    assert output_of(cluster, program) == "closed"


@pytest.mark.long
def test_sys_exit_in_callback_does_not_affect_other_locks(cluster: LocalCluster) -> None:
    program = """
import sys
import holdfast.sync

with holdfast.sync.connect() as client, holdfast.sync.connect() as operator:
    leader, other = client.lock("leader").acquire(), client.lock("other", ttl=0.5).acquire()
    leader.on_lost(lambda reason: sys.exit(3))
    operator.force_release("leader", now=True)
    assert leader.lost.wait(15)
    print(client.get("other").held, other.held)
"""
    assert output_of(cluster, program) == "True True"


def test_exit_releases_auto_renewed_locks(cluster: LocalCluster) -> None:
    program = """
import holdfast.sync

client = holdfast.sync.connect()
client.lock("exit/kept").acquire()
client.session().lock("exit/session").acquire()
client.lock("exit/left", renew=False).acquire()
"""
    output_of(cluster, program)
    with holdfast.sync.connect(cluster.url, cluster.api_key) as client:
        assert [info.name for info in client.list("exit/") if info.held] == ["exit/left"]


def test_asyncio_program_that_exits_without_closing_its_client_releases_auto_renewed_locks(
    cluster: LocalCluster,
) -> None:
    program = """
import asyncio
import holdfast

async def main():
    global lock, client
    client = await holdfast.connect()
    lock = await client.lock("aio/kept").acquire()
    await client.session().lock("aio/session").acquire()
    await client.lock("aio/left", renew=False).acquire()

asyncio.run(main())
"""
    output_of(cluster, program)
    with holdfast.sync.connect(cluster.url, cluster.api_key) as client:
        assert [info.name for info in client.list("aio/") if info.held] == ["aio/left"]


@pytest.mark.long
def test_lock_stays_held_until_close_when_its_thread_has_ended_and_nothing_refers_to_it(cluster: LocalCluster) -> None:
    program = """
import gc, threading, time
import holdfast.sync

def held(client):
    return sorted(info.name for info in client.list("left/") if info.held)

with holdfast.sync.connect() as client:
    thread = threading.Thread(target=lambda: client.lock("left/dropped", ttl=2).acquire())
    thread.start()
    thread.join()
    gc.collect()
    time.sleep(3)  # Nothing may end the lock meanwhile.
    print(held(client))
with holdfast.sync.connect() as client:
    print(held(client))
"""
    assert output_of(cluster, program).splitlines() == ["['left/dropped']", "[]"]


@pytest.mark.long
def test_program_exits_while_callback_is_blocked(cluster: LocalCluster) -> None:
    program = """
import threading
import holdfast.sync

client, busy = holdfast.sync.connect(), threading.Event()
lock = client.lock("exit/busy", ttl=0.5).acquire()
lock.on_lost(lambda reason: (busy.set(), threading.Event().wait()))
with holdfast.sync.connect() as operator:
    operator.force_release("exit/busy", now=True)
assert busy.wait(10)
"""
    assert output_of(cluster, program) == ""
