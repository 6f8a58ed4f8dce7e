"""Synchronous clients, direct and through an agent: interrupted ``with`` blocks and clients that are never closed."""

from __future__ import annotations

import gc
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import pytest

import holdfast.admin
from holdfast.cluster import LocalCluster, Shape
from tests.agent.conftest import RunningAgent
from tests.sdk.programs import UNTIL, output_at
from tests.support.polling import until

Run = Callable[[str], Awaitable[str]]


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def agent(cluster: LocalCluster) -> Iterator[RunningAgent]:
    with tempfile.TemporaryDirectory() as folder, RunningAgent(cluster, Path(folder) / "agent.sock") as agent:
        yield agent


@pytest.fixture(params=["router", pytest.param("agent", marks=pytest.mark.long)])
def run(request: pytest.FixtureRequest, cluster: LocalCluster) -> Run:
    url = cluster.environment["HOLDFAST_URL"]
    if request.param == "agent":
        url = f"holdfast+unix://{request.getfixturevalue('agent').path}"
    return lambda program: output_at(url, UNTIL + program, cluster.api_key)


INTERRUPTING = """
import contextlib, gc, itertools, os, signal, sys, threading
import holdfast.sync

class Limit(Exception):
    pass

def limit(number, frame):
    raise Limit

signal.signal(signal.SIGALRM, limit)
client, other = holdfast.sync.connect(), holdfast.sync.connect()
names = (f"{os.getpid()}/{number}" for number in itertools.count())

def signal_at(step, depth):
    '''Send the signal at that call or return in the SDK, counting those up to ``depth`` below the caller.'''
    steps, top = itertools.count(), sys._getframe(1)

    def profile(frame, event, argument):
        if event == "c_call" or "holdfast" not in frame.f_code.co_filename or frame.f_code.co_name == "__del__":
            return
        for _ in range(depth):
            frame = frame and frame.f_back
            if frame is top:
                if next(steps) == step:
                    signal.raise_signal(signal.SIGALRM)
                return

    sys.setprofile(profile)

def interrupt_each_step(make, depth, entering=True):
    '''``make`` returns a context manager, and what its body does. Return how often the block was interrupted.'''
    for step in itertools.count():
        name = next(names)
        manager, body = make(name)
        try:
            if entering:
                signal_at(step, depth)
            with manager:
                body()
                if not entering:
                    signal_at(step, depth)
        except Limit:
            sys.setprofile(None)
            # The exception and the manager are still alive.
            until(lambda: not other.get(name).held)
        else:
            sys.setprofile(None)
            return step
"""

LOCKS = {
    "lock": "client.lock(name, ttl=600)",
    "reentrant lock": "client.lock(name, ttl=600, reentrant=True)",
    "semaphore": "client.semaphore(name, 2, ttl=600)",
    "lock of a session": "client.session(ttl=600).lock(name)",
    "once": "client.once(name, every=60, retry=True, ttl=600)",
    "claim": "client.claim_any([name], ttl=600)",
    "lock set": "client.lock_all([name, name + '/more'], ttl=600)",
    "election": "client.election(name, ttl=600).campaign(handle_sigterm=False)",
}


@pytest.mark.parametrize("depth", [1, pytest.param(3, marks=pytest.mark.long)])
async def test_with_block_interrupted_at_any_step_leaks_no_lock(run: Run, depth: int) -> None:
    program = "".join(
        f"assert interrupt_each_step(lambda name: ({lock}, int), {depth}) > 3\n" for lock in LOCKS.values()
    )
    await run(INTERRUPTING + program)


@pytest.mark.long
async def test_interrupt_while_leaving_a_session_or_client_block_leaks_no_lock(run: Run) -> None:
    program = """
def holding(manager, name, **ttl):
    return manager, lambda: kept.append(manager.lock(name, **ttl).acquire())

kept = []
assert interrupt_each_step(lambda name: holding(client.session(ttl=600), name), 2, entering=False) > 3
assert interrupt_each_step(lambda name: holding(holdfast.sync.connect(), name, ttl=600), 2, entering=False) > 3
"""
    await run(INTERRUPTING + program)


async def test_lock_can_be_reacquired_right_after_interrupted_block(run: Run) -> None:
    program = """
lock = client.lock(next(names))
for step in range(6):
    with contextlib.suppress(Limit):
        with lock:
            token = lock.token
            signal_at(step, 2)
    sys.setprofile(None)
    assert not lock.held
    with lock:
        assert lock.token > token and other.check(lock.name, lock.token)
"""
    await run(INTERRUPTING + program)


@pytest.mark.long
async def test_interruption_does_not_release_the_grant_of_another_thread(run: Run) -> None:
    program = """
lock, entered, leave = client.lock(next(names), shared=True), threading.Event(), threading.Event()

def hold():
    with lock:
        entered.set()
        leave.wait()
        print(lock.held and lock.owned())

def block():
    with lock:
        pass

thread = threading.Thread(target=hold, daemon=True)
thread.start()
entered.wait()
for step in range(40):
    with contextlib.suppress(Limit):
        signal_at(step, 3)
        block()
    sys.setprofile(None)
for step in range(6):
    with contextlib.suppress(Limit):
        signal_at(step, 3)
        lock.acquire()
    sys.setprofile(None)
until(lambda: len(other.get(lock.name).holders) == 1)
leave.set()
thread.join()
"""
    assert await run(INTERRUPTING + program) == "True"


async def test_lock_stays_held_while_its_block_runs(run: Run) -> None:
    program = """
lock = client.lock(next(names))

def is_held():
    gc.collect()
    return lock.held and lock.owned()

with contextlib.ExitStack() as stack:
    stack.enter_context(lock)
    stack.pop_all()
assert is_held()
lock.__exit__(None, None, None)

leave = lock.__exit__
lock.__enter__()
del leave
assert is_held()
lock.__exit__(None, None, None)

with lock:
    with contextlib.suppress(holdfast.AlreadyHeld), lock:
        raise AssertionError("entered twice")
    assert is_held()

def generator(cycle):
    with lock:
        try:
            yield
        finally:
            print(lock.held and lock.owned())

cycle = []
cycle.append(generator(cycle))
next(cycle[0])
assert is_held()
del cycle
gc.collect()
assert not lock.held
"""
    assert await run(INTERRUPTING + program) == "True"


FORGETTING = """
import gc, os, threading, warnings
import holdfast.sync

heard = []
warnings.simplefilter("always")
warnings.showwarning = lambda message, *_: heard.append(str(message))
name, descriptors = str(os.getpid()), len(os.listdir("/dev/fd"))

def nothing_is_left():
    gc.collect()
    return threading.active_count() == 1 and len(os.listdir("/dev/fd")) == descriptors
"""


@pytest.mark.long
async def test_forgotten_client_warns_and_leaves_no_thread_or_descriptor(run: Run) -> None:
    program = """
def request(use):
    client = holdfast.sync.connect()
    use(client)

def hold(client):
    with client.lock(name) as lock:
        lock.on_lost(print)

def let_expire(client):
    client.lock(name + "/expires", ttl=0.5, renew=False).acquire()

for use in (hold, let_expire, lambda client: client.on_connection(bool), lambda client: next(client.watch(name))):
    request(use)
    until(nothing_is_left)
    assert heard and all("unclosed Holdfast client" in text for text in heard), heard
    heard.clear()
with holdfast.sync.connect() as client:
    hold(client)
del client
until(nothing_is_left)
assert not heard, heard
"""
    await run(FORGETTING + program)


@pytest.mark.long
async def test_locks_of_dropped_clients_stay_held_until_the_program_exits(run: Run) -> None:
    program = """
def hold():
    holdfast.sync.connect().lock(name + "/dropped").acquire()
    cycle = [holdfast.sync.connect().lock(name + "/collected").acquire()]
    cycle.append(cycle)
    del cycle
    later = holdfast.sync.connect().lock(name + "/later")
    gc.collect()
    with later, holdfast.sync.connect() as other:
        print(len([info for info in other.list(name + "/") if info.held]))

thread = threading.Thread(target=hold)
thread.start()
thread.join()
gc.collect()
with holdfast.sync.connect() as other:
    print([other.lock(name + part).acquire(timeout=2) for part in ("/dropped", "/collected")])
print(name)
"""
    *lines, name = (await run(FORGETTING + program)).splitlines()
    assert lines == ["3", "[False, False]"]
    successor = f"""
import holdfast.sync

with holdfast.sync.connect() as client, client.lock_all(["{name}/dropped", "{name}/collected"], wait=10):
    pass
"""
    await run(successor)


@pytest.mark.long
async def test_forgotten_admin_client_warns_and_disconnects(cluster: LocalCluster) -> None:
    def descriptors() -> int:
        gc.collect(1)
        return len(list(Path("/dev/fd").iterdir()))

    admin = await holdfast.admin.connect(cluster.environment["HOLDFAST_URL"], cluster.operator_key)
    connected = descriptors()
    with pytest.warns(ResourceWarning, match="unclosed Holdfast client"):
        del admin
    await until(lambda: descriptors() < connected, 30)
