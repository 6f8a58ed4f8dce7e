"""Browser tests for the pages that show the past: charts, losses, traces, days and events."""

from __future__ import annotations

import csv
import re
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from typing import Any
from urllib.parse import parse_qs

import pytest
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.keys import Keys

from holdfast.admin import LockRecord, LockRecords, Outage
from holdfast.cluster import LocalCluster, Shape
from holdfast_common.protocol.limits import HISTORY_MAX
from tests.support.history import WITH_HISTORY

from .browser import Browser, needs_browser
from .conftest import Served, Visitor
from .test_cluster_pages import check_accessible, column

pytestmark = [needs_browser, pytest.mark.long]

HOT, LOST, OWNER = "stock/<b>1</b>", "payroll/run", "<i>importer</i>"
WAIT_S = 0.3
START_MS, STEP_MS = 1_790_000_400_000, 10_000
"""The start of the made-up chart, which is a multiple of five minutes, and the length of its steps."""


def rows_of(browser: Browser, page: str, table: str) -> list[dict[str, str]]:
    """Open a page until the table has rows. That is quicker than waiting for the page to refresh."""

    def read() -> list[dict[str, str]]:
        browser.open("queues")
        browser.open(page)
        return browser.rows(table)

    return browser.until(read)


def have_a_bad_night(served: Served, browser: Browser) -> None:
    """Lose a lock, time out, wait long, and end with four of five locks held."""
    served.post("/v1/acquire", served.shop, name=LOST, ttl_ms=1000, metadata="crashed")
    held = served.acquire(HOT, metadata=OWNER)
    served.http.post(
        f"{served.origin}/v1/acquire",
        json={"name": HOT, "wait_ms": 50, "metadata": "impatient"},
        headers={"Authorization": f"Bearer {served.shop}"},
    )
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(served.acquire, HOT, wait_ms=60_000, metadata="checkout")
        browser.until(lambda: served.admin("lock.show", tenant="shop", name=HOT)["waiters"])
        time.sleep(WAIT_S)
        served.post("/v1/release", served.shop, lock_id=held["lock_id"])
        waiting.result()
    browser.until(lambda: not served.admin("lock.show", tenant="shop", name=LOST)["holder_count"])
    for number in range(3):
        served.acquire(f"other/{number}")
    with Visitor(served) as visitor:
        visitor.sign_in(served.shop)
        for kind in ("losses", "timeouts"):
            browser.until(lambda kind=kind: visitor.with_items(f"/console/{kind}", "records"))


def restart_all_servers(cluster: LocalCluster) -> None:
    for node, process in cluster.nodes.items():
        cluster.kill(node, signal.SIGTERM)
        process.wait(time.monotonic() + 30)
        cluster.restart(node)
        cluster.ready(all_nodes=True)
    cluster.router.signal(signal.SIGTERM)
    cluster.router.wait(time.monotonic() + 30)
    cluster.restart_router()
    cluster.ready(all_nodes=True)


@pytest.mark.guarantee
def test_console_answers_six_questions_after_a_rolling_restart(
    served: Served, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    with LocalCluster(shape=Shape(3, 1, 3), **WITH_HISTORY) as cluster:
        monkeypatch.setattr(browser, "origin", cluster.http_url)
        night = Served(cluster, served.http, "")
        night.shop = night.admin("tenant.create", id="shop", quotas={"held": 5})["api_key"]
        have_a_bad_night(night, browser)
        restart_all_servers(cluster)
        browser.sign_in(night.shop)

        # Who holds my lock?
        assert [(row["Name"], row["Owner"]) for row in rows_of(browser, "locks?prefix=stock", "Locks in use")] == [
            (HOT, "checkout")
        ]

        # Why was it slow?
        assert [row["Name"] for row in rows_of(browser, "overview?range=1h", "Contended locks in the range")] == [HOT]
        browser.one(".hint", "omit the pauses after which the SDK retries")
        browser.press(HOT, within='[aria-label="Contended locks in the range"]')
        browser.one(".lines li", f"granted, waited for {OWNER}")
        (timeout,) = browser.rows("Timed-out waits")
        assert [timeout[title].partition(",")[0] for title in ("Waiter", "Waited for")] == ["impatient", OWNER]
        browser.one(".hint", f"looks back over at most the tenant's last {HISTORY_MAX} holds")
        check_accessible(browser)

        # Which trace shows that?
        traces = rows_of(browser, "traces?prefix=stock%2F&only=waited", "Recent traces")
        assert (traces[0]["Outcome"], traces[0]["Waited for"]) == ("granted", f"{OWNER}, 127.0.0.1")
        browser.press("acquire", within="tbody")
        browser.one("summary", "lock queue")
        assert browser.facts()["Waited for"].startswith(f"{OWNER}, 127.0.0.1 token")

        # Which locks did I lose?
        browser.open("overview")
        assert LOST in browser.one(".findings li", "1 lock was lost").text
        browser.press("1 lock was lost")
        browser.one("h1", "Losses")
        (loss,) = browser.some_rows("Lost locks")
        assert (loss["Lock"], loss["Holder"].partition(",")[0]) == (LOST, "crashed")
        assert loss["Reason"] == "The lease was not renewed in time"
        assert browser.texts("main b, main i") == []
        check_accessible(browser)

        # Am I near my quota?
        browser.open("overview")
        browser.one(".findings li", "nearly used up 4 of 5")
        held = rows_of(browser, "quotas?range=1h", "Quotas")[1]
        assert (held["Used now"], held["Limit"]) == ("4", "5")

        # What did I use on each day? The test may run across midnight.
        days = [row for row in rows_of(browser, "usage", "Usage by day") if row["Day"] != "Total"]
        assert (days[0]["Flags"].count("open"), sum(int(row["Grants"]) for row in days)) == (1, 6)
        check_accessible(browser)
        href = browser.one("a[download]").get_attribute("href")
        fetch = "return fetch(arguments[0]).then((found) => found.ok && found.text())"
        download = browser.until(lambda: browser.execute_script(fetch, href))
        assert sum(int(row["grants"]) for row in csv.DictReader(download.splitlines())) == 6

        browser.sign_in(cluster.operator_key)
        browser.one("[aria-label=Events] tbody tr")


@pytest.mark.guarantee
def test_loss_in_an_outage_says_so(served: Served, browser: Browser) -> None:
    def loss(name: str, outage: Outage | None) -> LockRecord:
        return LockRecord("shop", name, START_MS, "expired", "", 5000, "", 1, 0, "", "", 0, "", "", outage)

    records = [loss(cause, Outage(cause, START_MS - 240_000, START_MS)) for cause in ("service", "group")]
    browser.sign_in(served.shop)
    with browser.answering("/console/losses", LockRecords([*records, loss("crashed", None)], "", 0, [])):
        service, group, crashed = (row["Reason"] for row in rows_of(browser, "losses", "Lost locks"))
        assert re.fullmatch("The service was down, .* Outage from .+ to .+", service)
        assert (group.partition(",")[0], crashed) == ("The lock's group was down", "The lease was not renewed in time")
        browser.open("overview")
        browser.one(".findings li", "The service was down when 2 of them expired")


@pytest.mark.guarantee
def test_prefixed_key_sees_only_its_own_losses(served: Served, browser: Browser, visitor: Visitor) -> None:
    served.admin("tenant.create", id="split")
    keys = {side: served.admin("key.create", tenant="split", prefix=f"{side}/")["api_key"] for side in ("a", "b")}
    for side, key in keys.items():
        served.post("/v1/acquire", key, name=f"{side}/lock", ttl_ms=600_000)
        served.admin("lock.break", tenant="split", name=f"{side}/lock", reason="<b>stuck</b>", now=True)
    visitor.sign_in(served.cluster.operator_key)
    browser.until(lambda: visitor.with_items("/console/losses?tenant=split", "records", 2))
    browser.sign_in(served.admin("key.create", tenant="split", role="read", prefix="a/")["api_key"])
    assert "b/lock" not in browser.one(".findings li", "1 lock was lost").text
    browser.press("Locks, losses and traces")
    browser.one("h1", "What happened")
    (loss,) = browser.some_rows("Lost locks")
    assert (loss["Lock"], loss["Reason"].endswith(": <b>stuck</b>")) == ("a/lock", True)
    check_accessible(browser)


def made_up_activity(served: Served, visitor: Visitor) -> dict[str, Any]:
    """Return a chart of 30 steps, with a spike in the middle and no data in the first three."""
    visitor.sign_in(served.shop)
    activity: dict[str, Any] = visitor.get("/console/activity?range=5m").json()
    rates = [None] * 3 + [{"admitted": 370 if at == 15 else 20} for at in range(3, 30)]
    gap = {"from_ms": START_MS, "to_ms": START_MS + 3 * STEP_MS, "cause": "node"}
    activity["chart"] |= {"since_ms": START_MS, "step_ms": STEP_MS, "rates": rates, "gaps": [gap], "totals": {}}
    activity["chart"] |= {"note": ""}
    return activity


def period_of(browser: Browser, page: str) -> list[float]:
    """Wait for a page with a fixed range, and return its bounds in steps of the made-up chart."""
    browser.until(lambda: f"#/{page}?since=" in browser.current_url)
    fields = parse_qs(browser.current_url.rpartition("?")[2])
    times = [datetime.fromisoformat(fields[name][0]).astimezone(UTC) for name in ("since", "until")]
    return [(1000 * each.timestamp() - START_MS) / STEP_MS for each in times]


def test_chart_has_axes_shows_values_and_opens_a_spike(served: Served, browser: Browser, visitor: Visitor) -> None:
    def open_chart() -> Any:
        browser.open("queues")
        browser.open("overview")
        return browser.one(".plot")

    browser.sign_in(served.shop)
    browser.execute_cdp_cmd("Emulation.setTimezoneOverride", {"timezoneId": "Asia/Kolkata"})
    try:
        browser.refresh()
        with browser.answering("/console/activity", made_up_activity(served, visitor)):
            plot = open_chart()
            assert browser.texts(".chart:first-child .values text") == ["0", "100/s", "200/s", "300/s", "400/s"]
            assert browser.texts(".chart:first-child .times text") == [f"19:5{minute}" for minute in range(6)]
            assert "20/s at the end, 370/s at most" in plot.get_attribute("aria-label")
            assert browser.texts(".chart:nth-child(2) :is(.bad, .none)") == ["none"]
            browser.one(".note", "(a node did not report)")

            plot.send_keys(Keys.HOME)
            assert browser.texts("#news")[0].endswith("19:50:00\u201319:50:10 no data")
            plot.send_keys(Keys.ARROW_RIGHT * 3, Keys.ENTER)
            assert period_of(browser, "period") == [3, 4]

            ActionChains(browser).move_to_element_with_offset(open_chart(), 3, 0).perform()
            browser.one(".reading", "19:52:30\u201319:52:40 370/s")
            ActionChains(browser).click().perform()
            assert period_of(browser, "period") == [15, 16]

            plot = open_chart()
            drag = ActionChains(browser, duration=0).move_to_element_with_offset(plot, 3, 0).click_and_hold()
            drag.move_by_offset(plot.rect["width"] // 6, 0).release().perform()
            assert period_of(browser, "overview") == [15, 21]
    finally:
        browser.execute_cdp_cmd("Emulation.setTimezoneOverride", {"timezoneId": ""})
        browser.refresh()


def test_waterfall_is_drawn_to_scale(served: Served, browser: Browser, visitor: Visitor) -> None:
    visitor.sign_in(served.shop)
    path = f"/console/traces?id={served.traced('/v1/acquire', served.shop, name='scaled')}"
    found = browser.until(lambda: visitor.with_items(path, "traces"))
    (trace,) = found["traces"]
    steps = (("acquire", None, 0, 1000), ("batch", 0, 0, 50), ("lock queue", 0, 50, 950))
    fields = ("name", "parent", "start_ms", "took_ms")
    root = trace["spans"][0] | {"service": "node"}
    trace |= {"took_ms": 1000, "spans": [root | dict(zip(fields, step, strict=True)) for step in steps]}
    browser.sign_in(served.shop)
    with browser.answering("/console/traces", found):
        browser.open("trace?id=scaled")
    widths = browser.execute_script("return [...document.querySelectorAll('.span rect')].map((e) => e.getBBox().width)")
    assert [width / widths[0] for width in widths] == pytest.approx([1, 0.05, 0.95], abs=0.005)
    assert browser.texts(".axis text") == ["0", "0.2 s", "0.4 s", "0.6 s", "0.8 s"]


def test_pages_say_why_there_is_no_history(served: Served, browser: Browser, monkeypatch: pytest.MonkeyPatch) -> None:
    with LocalCluster(shape=Shape(1, 1, 1), history_size="0") as cluster:
        monkeypatch.setattr(browser, "origin", cluster.http_url)
        browser.sign_in(cluster.api_key)
        browser.one(".hint", "Not checked: lost locks")
        assert browser.texts(".summary strong")[:3] == ["\u2013"] * 3
        for page in ("overview", "period", "losses", "lock?name=a", "quotas", "usage"):
            browser.open(page)
            browser.one(".no-history", "history-size")


@pytest.mark.guarantee
def test_lock_history_is_sorted_over_all_holds(served: Served, browser: Browser) -> None:
    for owner in ("long", *["short"] * 11):
        held = served.acquire("sorted", metadata=owner)
        time.sleep(WAIT_S * (owner == "long"))
        served.post("/v1/release", served.shop, lock_id=held["lock_id"])
    longest = max(served.admin("lock.history", tenant="shop", name="sorted")["past"], key=lambda hold: hold["held_ms"])
    browser.sign_in(served.shop)
    browser.open("lock?name=sorted")
    assert column(browser, "History", "Owner") == ["short"] * 10
    browser.press("Held", within="[aria-label=History]")
    browser.until(lambda: column(browser, "History", "Token")[0] == str(longest["token"]))


def test_operator_suspends_and_resumes_a_tenant(served: Served, browser: Browser) -> None:
    served.admin("tenant.create", id="late", display="<b>Late</b> Ltd")
    browser.sign_in(served.cluster.operator_key)
    browser.open("tenants")
    assert "<b>Late</b> Ltd" in column(browser, "Tenants", "Name")
    browser.until(lambda: browser.one('[aria-label="Suspend late"]').click() or True)
    browser.one("dialog input[name=reason]").send_keys("unpaid", Keys.ENTER)
    browser.one("tbody th", "late suspended")
    browser.until(lambda: browser.one('[aria-label="Resume late"]').click() or True)
    browser.press("Resume tenant")
    browser.one("#news", "Tenant late was resumed")
    assert served.admin("tenant.show", tenant="late")["state"] == "active"
    served.admin("key.create", tenant="late", name="worker", expires_in_ms=86_400_000)
    browser.open("audit?tenant=late")
    browser.one("tbody td", "reason: unpaid")
    created = browser.rows("Audit log")[0]
    assert created["Target"].endswith(" of late")
    assert "expires: " in created["What changed"]
    assert not re.search(r"\d{13}", created["What changed"])
