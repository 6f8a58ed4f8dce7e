"""Jobs and elections in the Go and Java clients."""

from __future__ import annotations

import json
import signal
import socket
import threading
import time
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from zoneinfo import ZoneInfo

import pytest

import holdfast.sync
from tests.support.optional import needs
from tests.support.polling import wait_until

from ..proxy import HoldProxy
from ..scenario import PATIENCE_S, another_router, await_free, break_lock, state
from .programs import NEEDS

pytestmark = pytest.mark.long

HOUR_MS = 3_600_000
YEAR_MS = 365 * 24 * HOUR_MS
TTL_MS = 60_000
REFUSALS = {"error bad-request", "error invalid-argument", "error invalid-name", "error too-large"}


@pytest.fixture(params=[pytest.param(language, marks=needs(*NEEDS[language])) for language in ("go", "java")])
def start(request, start_in):
    return partial(start_in, request.param)


@pytest.fixture
def once(start, name):
    def once(*, every_ms=YEAR_MS, schedule="", timezone="UTC", retry=False, ttl_ms=TTL_MS, wait_ms=0, url=""):
        return start("once", name, every_ms, schedule, timezone, str(retry).lower(), ttl_ms, wait_ms, url=url)

    return once


def number_after(word, program):
    line = program.said()
    assert line.startswith(f"{word} "), line
    return int(line.split()[1])


def reply(program, line):
    program.send(line)
    return program.said()


def outcome_of(program, line="succeed"):
    number_after("running", program)
    return reply(program, line)


def leader(token, value):
    return f"leader {token} x{value.hex()}"


def await_waiter(cluster, name):
    wait_until(lambda: state(cluster, name)["waiters"], "a waiter", PATIENCE_S)


def lose_response(proxy, path):
    """Close the connection instead of forwarding the first response for ``path``. Return the list of such cuts."""
    requests, cuts = [], []

    def should_cut(connection, data, *, is_request):
        if is_request and path.encode() in data:
            requests.append(connection)
        if is_request or cuts or connection not in requests or b"HTTP/1.1" not in data:
            return False
        cuts.append(connection)
        return True

    proxy.should_cut = should_cut
    return cuts


@contextmanager
def router_that_refuses(*codes):
    """Respond with each of these problems in turn, and then repeat the last one. A code of None means no response."""
    left = list(codes)

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            if code := left.pop(0) if len(left) > 1 else left[0]:
                status = 504 if code == "outcome-unknown" else 409
                body = json.dumps({"status": status, "code": code, "definite": code == "not-due"}).encode()
                self.send_response(status)
                self.send_header("Content-Type", "application/problem+json")
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@pytest.mark.parametrize("retry", [False, True])
def test_job_runs_once_in_its_window(once, cluster, name, retry):
    first = once(retry=retry)
    line = first.said()
    token = state(cluster, name)["holders"][0]["token"]
    assert line == f"running {token} {int(time.time() * 1000) // YEAR_MS * YEAR_MS}"
    assert once(retry=retry).said() == f"skipped {str(retry).lower()}"
    assert reply(first, "succeed") == "ran"
    assert not state(cluster, name)["held"]
    assert once(retry=retry).said() == "skipped false"


def test_scheduled_job_has_the_scheduled_time_as_its_window(once):
    zone = ZoneInfo("Asia/Tokyo")
    yearly = partial(once, every_ms=0, schedule="0 0 1 jan *", timezone=zone.key)
    first = yearly()
    assert int(first.said().split()[2]) == datetime(datetime.now(zone).year, 1, 1, tzinfo=zone).timestamp() * 1000
    assert reply(first, "succeed") == "ran"
    assert yearly().said() == "skipped false"


def test_failed_job_uses_up_its_window(once):
    assert outcome_of(once(), "fail") == "failed"
    assert once().said() == "skipped false"


def test_waiter_runs_a_failed_job_with_retry_after_a_wait_of_several_ttls(once, cluster, name):
    first = once(retry=True)
    number_after("running", first)
    second = once(retry=True, ttl_ms=2000, wait_ms=TTL_MS)
    await_waiter(cluster, name)
    time.sleep(4)
    assert reply(first, "fail") == "failed"
    assert outcome_of(second) == "ran"


def test_job_with_retry_is_not_recorded_after_a_loss(once, cluster, name):
    first = once(retry=True, ttl_ms=2000)
    number_after("running", first)
    first.process.send_signal(signal.SIGSTOP)
    await_free(cluster, name)
    first.process.send_signal(signal.SIGCONT)
    assert reply(first, "succeed") == "lost"
    assert outcome_of(once(retry=True, wait_ms=TTL_MS)) == "ran"


@pytest.mark.parametrize(
    ("start", "options"),
    [
        pytest.param("go", {"every_ms": 0}, id="go-no window"),
        pytest.param("go", {"timezone": "Mars/Olympus"}, id="go-unknown zone"),
        pytest.param("go", {"every_ms": 0, "schedule": "0 6 * * *", "timezone": ""}, id="go-no zone"),
        pytest.param("go", {"every_ms": 0, "schedule": "0 25 * * *", "timezone": "UTC"}, id="go-bad hour"),
        pytest.param("go", {"schedule": "0 6 * * *", "timezone": "UTC"}, id="go-both"),
        # Java's types rule out the other mistakes.
        pytest.param("java", {"every_ms": 0}, id="java-no window"),
        pytest.param("java", {"every_ms": 0, "schedule": "0 25 * * *", "timezone": "UTC"}, id="java-bad hour"),
    ],
    indirect=["start"],
)
def test_bad_job_is_refused(once, cluster, name, options):
    assert once(**options).said(10) in REFUSALS
    assert state(cluster, name)["marks"] == []


def test_period_that_summer_time_could_skip_needs_a_time_zone(once, cluster, name):
    line = once(every_ms=HOUR_MS + 1, timezone="").said()
    assert line.startswith("error")
    assert "more than an hour needs your scheduler's" in line
    assert state(cluster, name)["marks"] == []
    assert outcome_of(once(every_ms=HOUR_MS, timezone="")) == "ran"


@pytest.mark.parametrize("retry", [False, True])
@pytest.mark.parametrize("path", ["/v1/once", "/v1/done"])
def test_job_runs_although_a_response_is_lost(once, cluster, path, retry):
    with HoldProxy(cluster.http_url) as proxy:
        cuts = lose_response(proxy, path)
        assert outcome_of(once(retry=retry, wait_ms=5000, url=proxy.url)) == "ran"
    assert cuts
    assert once(retry=retry).said() == "skipped false"


def test_client_returns_to_the_router_that_has_used_up_the_window(once, cluster):
    with HoldProxy(cluster.http_url) as first, another_router(cluster) as (_, second):
        cuts = lose_response(first, "/v1/once")
        assert outcome_of(once(url=f"{first.url},{second}")) == "ran"
    assert cuts


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(("code", "error"), [("outcome-unknown", "error outcome-unknown"), ("lock-lost", "lost")])
def test_call_that_may_have_used_up_the_window_does_not_report_a_skip(once, code, error, is_late):
    codes = (None, code) if is_late else (code, "not-due")
    with router_that_refuses(*codes) as first, router_that_refuses("not-due") as second:
        assert once(url=f"{first},{second}").said() == error


def test_job_passes_a_silent_router(once, cluster):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert outcome_of(once(url=f"http://127.0.0.1:{silent.getsockname()[1]},{cluster.http_url}")) == "ran"


def test_observer_sees_each_value_and_each_leader(start, cluster, name):
    observer = start("observe", name)
    assert observer.said() == start("leader", name).said() == "none"
    first = start("lead", name, "starting", TTL_MS)
    token = number_after("leading", first)
    assert observer.said() == leader(token, b"starting")
    second = start("lead", name, "", TTL_MS)
    await_waiter(cluster, name)

    value = '"}, "token": 9 \\u0041 null'
    assert reply(first, value) == "proclaimed"
    assert observer.said() == start("leader", name).said() == leader(token, value.encode())

    assert reply(first, "resign") == "resigned"
    next_token = number_after("leading", second)
    assert next_token > token
    assert observer.said() == leader(next_token, b"")
    assert reply(second, "resign") == "resigned"
    assert observer.said() == "none"


def test_binary_value_of_a_python_leader_is_read(start, cluster, name):
    with holdfast.sync.connect(cluster.url, cluster.api_key) as client, client.lock(name, metadata=b"\xff\x00") as lock:
        assert start("leader", name).said() == start("observe", name).said() == leader(lock.token, b"\xff\x00")


def test_leader_and_observer_outlast_a_restart_of_the_router(start, cluster, name):
    first = start("lead", name, "before", TTL_MS)
    token = number_after("leading", first)
    observer = start("observe", name)
    assert observer.said() == leader(token, b"before")
    cluster.router.signal(signal.SIGKILL)
    cluster.router.wait(time.monotonic() + PATIENCE_S)
    cluster.restart_router()
    cluster.ready()
    assert reply(first, "after") == "proclaimed"
    assert observer.said() == leader(token, b"after")
    assert reply(first, "resign") == "resigned"


def test_deposed_leader_is_notified(start, cluster, name):
    first = start("lead", name, "", TTL_MS)
    number_after("leading", first)
    break_lock(cluster, name)
    assert first.said() == "lost"
    await_free(cluster, name)


def test_too_long_value_is_refused(start, name):
    first = start("lead", name, "", TTL_MS)
    number_after("leading", first)
    assert reply(first, "x" * 1025) in REFUSALS


@pytest.mark.parametrize("action", ["leader", "observe"])
def test_election_without_a_name_is_refused(start, action):
    assert start(action, "").said(10) in REFUSALS
