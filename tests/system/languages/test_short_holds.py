"""Short holds in the clients that reuse connections.

Each language has a program that reads lines of the form ``THREADS COUNT NAME``. Each thread holds a lock of its own
``COUNT`` times, with a TTL of two minutes, and then the program prints ``done``. It prints the reason of each loss.
"""

from __future__ import annotations

import subprocess
import threading
from pathlib import Path
from subprocess import PIPE

import pytest

from holdfast import LockTimeout
from holdfast.sync import connect
from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.support.proxy import Proxy

from .scenario import CLIENTS, PATIENCE_S, Program, build_go, released_cluster_of, state

HERE = Path(__file__).parent
pytestmark = pytest.mark.long


@pytest.fixture(
    scope="module",
    params=[
        pytest.param("go", marks=needs("go")),
        pytest.param("java", marks=needs("javac")),
        pytest.param("javascript", marks=needs("node")),
        pytest.param("javascript that may block", marks=needs("node")),
        pytest.param("ruby", marks=needs("ruby")),
    ],
)
def command(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("cycles")
    if request.param == "go":
        build_go((HERE / "cycles.go").read_text(), folder)
    elif request.param == "java":
        subprocess.run(["javac", "-d", folder, CLIENTS / "java" / "Holdfast.java", HERE / "Cycles.java"], check=True)
    return {
        "go": [folder / "program"],
        "java": ["java", "-XX:TieredStopAtLevel=1", "-cp", folder, "Cycles"],
        "javascript": ["node", HERE / "cycles.mjs"],
        "javascript that may block": ["node", HERE / "cycles.mjs", "may-block"],
        "ruby": ["ruby", "-w", HERE / "cycles.rb"],
    }[request.param]


@pytest.fixture
def name(request):
    return request.node.name.replace(" ", "-")


class CountingProxy(Proxy):
    def __init__(self, cluster):
        super().__init__()
        self.url = f"http://127.0.0.1:{self.forward(cluster.http_url.removeprefix('http://'))}"
        self.holds = []
        """The connection of each ``/v1/hold`` request."""
        self.streams = []
        self.before_release = lambda: None

    def should_cut(self, connection, data, *, is_request):
        if is_request and b"POST /v1/hold " in data:
            self.holds.append(connection)
        elif is_request and b"POST /v1/release " in data:
            self.before_release()
        elif not is_request and b"content-type: text/event-stream" in data:
            self.streams.append(connection)
        return False


def cycle(program, name, *, threads=1, count=1):
    program.send(f"{threads} {count} {name}")
    assert program.said(3 * PATIENCE_S) == "done"


def await_waiters(cluster, name, count):
    wait_until(lambda: state(cluster, name)["waiters"] == count, f"{count} waiters", PATIENCE_S)


@pytest.mark.parametrize(("threads", "count"), [(1, 50), (64, 8)])
def test_short_holds_reuse_connections_and_open_no_streams(command, cluster, name, threads, count):
    with CountingProxy(cluster) as proxy, Program(command, cluster, proxy.url, PIPE) as program:
        cycle(program, name, threads=threads, count=count)
        program.process.stdin.close()
        assert program.process.wait(PATIENCE_S) == 0
    # On a busy machine, some holds last long enough for a stream, which costs a connection.
    assert len(proxy.connections) <= 3 * threads + threads * count // 10
    assert "may-block" in command or len(proxy.streams) <= threads * count // 5


@pytest.mark.parametrize("fault", ["closed", "silent", "silent responses"])
def test_dead_idle_connections_are_replaced_without_a_second_grant(command, cluster, name, fault):
    with CountingProxy(cluster) as proxy, Program(command, cluster, proxy.url, PIPE) as program:
        cycle(program, f"{name}-before", threads=4, count=2)
        if fault == "closed":
            proxy.reset()
        else:
            proxy.silence(requests=fault == "silent")
        cycle(program, name)  # The program would wait for ten minutes, and an abandoned grant would last for two.
    assert not state(cluster, f"{name}/0")["held"]


@pytest.mark.parametrize("is_received", [False, True])
def test_release_over_a_silent_connection_is_repeated_and_reports_no_loss(command, cluster, name, is_received):
    with CountingProxy(cluster) as proxy, Program(command, cluster, proxy.url, PIPE) as program:
        cycle(program, f"{name}-before", threads=4, count=2)
        once = threading.Lock()
        proxy.before_release = lambda: once.acquire(blocking=False) and proxy.silence(requests=not is_received)
        cycle(program, name)
    assert not state(cluster, f"{name}/0")["held"]


def test_lock_taken_just_before_its_release_is_reported_as_lost(command, cluster, name):
    with (
        connect(cluster.url, cluster.api_key) as other,
        CountingProxy(cluster) as proxy,
        Program(command, cluster, proxy.url, PIPE) as program,
    ):
        cycle(program, f"{name}-before")
        proxy.before_release = lambda: other.force_release(f"{name}/0", now=True)
        program.send(f"1 1 {name}")
        assert [program.said(), program.said()] == ["not-held", "done"]


@pytest.fixture(scope="module", params=["today", "c3ce5846", "b232105"])
def any_cluster(request, cluster, tmp_path_factory):
    if request.param == "today":
        yield cluster
    else:
        with released_cluster_of(request.param, tmp_path_factory.mktemp("released")) as released:
            yield released


def test_waiter_keeps_its_request_for_longer_than_a_dead_connection_would(command, any_cluster, name):
    with (
        connect(any_cluster.url, any_cluster.api_key) as rival,
        connect(any_cluster.url, any_cluster.api_key) as other,
        CountingProxy(any_cluster) as proxy,
        Program(command, any_cluster, proxy.url, PIPE) as program,
    ):
        cycle(program, f"{name}-before", count=3)
        with rival.lock(f"{name}/0"):
            program.send(f"1 1 {name}")
            await_waiters(any_cluster, f"{name}/0", 1)
            requests = len(proxy.holds)
            with pytest.raises(LockTimeout), other.lock(f"{name}/0", wait=3):
                pass
            assert len(proxy.holds) == requests
        assert program.said() == "done"
