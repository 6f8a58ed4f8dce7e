"""Threads that share a Go, Java or Ruby client, with timeouts, cancellations, steals, expiry and broken connections.

The seed fixes the calls, but not the schedule of the threads.
"""

from __future__ import annotations

import random
import re
import subprocess
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from holdfast import LockTimeout, NotHeld
from holdfast.sync import connect
from tests.support.optional import needs
from tests.support.proxy import Proxy
from tests.support.seeds import unique_text

from .scenario import CLIENTS, build_go
from .stress import LONG_TTL_S, Call, check_exclusion, run_calls

HERE = Path(__file__).parent
RUBY = ["ruby", "-w", HERE / "stress.rb"]
CALLS = 240
SHORT_TTL_S = 2
UNRENEWED_TTL_S = 2.5
"""The TTL by which the proxy recognizes the holds that must expire."""
DISTURBED_ATTEMPTS = 3
RESPITE_S = 2

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def go(tmp_path_factory):
    return [build_go((HERE / "stress.go").read_text(), tmp_path_factory.mktemp("go"))]


@pytest.fixture(scope="module")
def java(tmp_path_factory):
    folder, quick_start = tmp_path_factory.mktemp("java"), "-XX:TieredStopAtLevel=1"
    sources = [CLIENTS / "java/Holdfast.java", HERE / "Stress.java"]
    subprocess.run(["javac", f"-J{quick_start}", "-d", folder, *sources], check=True)
    return ["java", quick_start, "-cp", folder, "Stress"]


@pytest.fixture(scope="module")
def rival(cluster):
    with connect(cluster.url, cluster.api_key) as client:
        yield client


@pytest.fixture
def run(cluster, capfd):
    """Return a function that runs calls through a proxy with the given ``should_cut``."""

    def run(command, calls, should_cut):
        with Proxy() as proxy:
            proxy.should_cut = should_cut
            port = proxy.forward(cluster.http_url.removeprefix("http://"))
            results = run_calls(command, cluster, f"http://127.0.0.1:{port}", calls)
        assert not capfd.readouterr().err  # Errors in the client's own threads appear here.
        return results

    return run


def random_call(chance, index, stolen, taken):
    work_s = chance.choice([0, 0, 0.005, 0.05, 0.07])  # Ruby opens its stream after 0.05 s.
    delay_s = chance.random() * chance.choice([0.001, 0.01, 0.1])
    wait_s = chance.choice([0, 0.05, 0.3])
    event = chance.choice(["none", "cancel", "cancel-release", "share"])
    name, ttl_s = stolen, SHORT_TTL_S
    if event != "share" and chance.random() < 0.5:  # In Java, a second thread could be the one that learns of the loss.
        name, ttl_s = taken, LONG_TTL_S
    if chance.random() < 0.5:  # No other caller or steal frees this lock if the client fails to.
        name, ttl_s = unique_text(), LONG_TTL_S
        work_s += chance.choice([0, 0, 0, 0.95])  # Go and Java open their streams after 1 s.
    return Call(name, ttl_s + index / 1000, wait_s, work_s, event, delay_s)  # The TTL identifies the call's attempts.


class Respite:
    """Suspends the random faults when they keep hitting one call, which would otherwise use up its retries."""

    def __init__(self):
        self._attempts = Counter()
        self._until = 0

    def count_attempt(self, ttl_ms):
        self._attempts[ttl_ms] += 1
        if self._attempts[ttl_ms] > DISTURBED_ATTEMPTS:
            self._until = time.monotonic() + RESPITE_S

    @property
    def is_active(self):
        return time.monotonic() < self._until


def random_cuts(chance, respite):
    unrenewed = set()

    def should_cut(connection, data, *, is_request):
        if is_request and (ttl_ms := re.search(rb'"ttl_ms": ?(\d+)', data)):
            (unrenewed.add if int(ttl_ms[1]) == UNRENEWED_TTL_S * 1000 else unrenewed.discard)(connection)
            if b'"wait_ms"' in data:
                respite.count_attempt(ttl_ms[1])
        if connection in unrenewed and b"event: kept" in data:
            return True
        return chance.random() < 0.02 and not respite.is_active

    return should_cut


@contextmanager
def stealing(rival, stolen, taken, respite):
    stop = threading.Event()

    def steal():
        while not stop.wait(0.08):
            if respite.is_active:
                continue
            with suppress(NotHeld):
                rival.force_release(taken, now=True)
            with suppress(LockTimeout):
                rival.steal(stolen, wait=0.02).release()

    with ThreadPoolExecutor(1) as pool:
        thief = pool.submit(steal)
        try:
            yield
        finally:
            stop.set()
            thief.result()


@pytest.fixture
def stress(run, rival, first_seed):
    def stress(command):
        chance, stolen, taken = random.Random(first_seed), unique_text(), unique_text()
        expiring = [Call(unique_text(), UNRENEWED_TTL_S, work_s=10, event=event) for event in ("none", "share")]
        renewed = Call(unique_text(), SHORT_TTL_S, work_s=2.5, event="share")
        blocked = Call(unique_text(), wait_s=60, event="cancel", delay_s=0.1)
        calls = [*expiring, renewed, blocked, Call(blocked.name, wait_s=0.1)]
        calls += [random_call(chance, index, stolen, taken) for index in range(1, CALLS + 1)]
        respite = Respite()
        with rival.lock(blocked.name), stealing(rival, stolen, taken, respite):
            results = run(command, calls, random_cuts(chance, respite))
        check_exclusion(results, stolen, is_taken_at_once=False)
        check_exclusion(results, taken, is_taken_at_once=True)
        assert all(each.outcome == "lost" for each in results if each.call in expiring and each.token)
        assert {each.outcome for each in results} == {"ok", "lost", "timeout", "cancelled"}

    return stress


@needs("go")
def test_go_client_keeps_its_guarantees_under_stress(stress, go):
    stress(go)


@pytest.mark.suite("slow")
@needs("go", "gcc")
@pytest.mark.timeout(600)  # The first build compiles the standard library.
def test_go_client_has_no_data_race_under_stress(stress, tmp_path):
    flags = ["-race", "-gcflags=all=-N -l -dwarf=false"]  # without optimization, for a shorter build
    stress([build_go((HERE / "stress.go").read_text(), tmp_path, flags=flags)])


@needs("javac")
def test_java_client_keeps_its_guarantees_under_stress(stress, java):
    stress(java)


@needs("ruby")
def test_ruby_client_keeps_its_guarantees_under_stress(stress):
    stress(RUBY)


def cut_first(text):
    """Return a ``should_cut`` that cuts the first message with ``text``. A response loses only its last bytes."""
    once = threading.Lock()

    def should_cut(connection, data, *, is_request):
        is_cut = text in data and once.acquire(blocking=False)
        if is_cut and not is_request:
            connection.client.sendall(data[:-10])
        return is_cut

    return should_cut


@needs("go")
def test_go_client_reports_a_loss_if_a_proxy_refuses_to_resume(run, go):
    def refuse(connection, data, *, is_request):
        if is_refused := b"/v1/hold/resume" in data:
            connection.client.sendall(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        return is_refused or b"event: kept" in data

    (result,) = run(go, [Call(unique_text(), ttl_s=6, work_s=20)], refuse)
    assert result.outcome == "lost"


@needs("go")
def test_go_client_retries_after_a_truncated_refusal(run, go, rival):
    with rival.lock(unique_text()) as lock:
        (result,) = run(go, [Call(lock.name)], cut_first(b"lock-timeout"))
    assert result.outcome == "timeout"


@needs("ruby")
def test_ruby_client_retries_after_a_truncated_refusal_or_grant(run, rival):
    with rival.lock(unique_text()) as lock:
        (refused,) = run(RUBY, [Call(lock.name)], cut_first(b"lock-timeout"))
    (granted,) = run(RUBY, [Call(unique_text())], cut_first(b'"secret"'))
    assert (refused.outcome, granted.outcome) == ("timeout", "ok")


@needs("javac")
def test_java_client_finishes_an_interrupted_release(run, java):
    (result,) = run(java, [Call(unique_text(), event="cancel-release", delay_s=0.1)], cut_first(b"/v1/release"))
    assert result.outcome == "ok"


@needs("javac")
def test_java_client_reports_a_loss_although_another_thread_calls_held_during_the_release(run, java, rival):
    call = Call(unique_text(), event="share")

    def take_before_release(connection, data, *, is_request):
        if b"/v1/release" in data:
            with suppress(NotHeld):
                rival.force_release(call.name, now=True)
        return False

    (result,) = run(java, [call], take_before_release)
    assert result.outcome == "lost" or result.release_s >= 2  # After a stall, the client repeats the release.


def late_grants_then_outage():
    """Return a ``should_cut`` that responds with six grants that have no time left, and then cuts three requests."""
    grant = b'event: granted\ndata: {"token": 1, "lock_id": "id", "secret": "secret", "expires_in_ms": 0}\n\n'
    responses = [b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%b" % (len(grant), grant)] * 6
    responses += [b""] * 3

    def should_cut(connection, data, *, is_request):
        if is_cut := bool(responses) and b'"wait_ms"' in data:
            connection.client.sendall(responses.pop(0))
        return is_cut

    return should_cut


@needs("go")
def test_go_client_does_not_lengthen_its_pauses_after_late_grants(run, go):
    (result,) = run(go, [Call(unique_text())], late_grants_then_outage())
    assert result.outcome == "ok"


@needs("javac")
def test_java_client_does_not_lengthen_its_pauses_after_late_grants(run, java):
    (result,) = run(java, [Call(unique_text())], late_grants_then_outage())
    assert result.outcome == "ok"
