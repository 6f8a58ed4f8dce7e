"""Browser tests that compare the traces with what programs really did. The router samples all requests."""

from __future__ import annotations

import secrets
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import httpx
import pytest
import redis

import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from holdfast.v1 import locks_pb2 as pb
from tests.router.grpc.calling import Api
from tests.support.history import WITH_HISTORY, await_records, await_traces
from tests.support.polling import wait_until

from .browser import Browser, needs_browser
from .conftest import Served
from .test_figures import tenant
from .test_history_pages import rows_of

pytestmark = [needs_browser, pytest.mark.long]
UNSAMPLED = f"00-{'1' * 32}-{'1' * 16}-00"


@pytest.fixture(scope="module")
def sampling() -> Iterator[Served]:
    with LocalCluster(shape=Shape(3, 1, 3), trace_ratio=1, **WITH_HISTORY) as cluster, httpx.Client(timeout=30) as http:
        yield Served(cluster, http, "")


@pytest.fixture
def own(sampling: Served, browser: Browser, monkeypatch: pytest.MonkeyPatch) -> Served:
    """A new tenant, as which the browser is signed in."""
    own = tenant(sampling, f"t-{secrets.token_hex(4)}")
    monkeypatch.setattr(browser, "origin", own.origin)
    browser.sign_in(own.shop)
    return own


def send(own: Served, path: str, traceparent: str = "", **fields: Any) -> httpx.Response:
    headers = {"Authorization": f"Bearer {own.shop}", "traceparent": traceparent}
    return own.http.post(f"{own.origin}/v1/{path}", json=fields, headers=headers)


def redis_client(own: Served) -> redis.Redis:
    return redis.Redis.from_url(own.cluster.resp_url.replace(own.cluster.api_key, own.shop), retry=None)


def listed(own: Served, browser: Browser, search: str) -> list[dict[str, str]]:
    """Return the traces of the requests so far, oldest first."""
    own.traced("/v1/get", own.shop, name="last")
    browser.open("queues")
    browser.open(f"traces?sort=at_ms&{search}")
    return browser.rows("Recent traces")


def test_redis_commands_that_fail_without_an_error_show_why(own: Served, browser: Browser) -> None:
    with redis_client(own) as keys:
        holder, other = keys.lock("key", timeout=600), keys.lock("key", timeout=600)
        for script in (holder.lua_release, holder.lua_extend):
            keys.script_load(script.script)
        assert holder.acquire(blocking=False)
        assert not other.acquire(blocking=False)
        assert not keys.setnx("key", "other")
        assert keys.eval("return redis.call('set', KEYS[1], 'x', 'nx') or redis.call('pttl', KEYS[1])", 1, "key") > 0
        other.local.token = b"other"
        with pytest.raises(redis.exceptions.LockNotOwnedError):
            other.extend(5)
        with pytest.raises(redis.exceptions.LockNotOwnedError):
            other.release()
        assert not keys.pexpire("key", 1000, gt=True)
        holder.release()
        assert keys.get("key") is None
        assert not keys.pexpire("key", 1000)
        assert not keys.delete("key", "key/2")
        assert keys.set("lock:awaited", "x", nx=True, ex=600)
        assert keys.blpop(["lock-signal:awaited"], 0.01) is None
    rows = [(row["Request"], row["Outcome"]) for row in listed(own, browser, "") if row["Via"] == "Redis"]
    assert [row for row in rows if row[0] != "SCRIPT"] == [
        ("SET", "OK"), ("SET", "busy"), ("SETNX", "busy"), ("EVAL", "busy"), ("EVALSHA", "not held"),
        ("EVALSHA", "not held"), ("PEXPIRE", "unchanged"), ("EVALSHA", "OK"), ("GET", "OK"), ("PEXPIRE", "not held"),
        ("DEL", "not held"), ("SET", "OK"), ("BLPOP", "timed out"),
    ]  # fmt: skip
    assert listed(own, browser, "only=failed") == []


def test_wait_that_the_leader_has_reported_first_has_one_row(own: Served, browser: Browser) -> None:
    def wait_with_sdk() -> None:
        with pytest.raises(holdfast.LockTimeout):
            client.lock("awaited", wait=3).acquire()

    own.acquire("awaited", metadata="blocker")
    with holdfast.sync.connect(own.cluster.url, own.shop, timeout=30) as client, ThreadPoolExecutor() as pool:
        waits = [pool.submit(wait_with_sdk), pool.submit(send, own, "acquire", name="awaited", wait_ms=3000)]
        wait_until(lambda: client.get("awaited").waiters == 2, "the waiters", interval_s=0.25)
        own.cluster.router.signal(signal.SIGSTOP)
        try:
            time.sleep(4)  # The waits time out, and the leader's round ends.
        finally:
            own.cluster.router.signal(signal.SIGCONT)
        for wait in waits:
            wait.result()
    for timeout in await_records(own.cluster, "lock.timeouts", 2, own.shop):
        await_traces(own.cluster, 1, own.shop, id=timeout["trace_id"])
    rows = listed(own, browser, "lock=awaited&only=waited")
    assert sorted((row["Via"], row["Waited for"][:7]) for row in rows) == [("HTTP", "blocker"), ("SDK", "blocker")]


@pytest.mark.parametrize("traceparent", ["", UNSAMPLED])
def test_acquire_that_the_router_retries_at_a_quota_has_one_row(
    own: Served, browser: Browser, traceparent: str
) -> None:
    key = own.admin("tenant.create", id=f"full-{len(traceparent)}", quotas={"held": 1})["api_key"]
    full = Served(own.cluster, own.http, key)
    full.acquire("first")
    assert send(full, "acquire", traceparent, name="refused").is_client_error
    browser.sign_in(key)
    (row,) = listed(full, browser, "lock=refused")
    assert row["Outcome"] == ("quota held" if traceparent else "429")


def test_search_by_request_id_leads_to_the_search_by_name(own: Served, browser: Browser) -> None:
    own.acquire("slow")
    response = send(own, "acquire", UNSAMPLED, name="slow", wait_ms=200)
    browser.open(f"trace?id={response.headers['x-request-id']}")
    browser.press("search for the lock's name")
    browser.one("h1", "Traces")
    (row,) = rows_of(browser, "traces?prefix=slow&only=waited", "Recent traces")
    assert row["Outcome"] == "timed out"


def test_invalid_search_or_range_says_what_is_wrong(own: Served, browser: Browser) -> None:
    future, backwards = "since=2999-01-01T00:00Z", "since=2001-01-02T00:00Z&until=2001-01-01T00:00Z"
    for page, text in {
        "traces?min_ms=abc": '"Took at least" must be 0 or more milliseconds, got "abc".',
        "traces?min_ms=5&max_ms=4": '"At most" must be 5 ms or more, got 4 ms.',
        "traces?only=slow": '"Show" must be one of its choices',
        f"traces?{future}": "The start must not be in the future. This page shows the last 24 hours instead.",
        f"overview?{future}&until=2999-01-02T00:00Z": "The start must not be in the future.",
        f"losses?{backwards}": "The end must be after the start.",
        "quotas?since=yesterday": "must be written as in",
    }.items():
        browser.open(page)
        (problem,) = browser.texts("main .problem")
        assert text in problem


def test_acquire_that_fails_in_an_outage_has_one_trace_that_covers_it(own: Served, browser: Browser) -> None:
    def with_grpc() -> None:
        with grpc.insecure_channel(cluster.grpc_address) as channel, pytest.raises(grpc.RpcError):
            Api(channel, own.shop).locks("Acquire", pb.AcquireRequest(name="down/grpc"))

    def with_redis() -> None:
        with pytest.raises(redis.ResponseError):
            keys.set("down/redis", "x", nx=True, ex=60)

    def with_sdk() -> None:
        with pytest.raises(holdfast.HoldfastError):
            client.lock("down/sdk", wait=0).acquire()

    cluster = own.cluster
    with holdfast.sync.connect(cluster.url, own.shop, timeout=5) as client, redis_client(own) as keys:
        with client.lock("warm"):
            own.acquire("warm/http")
            keys.set("warm/redis", "x")
        for node in (2, 3):
            cluster.kill(node, signal.SIGSTOP)
        try:
            assert send(own, "acquire", name="down/first").is_server_error  # The router now rejects at once.
            with ThreadPoolExecutor(6) as pool:
                calls = [pool.submit(call) for call in (with_grpc, with_redis, with_sdk)]
                calls.append(pool.submit(send, own, "acquire", UNSAMPLED, name="down/unsampled"))
                sampled = send(own, "acquire", name="down/http")
                for call in calls:
                    call.result()
        finally:
            for node in (2, 3):
                cluster.kill(node, signal.SIGCONT)
        cluster.ready(all_nodes=True)
    await_traces(cluster, 6, own.shop, prefix="down/")
    rows = listed(own, browser, "prefix=down/")
    assert sorted(row["Lock"][5:] for row in rows) == ["first", "grpc", "http", "redis", "sdk", "unsampled"]

    request_id = sampled.headers["x-request-id"]
    (trace,) = await_traces(cluster, 1, own.shop, id=request_id)
    assert max(step["start_ms"] + step["took_ms"] for step in trace["spans"][1:]) > trace["took_ms"] - 100
    browser.open(f"trace?id={request_id}")
    assert browser.facts()["Outcome"] == str(sampled.status_code)
    assert len(browser.rows("Steps of request 1")) == len(trace["spans"])
