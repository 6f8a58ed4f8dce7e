"""Tests with real processes and a real agent: what happens to locks when either one exits, stops or forks."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import holdfast
import holdfast.sync
from holdfast.cluster import LocalCluster
from holdfast.errors import LockLost, LockTimeout, Throttled, Unauthenticated
from holdfast_agent.callers import SO_PEERPIDFD
from holdfast_agent.connection import UNSENT_BYTES_MAX
from holdfast_common.protocol.agent import Acquire, AgentMsg, ClaimedHold, decode_held
from holdfast_common.protocol.frames import Options, Reason
from holdfast_common.protocol.messages import Msg
from holdfast_common.protocol.stream import Connection, pack
from tests.support.polling import wait_until
from tests.support.seeds import unique_text
from tests.system.integration.running import HOLDFAST
from tests.system.integration.running import holdfast as command

from .client import AgentClient
from .conftest import RunningAgent, answers

pytestmark = pytest.mark.suite("test-integration")

LONG_MS = 60_000
SOON_S = 10.0
"""A time limit that is much shorter than the leases in these tests."""


@pytest.fixture
def name() -> str:
    return f"agent/{unique_text()}"


@contextlib.contextmanager
def holder(agent: RunningAgent, name: str, ttl_ms: int = LONG_MS, then: str = "") -> Iterator[subprocess.Popen[str]]:
    """Start another process that holds the lock and then runs ``then``, for example to fork a child."""
    program = [sys.executable, "-m", "tests.agent.client", str(agent.path), name, str(ttl_ms), then]
    with subprocess.Popen(program, env=agent.environment, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        child = int(process.stdout.readline())
        yield process
        process.kill()
        if then:
            os.kill(child, signal.SIGKILL)


@pytest.mark.parametrize("then", ["", "fork"])
def test_locks_of_killed_process_are_released_immediately(agent: RunningAgent, name: str, then: str) -> None:
    """This also holds if a surviving child has copies of the process's sockets."""
    client = agent.client()
    with holder(agent, name, then=then) as process:
        waiting = client.send(AgentMsg.ACQUIRE, Acquire(1, name, LONG_MS, LONG_MS))
        began = time.monotonic()
        process.kill()
        assert decode_held(client.answer(waiting)).token
        assert time.monotonic() - began < SOON_S


def can_make_containers() -> bool:
    one, other = socket.socketpair()
    with one, other, contextlib.suppress(OSError):
        os.close(one.getsockopt(socket.SOL_SOCKET, SO_PEERPIDFD))
        return os.geteuid() == 0 and shutil.which("unshare") is not None
    return False


@pytest.mark.skipif(not can_make_containers(), reason="needs root, unshare and Linux 6.5")
def test_agent_in_container_detects_exit_of_outside_process(service: LocalCluster, tmp_path: Path, name: str) -> None:
    path = tmp_path / "agent.sock"
    environment = {**os.environ, **service.environment}
    program = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child", HOLDFAST, "agent", "--listen", str(path)]
    with subprocess.Popen(program, env=environment, stderr=subprocess.DEVNULL) as container:
        wait_until(lambda: answers(path), "the agent")
        client = AgentClient(path, service.api_key)
        words = [sys.executable, "-m", "tests.agent.client", str(path), name, str(LONG_MS), ""]
        with subprocess.Popen(words, env=environment, stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            assert process.stdout.readline()
            process.kill()
            began = time.monotonic()
            client.acquire(name, wait_ms=LONG_MS)
            assert time.monotonic() - began < SOON_S
        client.close()
        container.kill()


@pytest.mark.long
def test_closing_socket_does_not_release_lock(agent: RunningAgent, name: str) -> None:
    client, other = agent.client(), agent.client()
    token, _ = client.acquire(name, ttl_ms=4_000)
    client.close()
    with pytest.raises(LockTimeout):
        other.acquire(name, wait_ms=5_000)
    again = agent.client(client.identity)
    assert again.look(name, token)
    again.release(name, token)
    assert other.acquire(name)[0] > token


@pytest.mark.parametrize("unread", [False, True])
async def test_kernel_reports_that_a_process_closed_its_socket_without_reading_the_response(unread: bool) -> None:
    ended: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    stream = Connection(lambda *_: None, lambda _, error: ended.set_result(error))
    await asyncio.get_running_loop().connect_accepted_socket(lambda: stream, ours)
    stream.send(AgentMsg.DONE, 0, 1, b"")
    stream.flush()
    if not unread:
        theirs.recv(100)
    theirs.close()
    assert isinstance(await ended, ConnectionResetError) is unread


def test_processes_reclaim_locks_after_agent_crash(agent: RunningAgent, name: str) -> None:
    client = agent.client()
    token, _ = client.acquire(name, ttl_ms=10_000)
    agent.stop(signal.SIGKILL)
    with pytest.raises(ConnectionError):
        client.look(name, token)
    agent.start()
    again, other = agent.client(client.identity), agent.client()
    assert again.welcome.identity != client.welcome.identity
    (claimed,) = again.claim(client.welcome.identity, ClaimedHold(name, token, 10_000))
    assert claimed.remaining_ms > 8_000
    with pytest.raises(LockTimeout):
        other.acquire(name, wait_ms=11_000)
    again.release(name, token)
    assert other.acquire(name, wait_ms=LONG_MS)[0] > token


def test_processes_reclaim_locks_after_agent_restart(agent: RunningAgent, name: str) -> None:
    client, waiting = agent.client(), agent.client()
    token, _ = client.acquire(name)
    waiting.send(AgentMsg.ACQUIRE, Acquire(1, name, LONG_MS, LONG_MS))
    assert agent.stop() == 0
    assert not agent.path.exists()
    agent.start()
    again = agent.client(client.identity)
    (claimed,) = again.claim(client.welcome.identity, ClaimedHold(name, token, 30_000))
    assert claimed.remaining_ms > 20_000


def test_reload_keeps_locks_and_queue_positions(agent_that_reloads: RunningAgent, name: str) -> None:
    agent = agent_that_reloads
    client, waiting, later = agent.client(), agent.client(), agent.client()
    token, _ = client.acquire(name)
    asked = waiting.send(AgentMsg.ACQUIRE, Acquire(1, name, LONG_MS, LONG_MS))
    waiting.ask(Msg.PING)
    agent.reload(meanwhile=lambda: client.look(name, token))
    asked_later = later.send(AgentMsg.ACQUIRE, Acquire(1, name, LONG_MS, LONG_MS))
    assert agent.client().welcome.identity == client.welcome.identity
    assert client.look(name, token)
    client.release(name, token)
    second = decode_held(waiting.answer(asked)).token
    assert second > token
    waiting.release(name, second)
    assert decode_held(later.answer(asked_later)).token > second


@pytest.mark.long
def test_idle_lock_can_be_acquired_after_a_reload(agent_that_reloads: RunningAgent, name: str) -> None:
    """The agent grants it itself only if the reload was quick, and otherwise returns it to the service first."""
    agent = agent_that_reloads
    client = agent.client()
    tokens = []
    for _ in range(2):
        tokens.append(client.acquire(name)[0])
        client.release(name, tokens[-1])
    agent.reload()
    assert client.acquire(name)[0] > tokens[-1]
    done = command("agent", "status", "--listen", str(agent.path), "--json", environment=agent.environment)
    (key,) = json.loads(done.stdout)["keys"]
    assert (key["granted"], key["idle"]) == (3, 0)


@pytest.mark.long
def test_process_exit_during_reload_is_detected(agent_that_reloads: RunningAgent, name: str) -> None:
    agent = agent_that_reloads
    client = agent.client()
    with holder(agent, name) as process:
        agent.process.send_signal(signal.SIGHUP)
        process.kill()
        assert client.acquire(name, wait_ms=LONG_MS)[0]


@pytest.mark.long
def test_agent_keeps_running_if_asked_to_reload_into_a_broken_version(
    service: LocalCluster, tmp_path: Path, name: str
) -> None:
    path = os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])
    with RunningAgent(service, tmp_path / "agent.sock", program=HOLDFAST, PYTHONPATH=path) as agent:
        client = agent.client()
        token, _ = client.acquire(name)
        (tmp_path / "holdfast.py").write_text("raise ImportError")
        agent.process.send_signal(signal.SIGHUP)
        wait_until(lambda: "not reloaded: the installed release cannot be run" in agent.said(), "the log")
        client.release(name, token)


def test_reload_with_invalid_settings_keeps_agent_running(service: LocalCluster, tmp_path: Path) -> None:
    settings = tmp_path / "agent.toml"
    settings.write_text("[agent]\nidle-locks = 5\n")
    with RunningAgent(service, tmp_path / "agent.sock", "--config", str(settings)) as agent:
        assert '"idle-locks": 5' in agent.said().splitlines()[0]
        settings.write_text("[agent]\nidle-lox = 5\n")
        agent.process.send_signal(signal.SIGHUP)
        wait_until(lambda: "did you mean idle-locks?" in agent.said(), "the log")
        agent.client()


def test_second_agent_on_same_socket_does_not_start(agent: RunningAgent) -> None:
    done = command("agent", "--listen", str(agent.path), environment=agent.environment)
    assert done.returncode == 69
    assert f"another agent serves {agent.path}: process {agent.process.pid}" in done.stderr
    agent.client()


def test_listener_is_notified_of_lost_lock(agent: RunningAgent, name: str) -> None:
    client, thief = agent.client(), agent.client()
    token, _ = client.acquire(name)
    client.ask(AgentMsg.LISTEN)
    stealing = thief.send(AgentMsg.ACQUIRE, Acquire(1, name, LONG_MS, LONG_MS, options=Options(steal=True, reason="x")))
    told = client.lost()
    assert (told.name, told.token, told.text) == (name, token, "x")
    with pytest.raises(LockLost) as lost:
        client.release(name, token)
    assert lost.value.reason == Reason.STOLEN
    assert decode_held(thief.answer(stealing)).token > token


def test_wrong_api_keys_are_rejected_and_then_throttled(agent: RunningAgent) -> None:
    wrong = f"hf_{'a' * 12}_{'b' * 43}"
    agent.client()
    for _ in range(5):
        with pytest.raises(Unauthenticated):
            agent.client(key=wrong)
    with pytest.raises(Throttled, match="too many wrong API keys"):
        agent.client(key=wrong)
    agent.client()  # A valid key is always accepted.


def test_valid_key_is_accepted_after_the_same_user_has_sent_many_wrong_ones(agent: RunningAgent) -> None:
    for _ in range(7):
        with pytest.raises((Unauthenticated, Throttled)):
            agent.client(key=f"hf_{'a' * 12}_{'c' * 43}")
    agent.client()


def test_non_protocol_data_is_rejected(agent: RunningAgent) -> None:
    for sent in (b"GET / HTTP/1.1\r\n\r\n", pack(Msg.PING, 0, 1, b""), pack(Msg.HELLO, 0, 1, b"\xc1")):
        with socket.socket(socket.AF_UNIX) as stream:
            stream.connect(str(agent.path))
            stream.sendall(sent)
            assert stream.recv(1000)[4] == Msg.REFUSED
            assert not stream.recv(1)


def test_agent_stops_reading_from_process_that_ignores_responses(agent: RunningAgent, name: str) -> None:
    deaf, other = agent.client(), agent.client()
    deaf.stream.settimeout(1.0)
    pings, sent = pack(Msg.PING, 0, 1, b"") * 10_000, 0
    with pytest.raises(TimeoutError):
        while sent < 100 * UNSENT_BYTES_MAX:
            sent += deaf.stream.send(pings)
    assert other.acquire(name)[0]


# Options.


def test_process_without_api_key_uses_key_file(service: LocalCluster, tmp_path: Path, name: str) -> None:
    file = tmp_path / "key"
    file.write_text(service.api_key + "\n")
    options = ("--key-file", f"{os.getuid()}:{file}", "--mode", "660")
    with RunningAgent(service, tmp_path / "agent.sock", *options) as agent:
        assert agent.path.stat().st_mode & 0o777 == 0o660
        assert agent.client(key="").acquire(name)[0]


def test_error_for_a_missing_api_key_explains_the_fix(agent: RunningAgent) -> None:
    with pytest.raises(Unauthenticated, match=f"--key-file {os.getuid()}:FILE"):
        agent.client(key="")


@pytest.mark.parametrize(
    ("arguments", "code", "told"),
    [
        (("--mode", "999"), 64, "--mode"),
        (("--key-file", "ada:key"), 64, "UID:FILE"),
        (("--key-file", f"hf_{'a' * 12}_{'b' * 43}"), 64, "not the key itself"),
        (("--key-file", "1:/no/such/file"), 64, "cannot be read"),
    ],
)
def test_invalid_options_are_reported(service: LocalCluster, arguments: tuple[str, ...], code: int, told: str) -> None:
    done = command("agent", *arguments, environment={**os.environ, **service.environment})
    assert done.returncode == code, done.stderr
    assert told in done.stderr


@pytest.mark.long
def test_uvloop_need_not_be_installed(service: LocalCluster, tmp_path: Path, name: str) -> None:
    (tmp_path / "uvloop.py").write_text("raise ModuleNotFoundError")
    path = os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])
    with RunningAgent(service, tmp_path / "agent.sock", program=HOLDFAST, PYTHONPATH=path) as agent:
        client = agent.client()
        token, _ = client.acquire(name)
        agent.reload()
        with holder(agent, f"{name}/2") as process:
            process.kill()
            assert client.acquire(f"{name}/2", wait_ms=LONG_MS)
        client.release(name, token)


def test_agent_listens_on_socket_from_holdfast_url(service: LocalCluster, tmp_path: Path) -> None:
    path = tmp_path / "agent.sock"
    settings = {**os.environ, **service.environment, "HOLDFAST_URL": f"holdfast+unix://{path}"}
    done = command("agent", environment=settings)
    assert (done.returncode, "needs a router address" in done.stderr) == (78, True)
    settings["HOLDFAST_URL"] += f",{service.url}"
    with subprocess.Popen([HOLDFAST, "agent"], env=settings, stderr=subprocess.DEVNULL) as process:
        wait_until(lambda: answers(path), "the agent")
        assert command("lock", "by-url", "--", "true", environment=settings).returncode == 0
        assert f"pid {process.pid}" in command("agent", "status", environment=settings).stdout
        process.terminate()


@pytest.mark.long
def test_agent_accepts_a_listening_socket_from_systemd(service: LocalCluster, tmp_path: Path, name: str) -> None:
    """A client that connects while no agent is running waits for the next one."""
    path = tmp_path / "passed.sock"
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(str(path))
        listening.listen()
        program = (
            "import os, sys; os.dup2(int(sys.argv[1]), 3); os.environ['LISTEN_PID'] = str(os.getpid()); "
            "os.environ['LISTEN_FDS'] = '1'; from holdfast.cli import main; sys.exit(main(['agent']))"
        )
        for _ in range(2):
            process = subprocess.Popen(
                [sys.executable, "-c", program, str(listening.fileno())],
                env={**os.environ, **service.environment}, pass_fds=[listening.fileno()], stderr=subprocess.DEVNULL,
            )  # fmt: skip
            client = AgentClient(path, service.api_key)
            client.release(name, client.acquire(name)[0])
            client.close()
            process.send_signal(signal.SIGTERM)
            assert process.wait(20) == 0
            assert path.exists()


def test_status_shows_processes_without_secrets(agent: RunningAgent, name: str) -> None:
    client = agent.client()
    client.acquire(name)
    done = command("agent", "status", "--listen", str(agent.path), "--json", environment=agent.environment)
    found = json.loads(done.stdout)
    assert found["pid"] == agent.process.pid
    assert found["processes"] == [{"pid": os.getpid(), "uid": os.getuid(), "connections": 1, "held": 1, "awaited": 0}]
    assert [(key["key"], key["held"]) for key in found["keys"]] == [(agent.key.split("_")[1], 1)]
    assert agent.key not in done.stdout
    shown = command("agent", "status", "--listen", str(agent.path), environment=agent.environment)
    assert str(os.getpid()) in shown.stdout
    agent.stop()
    gone = command("agent", "status", "--listen", str(agent.path), environment=agent.environment)
    assert (gone.returncode, gone.stderr.count("\n")) == (69, 1)


# Ordinary SDKs.


async def test_the_asyncio_client_works_through_the_agent(agent: RunningAgent, name: str) -> None:
    url = f"holdfast+unix://{agent.path}"
    async with holdfast.connect(url, agent.key) as client:
        async with (
            client.session(ttl=10) as session,
            session.lock(name),
            client.lock(f"{name}/2", metadata=b"x" * 1000),
        ):
            assert {info.name async for info in client.list(name)} == {name, f"{name}/2"}
            assert await client.try_lock(name) is None
        locks = [client.lock(f"{name}/{number}") for number in range(500)]
        await asyncio.gather(*(lock.acquire() for lock in locks))
        assert len([info async for info in client.list(name)]) == 500
    async with holdfast.connect(url, agent.key) as client:
        assert [info async for info in client.list(name)] == []
