"""Tests for the locks and pending calls that a real agent leaves to the next one."""

import asyncio
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from urllib.parse import urlsplit

import pytest

import holdfast.sync
from holdfast._util.clock import boottime_ms
from holdfast.errors import OutcomeUnknown
from holdfast_common.protocol.agent import Acquire, AgentMsg, ClaimedHold, LeaseQuery
from holdfast_common.protocol.security.lockid import LockID
from tests.support.polling import wait_until
from tests.support.proxy import Proxy

from .conftest import RunningAgent

pytestmark = pytest.mark.long


@pytest.fixture
def proxy():
    with Proxy() as proxy:
        yield proxy


@pytest.fixture
def agent(service, proxy, tmp_path):
    url = f"holdfast://127.0.0.1:{proxy.forward(urlsplit(service.url).netloc)}"
    with RunningAgent(service, tmp_path / "agent.sock", HOLDFAST_URL=url) as agent:
        yield agent


@pytest.mark.parametrize("renew", [False, True])
def test_lock_survives_shutdowns_during_its_renewals(service, proxy, agent, renew):
    """The first agent has granted the lock, and the second has adopted it."""
    name = f"pending/{renew}"

    def stop_once_extended(seconds):
        wait_until(lambda: operator.get(name).holders[0].remaining > seconds - 100, "the service to extend the lock")
        return agent.stop()

    with (
        holdfast.sync.connect(service.url, service.api_key) as operator,
        holdfast.sync.connect(agent.url, agent.key, timeout=30) as client,
        ThreadPoolExecutor(1) as pool,
        client.lock(name, ttl=300, renew=renew) as lock,
    ):
        for seconds in (600, 900):
            proxy.drop_responses()
            stopped = pool.submit(stop_once_extended, seconds)
            with pytest.raises(OutcomeUnknown):
                lock.extend(seconds)
            assert stopped.result() == 0
            assert lock.held
            proxy.reset()
            agent.start()
            lock.renew()
            assert operator.check(name, lock.token)


def test_release_waits_for_the_next_agent(service, proxy, agent):
    def restart_once_released():
        wait_until(lambda: not operator.get("pending/release").held, "the service to release the lock")
        assert agent.stop() == 0
        proxy.reset()
        agent.start()

    with (
        holdfast.sync.connect(service.url, service.api_key) as operator,
        holdfast.sync.connect(agent.url, agent.key, timeout=30) as client,
        ThreadPoolExecutor(1) as pool,
    ):
        lock = client.lock("pending/release", ttl=300).acquire()
        proxy.drop_responses()
        restarted = pool.submit(restart_once_released)
        lock.release()
        restarted.result()


def test_acquire_that_waits_for_its_login_goes_to_the_next_agent(proxy, agent):
    def restart_during_login():
        wait_until(lambda: proxy.connections, "the agent to log in")
        assert agent.stop() == 0
        proxy.reset()
        agent.start()

    assert not proxy.connections
    proxy.drop_responses()
    with holdfast.sync.connect(agent.url, agent.key, timeout=30, lazy=True) as client, ThreadPoolExecutor(1) as pool:
        restarted = pool.submit(restart_during_login)
        with client.lock("pending/login") as lock:
            restarted.result()
            assert lock.held


@pytest.mark.parametrize("successor_stays", [True, False])
def test_replaced_agent_leaves_a_reclaimed_lock_alone_when_it_resumes(service, agent, successor_stays):
    """On the first agent's clock the lock has expired, but its process relies on it through the second agent."""
    name, ttl_ms = f"replaced/{successor_stays}", 5_000
    first = agent.client()
    first.ask(AgentMsg.LISTEN)
    token, _ = first.acquire(name, ttl_ms)
    with holdfast.sync.connect(service.url, service.api_key) as operator, ExitStack() as cleanup:
        assert operator.get(name).held  # This ends the delegation.
        lock_id = LockID(first.welcome.tenant, name, token).text(first.welcome.signing_key)
        agent.process.send_signal(signal.SIGSTOP)
        cleanup.callback(agent.process.send_signal, signal.SIGCONT)
        os.waitid(os.P_PID, agent.process.pid, os.WSTOPPED)
        expired_ms = boottime_ms() + ttl_ms
        operator.renew(lock_id, ttl=300)  # The second agent may be slow to start.
        agent.path.unlink()
        agent.path.with_name("agent.sock.lock").unlink()
        successor = cleanup.enter_context(RunningAgent(service, agent.path))
        (claimed,) = successor.client().claim(first.welcome.identity, ClaimedHold(name, token, 300_000))
        assert claimed.remaining_ms > 200_000
        if not successor_stays:
            assert successor.stop() == 0
        wait_until(lambda: boottime_ms() > expired_ms, "the first agent's deadline")
        query = first.send(AgentMsg.LOOK, LeaseQuery(name, token))
        assert agent.stop(signal.SIGCONT) == 69
        for read_loss in (first.lost, lambda: first.answer(query)):
            with pytest.raises(ConnectionError):
                read_loss()
        operator.release(lock_id)
        assert operator.try_lock(name) is None


def test_replaced_agent_sends_no_acquire_to_the_service_when_it_resumes(service, agent):
    """The next agent would have to reclaim such a grant, which would then stay busy after its release."""
    name = "replaced/unread"
    first = agent.client()
    agent.process.send_signal(signal.SIGSTOP)
    with ExitStack() as cleanup:
        cleanup.callback(agent.process.send_signal, signal.SIGCONT)
        os.waitid(os.P_PID, agent.process.pid, os.WSTOPPED)
        agent.path.unlink()
        agent.path.with_name("agent.sock.lock").unlink()
        successor = cleanup.enter_context(RunningAgent(service, agent.path))
        acquire = first.send(AgentMsg.ACQUIRE, Acquire(1, name, 300_000, 0))
        assert agent.stop(signal.SIGCONT) == 69
        with pytest.raises(ConnectionError):
            first.answer(acquire)
        token, _ = successor.client().acquire(name)
        assert token


async def test_client_that_is_closed_while_it_reconnects_through_the_agent_leaves_no_lock_held(service, proxy, agent):
    """The connection can open while ``close()`` waits for the agent to release the other lock."""
    names = [f"closing/{number}" for number in range(10)]
    for name in names:
        client = await holdfast.connect(f"holdfast+unix://{agent.path}", agent.key, held_by="agent")
        await client.lock("closing/other", ttl=300).acquire()
        await client.get(name)
        is_lost = asyncio.Event()
        client.on_connection(lambda _, event=is_lost: event.set())
        proxy.reset()
        await is_lost.wait()
        acquire = asyncio.create_task(client.lock_all([name], ttl=300).acquire())
        await asyncio.sleep(0)
        await client.close()
        with pytest.raises(holdfast.ClientClosed):
            await acquire
    async with holdfast.connect(service.url, service.api_key) as operator:
        assert not [name for name in names if (await operator.get(name)).held]
