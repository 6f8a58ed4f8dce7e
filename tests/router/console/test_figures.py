"""Browser tests that compare the console's figures with what programs really did."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import urlencode

import pytest
import redis

import holdfast.sync

from .browser import Browser, needs_browser
from .conftest import Served, Visitor
from .test_history_pages import STEP_MS, rows_of

pytestmark = [needs_browser, pytest.mark.long]


def tenant(served: Served, name: str) -> Served:
    """Return the cluster with a new tenant in the place of ``shop``."""
    return Served(served.cluster, served.http, served.admin("tenant.create", id=name, plan="unlimited")["api_key"])


def test_waits_rank_above_a_flood_of_failed_tries_and_show_on_the_overview(served: Served, browser: Browser) -> None:
    own = tenant(served, "polling")
    for name in ("{a}polled", "{a}awaited"):
        own.acquire(name)
    browser.sign_in(own.shop)
    with own.waiting("{a}awaited", 30):
        browser.until(lambda: served.admin("lock.show", tenant="polling", name="{a}awaited")["waiters"] == 30)
        browser.open("overview?range=1h")
        browser.one(".panels .note", "30 callers are waiting now")
        own.post("/v1/batch", own.shop, operations=[{"op": "acquire", "name": "{a}polled"}])
    browser.until(lambda: not served.admin("lock.show", tenant="polling", name="{a}awaited")["waiters"])
    for _ in range(20):
        own.post("/v1/batch", own.shop, operations=[{"op": "acquire", "name": "{a}polled"}] * 100)
    rows = rows_of(browser, "contention", "Contended locks")
    assert [(row["Name"], row["Waits"], row["Found busy"]) for row in rows] == [
        ("{a}awaited", "30", "0"),
        ("{a}polled", "0", "2,001"),
    ]


def test_renewals_above_half_of_the_rate_are_named_on_overview_and_quotas(served: Served, browser: Browser) -> None:
    key = served.admin("tenant.create", id="renewing", quotas={"rate": 5, "burst": 100})["api_key"]
    browser.sign_in(key)
    with holdfast.sync.connect(served.cluster.url, key) as client, ExitStack() as locks:
        for number in range(50):
            locks.enter_context(client.lock(f"device/{number}", ttl=4))
        browser.until(lambda: served.admin("usage.list", tenant="renewing")["tenants"][0]["renewal_rate"] > 3)
        for page in ("quotas", "overview"):
            browser.open(page)
            browser.one("main .note", "of the rate. Hold locks in sessions, or use a longer TTL.")


def test_connections_have_a_row_for_each_program_and_none_for_the_browser(served: Served, browser: Browser) -> None:
    def listed() -> list[tuple[str, str]]:
        browser.open("locks")
        browser.open("connections")
        return sorted((row["Protocol"], row["Process"]) for row in browser.rows("Connections"))

    key = tenant(served, "programs").shop
    browser.sign_in(key)
    assert listed() == []
    for process in ("program=first", "program=second", ""):
        headers = {"Authorization": f"Bearer {key}", "Holdfast-Process": process}
        served.http.post(f"{served.origin}/v1/acquire", json={"name": f"a/{process}"}, headers=headers)
    over_http = [("HTTP", "first"), ("HTTP", "second"), ("HTTP", "\u2013")]
    with ExitStack() as stack:
        url = served.cluster.resp_url.replace(served.cluster.api_key, key)
        _, named, greeting = clients = [
            stack.enter_context(redis.Redis.from_url(url, client_name=name, protocol=3))
            for name in (None, "<b>mailer</b>", None)
        ]
        assert all(client.ping() for client in clients)
        named.auth(key)
        greeting.execute_command("HELLO", 3, "AUTH", "default", key, "SETNAME", "greeter")
        assert listed() == [*over_http, ("Redis", "<b>mailer</b>"), ("Redis", "greeter"), ("Redis", "\u2013")]
    browser.until(lambda: listed() == over_http)


def test_totals_of_a_period_agree_with_its_lists(served: Served, browser: Browser, visitor: Visitor) -> None:
    def check(since_ms: int, until_ms: int, step_ms: int, step: str) -> None:
        since, until = (datetime.fromtimestamp(ms / 1000, UTC).isoformat() for ms in (since_ms, until_ms))
        browser.open(f"period?{urlencode({'since': since, 'until': until})}")
        browser.one(".covered", f"in steps of {step}")
        count = sum(since_ms <= at_ms < until_ms + -until_ms % step_ms for at_ms in times)
        assert (browser.facts()["Lost locks"], len(browser.rows("Lost locks"))) == (str(count), count)

    def lose(name: str) -> None:
        # A loss at the very start of a step may still count in the round before.
        browser.until(lambda: 1000 < 1000 * time.time() % STEP_MS < STEP_MS - 2000)
        own.acquire(name)
        served.admin("lock.break", tenant="losing", name=name, now=True)

    own = tenant(served, "losing")
    lose("first")
    step = 1000 * time.time() // STEP_MS
    browser.until(lambda: 1000 * time.time() // STEP_MS > step)
    lose("second")
    visitor.sign_in(own.shop)
    found = browser.until(lambda: visitor.with_items("/console/losses", "records", 2))
    times = [record["at_ms"] for record in found["records"]]
    browser.sign_in(own.shop)
    start_ms = min(times) - min(times) % STEP_MS
    for until_ms in (start_ms + STEP_MS, start_ms + 500):
        check(start_ms, until_ms, STEP_MS, "10 s")
    check(start_ms - 7_200_000, start_ms + 1, 300_000, "5 min")  # Steps of 10 s are kept only for an hour.


def test_rejected_traces_are_those_of_rejected_requests(served: Served, browser: Browser) -> None:
    own = tenant(served, "rejected")
    reader = served.admin("key.create", tenant="rejected", role="read")["api_key"]
    for key, name in ((own.shop, "granted"), (reader, "forbidden"), (own.shop, "")):
        served.traced("/v1/acquire", key, name=name)
    browser.sign_in(own.shop)
    rows = rows_of(browser, "traces?only=failed", "Recent traces")
    assert [row["Outcome"][:3] for row in rows] == ["400", "403"]
    browser.one(".hint", "as invalid or forbidden, may leave none")


def test_call_that_the_held_quota_refuses_is_one_refusal_and_no_operation(served: Served, browser: Browser) -> None:
    def counts() -> list[tuple[str, str]]:
        rows = rows_of(browser, "tenants", "Tenants")
        return [(row["Operations"], row["Refusals"].split()[0]) for row in rows if row["Tenant"] == "full"]

    key = served.admin("tenant.create", id="full", quotas={"held": 2})["api_key"]
    with holdfast.sync.connect(served.cluster.url, key) as client, ExitStack() as locks:
        granted = 0
        for number in range(5):
            with suppress(holdfast.QuotaExceeded):
                locks.enter_context(client.lock(f"slot/{number}", ttl=600))
                granted += 1
    browser.sign_in(served.cluster.operator_key)
    assert granted > 0
    browser.until(lambda: counts() == [(str(2 * granted), str(5 - granted))])


def test_losses_before_the_history_are_not_known(served: Served, browser: Browser) -> None:
    def days_ago(since: int, until: int) -> str:
        now = datetime.now(UTC)
        return urlencode({"since": (now - timedelta(since)).isoformat(), "until": (now - timedelta(until)).isoformat()})

    key = tenant(served, "forgetful").shop
    browser.until(lambda: served.admin("stats.list", tenant="forgetful")["points"])
    browser.sign_in(key)
    browser.open("losses?range=7d")
    browser.one("main", "No lock was lost in the last 7 days")
    for page in (f"losses?{days_ago(3, 2)}", f"period?{days_ago(30, 29)}", f"losses?{days_ago(20, 0)}"):
        browser.open("locks")
        browser.open(page)
        assert "No lock was lost" not in browser.one("main", "Not known").text
    until_ms = int(1000 * time.time()) - 86_400_000
    assert [gap["cause"] for gap in served.admin("lock.lost", until_ms=until_ms)["gaps"]] == ["age"]


def test_claim_in_several_groups_is_one_waiter_and_one_timeout(served: Served, browser: Browser) -> None:
    def usage() -> dict[str, Any]:
        found: dict[str, Any] = served.admin("usage.list", tenant="claiming")["tenants"][0]
        return found

    own, names = tenant(served, "claiming"), [f"gpu/{number}" for number in range(12)]
    grants = [own.acquire(name) for name in names]
    browser.sign_in(own.shop)
    with holdfast.sync.connect(served.cluster.url, own.shop) as client, ThreadPoolExecutor() as threads:
        for choice in ({"names": names}, {"prefix": "jobs/"}):
            with pytest.raises(holdfast.LockTimeout), client.claim_any(**choice, wait=0.3):
                pass
            headers = {"Authorization": f"Bearer {own.shop}"}
            assert own.http.post(f"{own.origin}/v1/claim", json={**choice, "wait_ms": 300}, headers=headers).is_error
        claims = [threads.submit(own.post, "/v1/claim", own.shop, names=names, wait_ms=20_000) for _ in range(3)]
        browser.until(lambda: usage()["quotas"]["waiters"]["used"] == 6)
        rows = rows_of(browser, "contention", "Contended locks")
        assert {row["Name"]: (row["Waiting"], row["Waits"]) for row in rows} == dict.fromkeys(names, ("3", "5"))
        assert len(rows_of(browser, "lock?name=gpu/0", "Queue")) == 3
        browser.one(".lead", "3 waiting")
        browser.until(lambda: browser.texts(".summary strong")[4] == "3")
        for name, grant in zip(names[:3], grants, strict=False):
            own.post("/v1/release", own.shop, lock_id=grant["lock_id"])
            browser.until(lambda name=name: name in [claim.result()["name"] for claim in claims if claim.done()])
    browser.until(lambda: usage()["quotas"]["waiters"]["used"] == 0)
    assert (usage()["timeouts"], usage()["failed"]["cancelled"]) == (4, 0)
    rows = browser.until(lambda: (rows := rows_of(browser, "losses", "Timed-out waits"))[3:] and rows)
    assert sorted(row["Lock"].partition("/")[0] for row in rows) == ["gpu", "gpu", "jobs", "jobs"]
    outcomes = [row["Outcome"] for row in rows_of(browser, "traces?only=waited", "Recent traces")]
    assert outcomes.count("timed out") == 4
