"""Holds that do some work, in the clients that reuse connections.

Go, Java and JavaScript have a program that reads lines of the form ``KIND NAME``. It acquires that lock with a
TTL of two minutes, prints ``held``, waits for another line, and prints ``released``.
"""

from __future__ import annotations

import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from holdfast.sync import connect
from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.support.seeds import unique_text

from .proxy import HoldProxy
from .scenario import CLIENTS, PATIENCE_S, Program, build_go, state

HERE = Path(__file__).parent
KINDS = ("lock", "shared", "election", "job", "job-with-retry")
SHORT_HOLD_S = 1.0

pytestmark = pytest.mark.long


@pytest.fixture(
    scope="module",
    params=[
        pytest.param("go", marks=needs("go")),
        pytest.param("java", marks=needs("javac")),
        pytest.param("javascript", marks=needs("node")),
    ],
)
def command(request, tmp_path_factory):
    folder, quick_start = tmp_path_factory.mktemp("holds"), "-XX:TieredStopAtLevel=1"
    if request.param == "go":
        return [build_go((HERE / "holds.go").read_text(), folder, with_recipes=True)]
    if request.param == "java":
        sources = [*CLIENTS.glob("java/*.java"), HERE / "Holds.java"]
        subprocess.run(["javac", f"-J{quick_start}", "-d", folder, *sources], check=True)
        return ["java", quick_start, "-cp", folder, "Holds"]
    return ["node", HERE / "holds.mjs"]


class StreamProxy(HoldProxy):
    """With ``is_full``, the proxy refuses releases while the connection of a hold's stream is open."""

    def __init__(self, url, *, is_full=False):
        self._is_full = is_full
        self._streams = set()
        self.heartbeats = 0
        super().__init__(url)

    def should_cut(self, connection, data, *, is_request):
        super().should_cut(connection, data, is_request=is_request)
        self.heartbeats += b"\r\n:\n\n" in data
        if b"event: kept" in data or b"event: granted" in data:
            self._streams.add(connection)
        elif not data:
            self._streams.discard(connection)
        return self._is_full and b"POST /v1/release " in data and bool(self._streams)


@contextmanager
def holding(program):
    assert program.said() == "held"
    yield
    program.send("release")
    assert program.said() == "released"


def await_streams(proxy, count):
    wait_until(lambda: proxy.resumed >= count, "the hold's stream", PATIENCE_S)


def test_hold_of_200_ms_opens_no_stream(command, cluster):
    with StreamProxy(cluster.http_url) as proxy, Program(command, cluster, proxy.url, subprocess.PIPE) as program:
        slow_holds = 0  # A busy machine can make a hold long enough for a stream.
        for kind in ("lock", "shared", "election"):
            began = time.monotonic()
            program.send(f"{kind} {unique_text()}")
            with holding(program):
                time.sleep(0.2)  # The length of the hold is the subject of this test.
            slow_holds += time.monotonic() - began >= SHORT_HOLD_S
        assert proxy.resumed <= slow_holds


def test_holds_that_wait_and_open_streams_reuse_their_connections(command, cluster):
    with (
        connect(cluster.url, cluster.api_key) as rival,
        StreamProxy(cluster.http_url) as proxy,
        Program(command, cluster, proxy.url, subprocess.PIPE) as program,
    ):
        for kind in KINDS:
            streams, heartbeats = proxy.resumed, proxy.heartbeats
            with rival.lock(unique_text()) as lock:
                program.send(f"{kind} {lock.name}")
                wait_until(lambda seen=heartbeats: proxy.heartbeats > seen, "the wait's stream", PATIENCE_S)
            with holding(program):
                await_streams(proxy, streams + 1)
        # One is for the stream, one for the release, one for Node's thread, and one may still be returning to its pool.
        assert len(proxy.connections) <= 4


def test_release_that_a_full_proxy_refuses_gets_the_connection_of_the_stream(command, cluster):
    name = unique_text()
    with (
        StreamProxy(cluster.http_url, is_full=True) as proxy,
        Program(command, cluster, proxy.url, subprocess.PIPE) as program,
    ):
        program.send(f"lock {name}")
        with holding(program):
            await_streams(proxy, 1)
        assert not state(cluster, name)["held"]


@needs("ruby")
@pytest.mark.parametrize("is_full", [False, True])
def test_ruby_reuses_the_connection_of_a_stream_unless_a_full_proxy_needs_it(cluster, is_full):
    name = unique_text()
    source = f"8.times {{ Holdfast.new.hold('{name}', ttl: 120) {{ sleep 0.1 }} }}; puts 'released'"
    with (
        StreamProxy(cluster.http_url, is_full=is_full) as proxy,
        Program(["ruby", "-r", CLIENTS / "ruby/holdfast", "-e", source], cluster, proxy.url) as program,
    ):
        assert program.said() == "released"
        assert not state(cluster, name)["held"]
        assert is_full or len(proxy.connections) <= 4
