"""Tests for the agent's socket file, its directory and its lock file."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import stat
import subprocess

import pytest

from holdfast.errors import InvalidArgument, Unavailable
from holdfast_agent.listening import FAILURES_MAX, PATH_BYTES_MAX, ListeningSockets
from tests.support.polling import wait_until
from tests.system.integration.running import HOLDFAST

from .conftest import RunningAgent, answers


@pytest.fixture
def path(tmp_path_factory):
    return tmp_path_factory.mktemp("socket") / "run" / "holdfast" / "agent.sock"


@pytest.fixture
def keep():
    """Close a ``ListeningSockets`` at the end of the test."""
    kept = []
    yield lambda listening: kept.append(listening) or listening
    for listening in kept:
        close(listening)


def close(listening):
    os.close(listening.lock_fd)
    for each in listening.sockets:
        each.close()


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


def listening_socket(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    stream = socket.socket(socket.AF_UNIX)
    stream.bind(str(path))
    stream.listen()
    return stream


def restore(listening):
    listening.restore(lambda sockets: None)


@pytest.mark.parametrize("umask", [0o000, 0o077])
def test_missing_folders_are_made_reachable_but_not_writable_for_others(keep, path, umask):
    before = os.umask(umask)
    try:
        keep(ListeningSockets.start(path, 0o660))
    finally:
        os.umask(before)
    assert [mode_of(each) for each in (path, path.parent, path.parent.parent)] == [0o660, 0o755, 0o755]


def test_stale_socket_is_replaced_and_its_folder_keeps_its_mode(keep, path):
    listening_socket(path).close()
    path.parent.chmod(0o700)
    keep(ListeningSockets.start(path, 0o600))
    assert (answers(path), mode_of(path.parent)) == (True, 0o700)


def test_regular_file_at_the_path_is_refused_and_kept(path):
    path.parent.mkdir(parents=True)
    path.write_text("data")
    with pytest.raises(InvalidArgument, match="is not a socket"):
        ListeningSockets.start(path, 0o600)
    with pytest.raises(InvalidArgument, match="cannot listen at"):
        ListeningSockets.start(path / "agent.sock", 0o600)
    assert ([*path.parent.iterdir()], path.read_text()) == ([path], "data")


def test_socket_path_that_is_too_long_is_refused(keep, path):
    longest = path.with_name("s" * (PATH_BYTES_MAX - len(str(path.parent)) - 1))
    with pytest.raises(InvalidArgument, match="at most 107 bytes, got 108"):
        ListeningSockets.start(longest.with_name(longest.name + "s"), 0o600)
    assert not path.parent.exists()
    keep(ListeningSockets.start(longest, 0o600))


@pytest.mark.parametrize("removed", ["agent.sock", "agent.sock.lock", "folder"])
def test_removed_socket_and_lock_files_are_recreated(keep, path, removed):
    listening = keep(ListeningSockets.start(path, 0o660))
    shutil.rmtree(path.parent) if removed == "folder" else path.with_name(removed).unlink()
    restore(listening)
    assert (answers(path), mode_of(path)) == (True, 0o660)
    assert path.with_name("agent.sock.lock").read_text() == f"{os.getpid()}\n"
    listening.remove()
    assert not path.exists()


def test_second_agent_does_not_replace_a_live_socket_whose_lock_file_was_removed(keep, path):
    first = keep(ListeningSockets.start(path, 0o600))
    before = path.stat()
    path.with_name("agent.sock.lock").unlink()
    with pytest.raises(Unavailable, match="another agent serves"):
        ListeningSockets.start(path, 0o600)
    restore(first)
    assert os.path.samestat(path.stat(), before)


def test_old_agent_does_not_remove_the_socket_of_its_successor(keep, path):
    first = keep(ListeningSockets.start(path, 0o600))
    shutil.rmtree(path.parent)
    keep(ListeningSockets.start(path, 0o600))
    with pytest.raises(Unavailable, match="another agent serves"):
        restore(first)
    first.remove()
    assert answers(path)


def test_path_is_taken_over_only_once_another_agent_has_locked_it(keep, path):
    first = keep(ListeningSockets.start(path, 0o600))
    shutil.rmtree(path.parent)
    assert not first.is_taken_over()
    path.parent.mkdir()
    path.with_name("agent.sock.lock").touch()  # A full disk leaves such a file.
    assert not first.is_taken_over()
    second = keep(ListeningSockets.start(path, 0o600))
    assert (first.is_taken_over(), second.is_taken_over()) == (True, False)


@pytest.mark.parametrize("second_has_served", [False, True])
def test_failed_start_neither_takes_the_path_over_nor_hides_a_takeover(keep, path, second_has_served):
    first = keep(ListeningSockets.start(path, 0o600))
    shutil.rmtree(path.parent)
    for has_served in (second_has_served, False):
        other = ListeningSockets.start(path, 0o600)
        other.remove() if has_served else other.undo_start()
        close(other)
    assert first.is_taken_over() == second_has_served


def test_agent_gives_up_if_a_regular_file_stays_at_its_path(keep, path):
    listening = keep(ListeningSockets.start(path, 0o600))
    path.unlink()
    path.write_text("data")
    for _ in range(FAILURES_MAX - 1):
        restore(listening)
    with pytest.raises(InvalidArgument, match="is not a socket"):
        restore(listening)
    listening.remove()
    assert path.read_text() == "data"


def test_socket_from_systemd_is_recreated_with_the_same_mode_if_it_is_removed(keep, path):
    activated = listening_socket(path)
    path.chmod(0o666)
    lock = os.open(path.with_name("agent.sock.lock"), os.O_RDWR | os.O_CREAT)
    listening = keep(ListeningSockets.from_descriptors(lock, activated.detach(), 0o600, is_own=False))
    restore(listening)
    listening.remove()
    assert (len(listening.sockets), answers(path)) == (1, True)
    path.unlink()
    restore(listening)
    assert (len(listening.sockets), answers(path), mode_of(path)) == (2, True, 0o666)


@pytest.mark.long
def test_agent_recreates_its_removed_socket_and_keeps_its_locks_across_reloads(service, tmp_path):
    with RunningAgent(service, tmp_path / "agent.sock", program=HOLDFAST) as agent:
        client = agent.client()
        token, _ = client.acquire("socket/removed")
        for then in (lambda: None, agent.reload, lambda: None):
            agent.path.unlink()
            then()
            wait_until(lambda: answers(agent.path), "the new socket")
            assert agent.client().welcome.identity == client.welcome.identity
        client.release("socket/removed", token)
    assert not agent.path.exists()


@pytest.mark.long
def test_running_agent_exits_when_another_agent_takes_over_its_socket_path(keep, agent):
    agent.process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, agent.process.pid, os.WSTOPPED)
    agent.path.unlink()
    agent.path.with_name("agent.sock.lock").unlink()
    keep(ListeningSockets.start(agent.path, 0o600))
    assert agent.stop(signal.SIGCONT) == 69
    assert answers(agent.path)


@pytest.mark.long
def test_agent_continues_if_another_one_fails_to_start_at_its_removed_socket(agent):
    agent.process.send_signal(signal.SIGSTOP)
    try:
        os.waitid(os.P_PID, agent.process.pid, os.WSTOPPED)
        agent.path.unlink()
        agent.path.with_name("agent.sock.lock").unlink()
        with socket.create_server(("127.0.0.1", 0)) as taken:
            command = [HOLDFAST, "agent", "--listen", str(agent.path), f"--metrics=127.0.0.1:{taken.getsockname()[1]}"]
            failed = subprocess.run(command, env=agent.environment, capture_output=True, timeout=60, check=False)
    finally:
        agent.process.send_signal(signal.SIGCONT)
    assert (failed.returncode, b"cannot listen on" in failed.stderr) == (69, True)
    wait_until(lambda: agent.is_ready() and answers(agent.path), "the new socket")
