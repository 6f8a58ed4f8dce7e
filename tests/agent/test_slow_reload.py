"""Reloads of a real agent while the service is slow to respond."""

import secrets
import threading
import time
from itertools import pairwise

import pytest

from holdfast_common.protocol.agent import Acquire, AgentMsg, LeaseQuery, Release, decode_held
from holdfast_common.protocol.messages import Msg
from holdfast_common.protocol.stream import pack
from tests.support.polling import wait_until
from tests.support.proxy import Proxy
from tests.system.integration.running import HOLDFAST

from .conftest import RunningAgent

pytestmark = pytest.mark.long

TTL_MS = 600_000


class Gate(Proxy):
    """A proxy that holds all data back while it is closed."""

    def __init__(self):
        super().__init__()
        self.is_open = threading.Event()
        self.is_open.set()

    def should_cut(self, connection, data, *, is_request):
        return not self.is_open.wait(60)


@pytest.fixture
def gate():
    with Gate() as proxy:
        yield proxy
        proxy.is_open.set()


@pytest.fixture
def agent(service, gate, tmp_path):
    url = f"holdfast://127.0.0.1:{gate.forward(service.url.removeprefix('holdfast://'))}"
    with RunningAgent(service, tmp_path / "agent.sock", program=HOLDFAST, HOLDFAST_URL=url) as running:
        yield running
        gate.is_open.set()


def test_process_gets_its_deadlines_during_a_reload_that_is_refused(agent, gate):
    name, client = secrets.token_hex(8), agent.client()
    token, _ = client.acquire(name, TTL_MS)
    gate.is_open.clear()
    client.send(AgentMsg.ACQUIRE, Acquire(100, f"{name}/other", TTL_MS, 60_000))  # The reload waits for this one.
    client.ask(Msg.PING)
    agent.begin_reload()
    served_s = []

    def is_refused():
        fresh = agent.client(client.identity)
        assert client.look(name, token)
        assert fresh.look(name, token)
        fresh.close()
        served_s.append(time.monotonic())
        return "not reloaded: the service does not answer" in agent.said()

    wait_until(is_refused, "the end of the reload", 60)
    assert max(later - earlier for earlier, later in pairwise(served_s)) < 4, "the reload waits for 5 s"


def test_renewal_that_is_pending_at_a_reload_gets_its_response_from_the_next_run(agent, gate):
    name, client = secrets.token_hex(8), agent.client()
    token, _ = client.acquire(name, TTL_MS)
    gate.is_open.clear()
    renewal = client.send(AgentMsg.LOOK, LeaseQuery(name, token, renew=True))
    client.ask(Msg.PING)
    agent.begin_reload()
    agent.wait_until_ready()
    gate.is_open.set()
    assert decode_held(client.answer(renewal)).token == token
    client.ask(AgentMsg.RELEASE, Release(name, token))


def test_process_that_does_not_read_is_disconnected_so_that_the_reload_succeeds(agent):
    name, client = secrets.token_hex(8), agent.client()
    token, _ = client.acquire(name, TTL_MS)
    client.stream.settimeout(1)
    with pytest.raises(TimeoutError):  # The agent stops reading once the responses have filled the socket.
        client.stream.sendall(pack(Msg.PING, 0, 0, b"") * 1_000_000)
    agent.begin_reload()
    agent.wait_until_ready()
    assert agent.client(client.identity).look(name, token)
