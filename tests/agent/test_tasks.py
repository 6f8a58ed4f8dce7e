"""Tests of asyncio clients with ``held_by="agent"``, against a real agent."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import time

import pytest

import holdfast
import holdfast.sync
from holdfast._client import grant
from holdfast._transport.agent import aio, stream
from holdfast.core.agent.client import AgentCore
from holdfast.errors import AlreadyHeld, ClientClosed, InvalidArgument, LockLost, LockTimeout, Unavailable
from holdfast_common.protocol.frames import Reason
from tests.support.polling import until
from tests.support.seeds import unique_text
from tests.system.integration.running import HOLDFAST
from tests.system.integration.running import holdfast as command
from tests.system.released.checkout import LAST_RELEASE, check_out, environment_of

from .conftest import RunningAgent

pytestmark = pytest.mark.suite("test-integration")

LONG_S = 60
SOON_S = 10
"""A time limit that is much shorter than a long lease."""


@pytest.fixture
def name():
    return f"tasks/{unique_text()}"


@pytest.fixture(scope="module")
def shared_agent(service, tmp_path_factory):
    with RunningAgent(service, tmp_path_factory.mktemp("tasks") / "agent.sock") as running:
        yield running


@pytest.fixture
async def rival(service):
    async with holdfast.connect(service.url, service.api_key) as client:
        yield client


@pytest.fixture
async def client(shared_agent):
    async with through(shared_agent) as client:
        yield client


def through(agent, routers="", **arguments):
    return holdfast.connect(f"holdfast+unix://{agent.path}{routers}", agent.key, held_by="agent", **arguments)


def program(agent, text):
    """Start a program that selects the option through its environment."""
    environment = {**agent.environment, "HOLDFAST_URL": f"holdfast+unix://{agent.path}", "HOLDFAST_HELD_BY": "agent"}
    return subprocess.Popen([sys.executable, "-c", text], env=environment, stdout=subprocess.PIPE, text=True)


async def until_waiters(client, name, count):
    async with asyncio.timeout(SOON_S):
        async for info in client.watch(name):
            if info.waiters == count:
                return


async def test_agent_holds_ordinary_locks_and_client_holds_the_others(client, name):
    async with client.session() as session:
        for lock, expected in [
            (client.lock(name), "agent"),
            (client.lock(name, shared=True, metadata="text"), "agent"),
            (client.semaphore(name, 3), "agent"),
            (client.lock(name, renew=False), "client"),
            (client.lock(f"{{{name}}}/a", tree=True), "client"),
            (session.lock(name), "client"),
            (client.lock_all([name]), "client"),
        ]:
            async with lock:
                assert (lock.held, lock.held_by) == (True, expected)
                assert await lock.owned()


async def test_option_is_off_by_default_and_has_no_effect_without_agent(service, shared_agent, name):
    for connecting in (
        holdfast.connect(f"holdfast+unix://{shared_agent.path}", service.api_key),
        holdfast.connect(service.url, service.api_key, held_by="agent"),
    ):
        async with connecting as client, client.lock(name) as lock:
            assert lock.held_by == "client"


def test_invalid_option_is_refused_with_its_source(monkeypatch):
    with pytest.raises(InvalidArgument, match="held_by must be 'client' or 'agent', got 'True'"):
        holdfast.connect(held_by=True)
    monkeypatch.setenv("HOLDFAST_HELD_BY", "yes")
    with pytest.raises(InvalidArgument, match="HOLDFAST_HELD_BY must be 'client' or 'agent', got 'yes'"):
        holdfast.connect()


@pytest.mark.long
async def test_reused_name_is_granted_without_the_service(shared_agent, client, rival, name):
    lock, tokens = client.lock(name), []
    for _ in range(10):
        async with lock:
            tokens.append(lock.token)
    assert tokens == sorted(set(tokens))
    status = command(
        "agent", "status", "--listen", str(shared_agent.path), "--json", environment=shared_agent.environment
    )
    assert json.loads(status.stdout)["keys"][0]["granted_here"] > 0
    assert (await rival.try_lock(name)).token > tokens[-1]


async def test_tasks_that_share_a_lock_object_take_turns(client, name):
    lock, inside = client.lock(name), []

    async def work():
        async with lock as mine:
            inside.append(mine.token)
            with pytest.raises(AlreadyHeld):
                await lock.acquire()
            await asyncio.sleep(0)
            assert (inside[-1], mine.held_by) == (mine.token, "agent")

    await asyncio.gather(*(work() for _ in range(20)))
    assert inside == sorted(set(inside))


async def test_cancelled_acquire_leaves_the_queue_and_no_grant(client, rival, name):
    async with rival.lock(name):
        waiting = asyncio.create_task(client.lock(name, ttl=LONG_S).acquire())
        await until_waiters(rival, name, 1)
        waiting.cancel()
        await until_waiters(rival, name, 0)
    for turns in range(1, 30):
        acquiring = asyncio.create_task(client.lock(name, ttl=LONG_S).acquire())
        for _ in range(turns):
            await asyncio.sleep(0)
        if not acquiring.cancel():
            await acquiring.result().release()
    assert await rival.lock(name, wait=SOON_S).acquire()


async def test_stolen_lock_cancels_the_body(client, rival, name):
    async def work():
        nonlocal stealing
        async with client.lock(name, ttl=LONG_S):
            stealing = asyncio.create_task(rival.steal(name, wait=SOON_S))
            await asyncio.sleep(LONG_S)

    stealing = None
    with pytest.raises(LockLost) as caught:
        await work()
    assert caught.value.reason == Reason.STOLEN
    assert (await stealing).held


async def test_release_by_lock_id_through_the_same_client_frees_the_lock(client, rival, name):
    async with client.lock(name) as lock:
        await client.release(lock.id)
        assert not lock.held
        assert await rival.try_lock(name)


@pytest.mark.parametrize("renew", [True, False])
async def test_own_lock_is_lost_when_a_steal_with_now_returns(client, name, renew, monkeypatch):
    monkeypatch.setattr(client._transport.agent.core.pool, "_on_lost", lambda lost: None)  # The notification is late.
    for victim in (client.lock(name), client.lock(name, renew=False)):
        await victim.acquire()
        async with await client.steal(name, now=True, renew=renew):
            assert victim.loss == Reason.STOLEN


async def test_own_lock_is_lost_before_a_break_with_now_is_sent(client, rival, name):
    async def work():
        async with lock:
            entered.set()
            await asyncio.sleep(LONG_S)

    lock, entered = client.lock(name, ttl=LONG_S), asyncio.Event()
    working = asyncio.create_task(work())
    await entered.wait()
    waiting = asyncio.create_task(rival.lock(name).acquire())
    await until_waiters(rival, name, 1)
    breaking = asyncio.create_task(client.force_release(name, now=True))
    await asyncio.sleep(0)
    assert working.cancelling()
    await breaking
    with pytest.raises(LockLost) as caught:
        await working
    assert caught.value.reason == Reason.FORCED
    assert await (await waiting).owned()


def test_own_lock_of_a_thread_is_lost_when_a_break_or_steal_with_now_returns(shared_agent, name, monkeypatch):
    monkeypatch.setattr(AgentCore, "_note_loss", lambda self, lost: None)  # The notification is late.
    with holdfast.sync.connect(f"holdfast+unix://{shared_agent.path}", shared_agent.key) as client:
        lock = client.lock(name).acquire()
        client.force_release(name, now=True)
        assert lock.loss == Reason.FORCED
        for victim in (client.lock(name), client.lock(name, session=client.session())):
            victim.acquire()
            with client.steal(name, now=True):
                assert victim.loss == Reason.STOLEN


async def test_lazy_release_is_eager_if_the_agent_holds_locks_for_the_client(shared_agent, client, name, monkeypatch):
    def cycles():
        with holdfast.sync.connect(url, shared_agent.key, timeout=LONG_S) as blocking, blocking.session() as session:
            for owner in (blocking, session):
                owner.lock(name, release="lazy").acquire().release()
                blocking.try_lock(name).release()

    monkeypatch.setattr(grant, "LAZY_MS", 600_000.0)
    url = f"holdfast+unix://{shared_agent.path}"
    await asyncio.to_thread(cycles)
    for renew in (True, False):
        await (await client.lock(name, renew=renew, release="lazy").acquire()).release()
        await (await client.try_lock(name)).release()


async def test_lazy_release_that_the_agent_forwards_frees_the_lock(shared_agent, rival, name):
    async with holdfast.connect(f"holdfast+unix://{shared_agent.path}", shared_agent.key) as client:
        lock = client.lock(name, ttl=LONG_S, release="lazy")
        for _ in range(3):
            assert await lock.acquire(blocking=False)
            await lock.release()
        assert await rival.lock(name, wait=SOON_S).acquire()


@pytest.mark.long
async def test_known_deadline_stays_about_two_thirds_of_the_ttl_away(client, name):
    lock = client.lock(name, ttl=6)
    for _ in range(3):
        async with lock:
            pass
    await asyncio.sleep(2.4)  # The agent keeps the idle lock without renewing it.
    async with lock:
        left = [lock.remaining()]
        for _ in range(100):
            await asyncio.sleep(0.05)
            left.append(lock.remaining())
    assert min(left[0], sorted(left)[20]) > 3.8


@pytest.mark.long
async def test_agent_of_the_last_release_holds_renews_and_releases_locks(service, rival, name, tmp_path):
    released = {"PYTHONPATH": environment_of(check_out(LAST_RELEASE, tmp_path / "released"))["PYTHONPATH"]}
    with RunningAgent(service, tmp_path / "agent.sock", program=HOLDFAST, **released) as agent:
        async with through(agent) as client:
            lock = client.lock(name, ttl=3, release="lazy")
            for _ in range(5):
                await (await lock.acquire()).release()
            await lock.acquire()
            await asyncio.sleep(4)
            assert (lock.held_by, await lock.owned()) == ("agent", True)
            await rival.force_release(name, now=True)
            assert await lock.lost == Reason.FORCED
            await client.lock(name, ttl=LONG_S).acquire()
        assert await rival.lock(name, wait=SOON_S).acquire()


async def test_close_releases_all_locks_and_fails_pending_acquires(client, rival, name):
    locks = await asyncio.gather(*(client.lock(f"{name}/{number}", ttl=LONG_S).acquire() for number in range(100)))
    await rival.lock(name).acquire()
    waiting = asyncio.create_task(client.lock(name).acquire())
    await until_waiters(rival, name, 1)
    await client.close()
    assert {lock.loss for lock in locks} == {Reason.RELEASED}
    for refused in (waiting, locks[0].acquire(), client.lock(name).acquire()):
        with pytest.raises(ClientClosed):
            await refused
    assert await asyncio.gather(*(rival.lock(lock.name, wait=SOON_S).acquire() for lock in locks))


@pytest.mark.long
async def test_close_in_another_event_loop_releases_the_lock(shared_agent, rival, name):
    text = f"""
import asyncio, time, holdfast
async def take():
    client = await holdfast.connect()
    return client, await client.try_lock({name!r}, ttl={LONG_S})
client, lock = asyncio.run(take())
asyncio.run(client.close())
print(lock.held_by, lock.held, flush=True)
time.sleep({LONG_S})
"""
    with program(shared_agent, text) as process:
        try:
            assert process.stdout.readline() == "agent False\n"
            assert await rival.lock(name, wait=SOON_S).acquire()
        finally:
            process.kill()


async def test_busy_client_holds_locks_itself_until_it_has_calmed_down(client, name, monkeypatch):
    monkeypatch.setattr(aio, "PERIOD_MS", 60_000)
    locks = [client.lock(f"{name}/{number}") for number in range(600)]
    await asyncio.gather(*(lock.acquire() for lock in locks))
    assert [lock.held_by for lock in locks] == ["agent"] * 500 + ["client"] * 100
    await asyncio.gather(*(lock.release() for lock in locks))
    async with locks[0] as lock:
        assert lock.held_by == "client"
    monkeypatch.setattr(aio, "boottime_ms", lambda clock=aio.boottime_ms: clock() + 120_000)
    assert client._transport.agent.admit_acquire(name)


async def test_busy_client_keeps_the_order_of_callers_that_began_in_the_agent(client, name, monkeypatch):
    monkeypatch.setattr(aio, "BUSY_ACQUIRES", 40)
    order = []

    async def work(number):
        async with client.lock(name) as lock:
            order.append((number, lock.held_by))

    await asyncio.gather(*map(work, range(60)))
    assert order == [(number, "agent") for number in range(60)]


@pytest.mark.long
async def test_lock_outlives_its_ttl_even_if_the_clients_tasks_are_cancelled(client, name):
    async with client.lock(name, ttl=3) as lock:
        for task in asyncio.all_tasks():
            if task.get_name() == "holdfast connection":
                task.cancel()
        await asyncio.sleep(8)
        assert await lock.owned()


@pytest.mark.long
async def test_killed_process_frees_its_lock_at_once_although_its_child_lives(shared_agent, rival, name):
    text = f"""
import asyncio, os, time, holdfast
async def main():
    async with holdfast.connect() as client, client.lock({name!r}, ttl={LONG_S}) as lock:
        if not os.fork():
            print(os.getpid(), lock.held, client.closed, flush=True)
            time.sleep({LONG_S})
            os._exit(0)
        await asyncio.sleep({LONG_S})
asyncio.run(main())
"""
    with program(shared_agent, text) as process:
        child, *state = process.stdout.readline().split()
        try:
            assert state == ["False", "True"]
            assert await rival.try_lock(name) is None
            process.kill()
            assert await rival.lock(name, wait=SOON_S).acquire()
        finally:
            process.kill()
            os.kill(int(child), signal.SIGKILL)


@pytest.mark.long
async def test_blocked_event_loop_loses_its_lock_and_does_not_keep_others_waiting(service, client, name):
    seen = []

    async def work():
        async with client.lock(name, ttl=1) as lock:
            with holdfast.sync.connect(service.url, service.api_key) as rival, rival.lock(name, wait=SOON_S):
                seen.append(lock.held)
            await asyncio.sleep(LONG_S)

    with pytest.raises(LockLost, match=r"event loop was blocked|suspended or silent"):
        await work()
    assert seen == [False]


@pytest.mark.long
async def test_grant_that_arrived_while_the_loop_was_blocked_is_usable(client, name):
    async with client.lock(name):
        pass
    acquiring = asyncio.create_task(client.lock(f"{name}/late", ttl=2).acquire())
    await asyncio.sleep(0)
    time.sleep(2.1)  # noqa: ASYNC251 - the test blocks the loop
    assert (await acquiring).held


@pytest.mark.long
async def test_stopped_agent_cancels_the_body_at_the_deadline(agent, name):
    async def work():
        async with client.lock(name, ttl=1):
            agent.process.send_signal(signal.SIGSTOP)
            await asyncio.sleep(SOON_S)

    async with through(agent, timeout=1) as client:
        try:
            with pytest.raises(LockLost):
                await work()
            with pytest.raises(Unavailable):
                await client.try_lock(f"{name}/other")
        finally:
            agent.process.send_signal(signal.SIGCONT)
        async with client.lock(name, wait=SOON_S):
            pass


@pytest.mark.long
async def test_waiter_keeps_its_place_while_the_agent_is_stopped(agent, rival, name, monkeypatch):
    async def take(taker):
        async with taker.lock(name, ttl=LONG_S):
            order.append(taker)

    async def enqueue(taker):
        tasks.append(asyncio.create_task(take(taker)))
        while (await rival.get(name)).waiters < len(tasks):
            await asyncio.sleep(0.01)

    order, tasks = [], []
    async with through(agent) as client, asyncio.timeout(LONG_S):
        async with rival.lock(name, ttl=LONG_S):
            await enqueue(client)
            await enqueue(rival)
            agent.process.send_signal(signal.SIGSTOP)
            with monkeypatch.context() as impatient:
                impatient.setattr(stream, "PING_MS", 0)
                await asyncio.wait(tasks, timeout=3 * stream.CHECK_MS / 1000)
            agent.process.send_signal(signal.SIGCONT)
        await asyncio.gather(*tasks)
    assert order == [client, rival]


@pytest.mark.long
@pytest.mark.parametrize("event", ["reload", "stop", "kill"])
async def test_holder_and_waiter_continue_after_the_agent_is_replaced(agent_that_reloads, rival, name, event):
    def replace():
        if event == "reload":
            agent.reload()
        else:
            agent.stop(signal.SIGKILL if event == "kill" else signal.SIGTERM)
            agent.start()

    agent = agent_that_reloads
    async with through(agent, timeout=20) as client, client.lock(name, ttl=LONG_S) as lock:
        async with rival.lock(f"{name}/busy"):
            waiting = asyncio.create_task(client.lock(f"{name}/busy", ttl=2).acquire())
            await until_waiters(rival, f"{name}/busy", 1)
            await asyncio.to_thread(replace)
            await lock.renew()
            assert await rival.check(name, lock.token)
        await (await waiting).release()


@pytest.mark.long
async def test_acquire_continues_through_a_router_when_the_agent_exits(service, agent, rival, name):
    async with through(agent, f",{service.url}") as client:
        async with rival.lock(name):
            waiting = asyncio.create_task(client.lock(name, ttl=2).acquire())
            await until_waiters(rival, name, 1)
            await asyncio.to_thread(agent.stop)
            await until(lambda: client.connected)
            with pytest.raises(LockTimeout):
                await client.lock(name, wait=0.1).acquire()
        lock = await waiting
        assert lock.held_by == "client"
        await lock.release()
        await asyncio.to_thread(agent.start)
        async with lock:
            assert lock.held_by == "agent"


async def test_blocked_event_loop_stops_relying_on_its_lock_at_max_duration(client, name):
    lock = await client.lock(name, max_duration=0.1).acquire()
    time.sleep(0.11)  # noqa: ASYNC251 - the test blocks the loop
    assert not lock.held


@pytest.mark.long
@pytest.mark.soak
async def test_agent_does_not_renew_for_a_blocked_event_loop_after_max_duration(service, client, name):
    with holdfast.sync.connect(service.url, service.api_key) as rival:
        lock = await client.lock(name, ttl=6, max_duration=0.1).acquire()
        time.sleep(7.5)  # noqa: ASYNC251 - the test blocks the loop
        assert not rival.get(lock.name).held
