"""A real process that holds a lock through the agent and replaces its program."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys

import pytest

from holdfast.errors import LockTimeout
from holdfast_agent.callers import is_memory_gone, open_pagemap
from tests.support.polling import wait_until
from tests.support.seeds import unique_text
from tests.system.integration.running import HOLDFAST

from .conftest import RunningAgent

pytestmark = pytest.mark.suite("test-integration")

PATIENCE_MS = 25_000
HOLDER = """
import ctypes, os, sys, time, holdfast.sync
url, name, ttl, then = sys.argv[1:]
lock = holdfast.sync.connect(url).lock(name, ttl=int(ttl))
assert lock.acquire(timeout=0)
print(lock.token, flush=True)
sys.stdin.readline()
exec(then)
"""
SLEEP = "os.execvp('sleep', ['sleep', '600'])"
RESTART = "os.execv(sys.executable, [*sys.orig_argv[:-1], 'time.sleep(600)'])"
FORK_IN_C = "ctypes.PyDLL(None).fork() or time.sleep(600)"
FORK_WHILE_LISTENING = "lock.lost.wait(0.3); os.fork() or time.sleep(600)"


@pytest.fixture
def name():
    return f"exec/{unique_text()}"


@contextlib.contextmanager
def holder(agent, name, ttl_s, then):
    """Start a program that has the lock, and runs ``then`` when its input is closed."""
    with subprocess.Popen(
        [sys.executable, "-c", HOLDER, f"holdfast+unix://{agent.path}", name, str(ttl_s), then],
        env=agent.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True,
    ) as process:  # fmt: skip
        try:
            assert int(process.stdout.readline())
            yield process
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def test_memory_of_a_process_is_reported_gone_only_after_an_exec():
    with subprocess.Popen(["sh", "-c", "echo; read line; exec sleep 600"], stdin=-1, stdout=-1) as process:
        process.stdout.readline()
        pidfd = os.pidfd_open(process.pid) if hasattr(os, "pidfd_open") else None
        memory = open_pagemap(pidfd)
        try:
            if pidfd is None:
                pytest.skip("this Python has no pidfd_open")
            assert not is_memory_gone(memory)
            process.stdin.close()
            wait_until(lambda: is_memory_gone(memory), "the exec")
            assert process.poll() is None
        finally:
            process.kill()
        os.close(memory)
        os.close(pidfd)


@pytest.mark.long
def test_restarted_program_gets_its_lock_without_waiting(agent, name):
    with holder(agent, name, 600, RESTART) as process:
        process.stdin.close()
        assert int(process.stdout.readline())


@pytest.mark.long
@pytest.mark.parametrize("before", ["pass", FORK_IN_C], ids=["alone", "child with a copy of the socket"])
def test_lock_expires_after_the_exec_of_a_program_that_does_not_connect(agent, name, before):
    with holder(agent, name, 2, f"{before}; {SLEEP}") as process:
        process.stdin.close()
        agent.client().acquire(name, wait_ms=PATIENCE_MS)
        assert process.poll() is None


@pytest.mark.long
def test_connection_opened_just_before_an_exec_does_not_keep_the_lock_alive(agent, name):
    """A child sends the HELLO of that connection, so that the agent reads it after the exec."""
    then = (
        "import socket; from holdfast_common.protocol.messages import Msg; "
        "from holdfast_common.protocol.stream import pack; "
        "[pool] = [it for it in __import__('gc').get_objects() if type(it).__name__ == 'AgentPool']; "
        "late = socket.socket(socket.AF_UNIX); late.connect(url.partition('://')[2]); "
        "ctypes.PyDLL(None).fork() or (time.sleep(0.1), late.send(pack(Msg.HELLO, 0, 1, pool._hello)), "
        "late.recv(1000), os._exit(0)); "
    )
    with holder(agent, name, 2, then + SLEEP) as process:
        process.stdin.close()
        agent.client().acquire(name, wait_ms=PATIENCE_MS)
        assert process.poll() is None


@pytest.mark.long
def test_lock_stays_held_after_an_exec_until_the_new_program_exits(agent, name):
    client = agent.client()
    with holder(agent, name, 600, "os.execvp('sh', ['sh', '-c', 'echo; sleep 600'])") as process:
        process.stdin.close()
        process.stdout.readline()
        with pytest.raises(LockTimeout):
            client.acquire(name, wait_ms=1_500)
    client.acquire(name, wait_ms=PATIENCE_MS)


def test_second_client_of_a_program_that_closed_its_sockets_does_not_get_its_lock(agent, name):
    then = "os.closerange(3, 1000); print(holdfast.sync.connect(url).lock(name).acquire(timeout=0.2), flush=True)"
    with holder(agent, name, 600, f"{then}; time.sleep(600)") as process:
        process.stdin.close()
        assert process.stdout.readline() == b"False\n"


@pytest.mark.long
def test_exec_during_a_reload_is_noticed(agent_that_reloads, name):
    agent = agent_that_reloads
    with holder(agent, name, 600, RESTART) as process:
        agent.reload(meanwhile=process.stdin.close)
        assert int(process.stdout.readline())


@pytest.mark.long
@pytest.mark.parametrize("before", ["pass", FORK_WHILE_LISTENING], ids=["alone", "forked child"])
def test_lock_expires_after_an_exec_that_the_agent_has_no_permission_to_detect(service, tmp_path, name, before):
    """The agent cannot open ``pagemap``, as for a process of another user."""
    (tmp_path / "sitecustomize.py").write_text(
        "import sys\n"
        "def refuse(event, arguments):\n"
        "    if event == 'open' and str(arguments[0]).endswith('/pagemap'):\n"
        "        raise PermissionError\n"
        "sys.addaudithook(refuse)\n"
    )
    path = os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])
    with (
        RunningAgent(service, tmp_path / "agent.sock", program=HOLDFAST, PYTHONPATH=path) as agent,
        holder(agent, name, 2, f"{before}; {SLEEP}") as process,
    ):
        process.stdin.close()
        agent.client().acquire(name, wait_ms=PATIENCE_MS)
        assert process.poll() is None
