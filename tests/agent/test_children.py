"""A child holds none of its parent's locks and leaves them alone, however it was forked, with or without an agent."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable

import pytest

from .conftest import RunningAgent

pytestmark = pytest.mark.suite("test-integration")

PRELUDE = """
import asyncio, ctypes, gc, os, sys, threading, time, traceback, uuid, warnings
from concurrent.futures import ThreadPoolExecutor
import holdfast, holdfast.admin, holdfast.sync

warnings.simplefilter("ignore")
prefix = uuid.uuid4().hex

def fork():
    time.sleep(0.005)  # The interpreter itself does not survive a fork in C while another thread waits for the GIL.
    return ctypes.PyDLL(None).fork() if sys.argv[1] == "in C" else os.fork()

def in_child(work):
    if not (child := fork()):
        try:
            work()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0

def exit_in_child():
    if not (child := fork()):
        sys.exit()
    assert os.waitpid(child, 0)[1] == 0

def raises(kind, work):
    try:
        work()
    except kind:
        return True
"""

THREADS = """
client = holdfast.sync.connect()
session = client.session()
shared, in_session = client.lock(prefix + "shared"), session.lock(prefix + "shared in session")
held = [
    client.lock(prefix + "a"), client.lock(prefix + "b", reentrant=True), session.lock(prefix + "c"),
    client.lock_all([prefix + "d", prefix + "e"]), client.election(prefix + "f").campaign(handle_sigterm=False),
    client.once(prefix + "g", every=3600), client.claim_any([prefix + "h"]),
]
for lock in held:
    lock.acquire()
watch, session_id = client.watch(prefix + "a"), session.id
next(watch)

def check(condition):
    assert condition

def contend(lock):
    barrier, inside = threading.Barrier(6), []
    sys.setswitchinterval(1e-5)

    def enter(_):
        barrier.wait()
        with lock:
            inside.append(lock.token)
            assert client.get(lock.name).held and len(inside) == 1
            inside.pop()

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(enter, range(6)))

def drop_all():
    globals().update(client=None, session=None, shared=None, in_session=None, held=None, lock=None, watch=None)
    gc.collect()

def with_grandchild():
    with shared:
        in_child(lambda: check(not shared.held and client.try_lock(shared.name) is None))
        assert shared.owned()

for lock in held:
    in_child(lambda: check(not lock.held))
    in_child(lambda: check(raises(holdfast.NotHeld, lock.release)))
in_child(lambda: check(raises(holdfast.NotHeld, lambda: held[0].token)))
in_child(lambda: check(session.id != session_id))
in_child(lambda: check(raises(holdfast.ClientClosed, lambda: next(watch))))
in_child(lambda: contend(shared))
in_child(in_session.acquire)
in_child(lambda: in_child(lambda: contend(shared)))
in_child(with_grandchild)
in_child(session.end)
in_child(client.close)
in_child(drop_all)
exit_in_child()
thread = threading.Timer(0.05, in_child, [lambda: contend(shared)])
thread.start()
thread.join()
assert all(lock.held and lock.owned() for lock in held)
"""

USED_ASYNCIO = """
loop = asyncio.new_event_loop()
run = loop.run_until_complete
client = holdfast.connect(lazy=True)
session = client.session()
held = [client.lock(prefix + "a"), client.lock(prefix + "b", reentrant=True), session.lock(prefix + "c")]

async def acquire():
    for lock in held:
        await lock.acquire()
    return await holdfast.admin.connect(os.environ["ROUTER_URL"], os.environ["HOLDFAST_API_KEY"])

def check(condition):
    assert condition

async def enter():
    async with client.lock(prefix + "d"):
        pass

admin = run(acquire())
for lock in held:
    in_child(lambda: check(not lock.held))
in_child(lambda: check(raises(holdfast.NotHeld, lambda: held[0].token)))
in_child(lambda: check(client.closed))
in_child(lambda: check(raises(holdfast.ClientClosed, lambda: asyncio.run(enter()))))
in_child(lambda: check(raises(holdfast.ClientClosed, lambda: asyncio.run(client.get("a")))))
in_child(lambda: check(raises(holdfast.HoldfastError, lambda: asyncio.run(held[0].release()))))
in_child(lambda: asyncio.run(client.close()))
in_child(lambda: asyncio.run(admin.close()))
in_child(lambda: asyncio.run(admin.tenant()))
exit_in_child()
run(admin.tenant())
assert all(run(client.get(lock.name)).held for lock in held)
run(admin.close())
run(client.close())
"""

UNUSED_ASYNCIO = """
client = holdfast.connect(lazy=True)
session = client.session()
lock, session_id = client.lock(prefix + "a"), session.id

async def use():
    async with lock:
        assert (await client.get(lock.name)).holders[0].process.pid == os.getpid()
        assert lock.held_by == os.environ["HOLDFAST_HELD_BY"]

def child():
    assert session.id != session_id
    asyncio.run(use())
    asyncio.run(use())

in_child(child)
in_child(lambda: in_child(child))
asyncio.run(use())
"""


@pytest.fixture(params=["client", "agent"])
def run(request: pytest.FixtureRequest, agent: RunningAgent) -> Callable[[str, str], None]:
    environment = {
        **agent.environment,
        "HOLDFAST_HELD_BY": request.param,
        "ROUTER_URL": agent.environment["HOLDFAST_URL"],
    }
    if request.param == "agent":
        environment["HOLDFAST_URL"] = f"holdfast+unix://{agent.path}"

    def run(program: str, fork: str) -> None:
        command = ["timeout", "-s", "KILL", "90", sys.executable, "-c", PRELUDE + program, fork]  # It kills the group.
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        assert (done.returncode, done.stderr) == (0, ""), done.stderr

    return run


FORKS = pytest.mark.parametrize("fork", ["in C", pytest.param("in Python", marks=pytest.mark.long)])


@FORKS
def test_child_of_client_for_threads_connects_by_itself(run: Callable[[str, str], None], fork: str) -> None:
    run(THREADS, fork)


@FORKS
def test_used_asyncio_client_is_closed_in_child(run: Callable[[str, str], None], fork: str) -> None:
    run(USED_ASYNCIO, fork)


@FORKS
def test_unused_asyncio_client_works_in_child(run: Callable[[str, str], None], fork: str) -> None:
    run(UNUSED_ASYNCIO, fork)
