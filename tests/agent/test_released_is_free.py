"""A lock whose release through a real agent has returned is free for other clients."""

from __future__ import annotations

import random
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import holdfast.sync
from holdfast_common.protocol.agent import Acquire, AgentMsg, Listen, Release, decode_granted
from tests.support.polling import wait_until

pytestmark = pytest.mark.suite("test-integration")

TIMEOUT_S = 30


@pytest.mark.long
def test_try_from_elsewhere_gets_the_lock_when_a_recall_crosses_its_release(service, agent):
    with (
        holdfast.sync.connect(f"holdfast+unix://{agent.path}", agent.key, timeout=TIMEOUT_S) as here,
        holdfast.sync.connect(service.url, agent.key, timeout=TIMEOUT_S) as elsewhere,
        holdfast.sync.connect(service.url, agent.key, timeout=TIMEOUT_S) as onlooker,
        ThreadPoolExecutor(8) as pool,
    ):
        for number in range(200):
            name, began = f"free/{number}", time.monotonic()
            with here.lock(name):
                round_trip = time.monotonic() - began
                pool.submit(onlooker.get, name)  # This makes the group recall the lock.
                time.sleep(random.uniform(0, min(4 * round_trip, 0.05)))
            lock = elsewhere.try_lock(name)
            assert lock is not None, f"{name} was refused after its release"
            lock.release()


def quiet_grant(client, name):
    """Ask for quiet grants, acquire the lock and return its token."""
    client.ask(AgentMsg.LISTEN, Listen(quiet=True))
    granted = decode_granted(client.ask(AgentMsg.ACQUIRE, Acquire(1, name, 60_000, 0)))
    assert granted.quiet_ms is not None
    return granted.token


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP], ids=["shutdown", "reload"])
def test_agent_writes_attend_before_it_stops_reading(agent_that_reloads, number):
    client = agent_that_reloads.client()
    quiet_grant(client, f"attend/{number}")
    if number == signal.SIGHUP:
        agent_that_reloads.reload()
    else:
        assert agent_that_reloads.stop() == 0
    assert client.stream.recv(100)[4:5] == bytes([AgentMsg.ATTEND])


@pytest.mark.long
def test_quiet_release_that_is_unread_at_shutdown_frees_the_lock(service, agent):
    client = agent.client()
    token = quiet_grant(client, "unread")
    agent.process.send_signal(signal.SIGSTOP)
    client.send(AgentMsg.QUIET_RELEASE, Release("unread", token))
    agent.process.send_signal(signal.SIGTERM)
    assert agent.stop(signal.SIGCONT) == 0
    with holdfast.sync.connect(service.url, agent.key, timeout=TIMEOUT_S) as elsewhere:
        wait_until(lambda: not elsewhere.get("unread").held, "the lock to be free")
