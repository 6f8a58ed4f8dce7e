"""A real node whose watchdog counts a minute in three seconds. The node has no majority in any of these tests."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time

import psutil
import pytest

from holdfast_shard.formation import new_formation, write_directory
from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.support.ports import free_ports

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="the tests need /proc"),
    pytest.mark.suite("test-integration"),
]

BEYOND_LIMIT_S = 5
NODE = """
import asyncio, ctypes, os, sys, time
from holdfast_shard import __main__ as command
from holdfast_shard.node.watchdog import progress

def sync(disk, *seconds):
    for each in seconds:
        os.fsync = lambda _: time.sleep(each)
        disk.sync_directory()

class Node(command.Node):
    def __init__(self, environment, *arguments, **options):
        time.sleep({start_s})
        super().__init__(environment, *arguments, **options)
        names = globals() | dict(disk=environment.disk, thread=environment.new_thread())
        asyncio.get_running_loop().add_reader(0, lambda: exec(input(), names))

progress.TICK_S, command.Node = 0.05, Node
sys.exit(command.main())
"""


@contextlib.contextmanager
def running(folder, *prefix, start_s=0):
    """Run a node that executes each line of its input in its event loop."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    write_directory(new_formation(addresses, 1, 3, int(time.time() * 1000)).formation, 1, folder / "data")
    command = [*prefix, sys.executable, "-uc", NODE.format(start_s=start_s), "node", "--data", folder / "data"]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, text=True, bufsize=1, start_new_session=True, **pipes) as node:
        try:
            assert "listening" in node.stdout.readline()
            yield node
        finally:
            node.kill()


def await_hang(node, code=-signal.SIGKILL):
    assert node.wait(60) == code
    (line,) = (each for each in map(json.loads, node.stderr) if each["event"] == "the node hangs and is killed")
    return line


def assert_responds(node, statement="print('done')"):
    print(statement, file=node.stdin)
    while (line := node.stdout.readline()) != "done\n":
        assert line, node.stderr.read()


def watchdog_of(node):
    commands = {each: " ".join(each.info["cmdline"] or ()) for each in psutil.process_iter(["cmdline"])}
    return next((each for each, command in commands.items() if f"program.py [{node.pid}," in command), None)


@pytest.mark.parametrize(
    ("fault", "culprit"),
    [
        ("while True: pass", "the event loop"),
        ("while True: ctypes.PyDLL(None).pause()", "the event loop"),
        ("thread.submit(lambda: sync(disk, 999), id)", "a disk operation"),
    ],
    ids=["spinning", "GIL", "sync"],
)
def test_hung_node_is_killed_with_a_line_in_the_log(tmp_path, fault, culprit):
    with running(tmp_path) as node:
        print(fault, file=node.stdin)
        line = await_hang(node)
    assert line["why"].startswith(culprit)
    assert "<lambda>" in line["stacks"]


def test_stopped_node_is_killed_under_systemd_unless_its_machine_is_suspended(tmp_path):
    with running(tmp_path, "env", f"NOTIFY_SOCKET={tmp_path}/notify") as node:
        os.killpg(node.pid, signal.SIGSTOP)
        time.sleep(BEYOND_LIMIT_S)
        os.killpg(node.pid, signal.SIGCONT)
        assert_responds(node, "asyncio.get_running_loop().call_later(2, print, 'done')")
        node.send_signal(signal.SIGSTOP)
        await_hang(node)


def test_replacement_of_a_killed_watchdog_ends_a_node_whose_log_blocks(tmp_path):
    with running(tmp_path) as node:
        first = watchdog_of(node)
        first.kill()
        wait_until(lambda: watchdog_of(node) not in (None, first), "another watchdog")
        print("while True: os.write(2, b'.')", file=node.stdin)
        assert node.wait(60) == -signal.SIGKILL


CONTAINER = ("unshare", "--map-root-user", "--pid", "--kill-child")


def pid_namespaces():
    return subprocess.run([*CONTAINER, "true"], capture_output=True, text=True, check=False).stderr


@needs("unshare", pid_namespaces)
def test_first_process_of_a_container_ends_too(tmp_path):
    with running(tmp_path, *CONTAINER) as container:
        psutil.Process(container.pid).children()[0].suspend()
        await_hang(container, 14)


def test_long_start_slow_syncs_and_a_pause_by_hand_are_no_hang(tmp_path):
    with running(tmp_path, start_s=BEYOND_LIMIT_S) as node:
        syncs = f"sync(disk, *[0.5] * {2 * BEYOND_LIMIT_S})"
        assert_responds(node, f"thread.submit(lambda: {syncs}, lambda _: print('done')); {syncs}")
        node.send_signal(signal.SIGSTOP)
        time.sleep(BEYOND_LIMIT_S)
        node.send_signal(signal.SIGCONT)
        assert_responds(node)
    wait_until(lambda: not watchdog_of(node), "the watchdog to end with its node")
