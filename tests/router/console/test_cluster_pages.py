"""Browser tests for the pages that cover several routers, recipes, and the administration of tenants."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import msgspec
import pytest
from selenium.webdriver.common.keys import Keys

import holdfast
import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from holdfast_common.protocol.history import LOW_DISK
from holdfast_router.console.health import Health
from tests.support.history import WITH_HISTORY
from tests.support.large_status import GROUPS, large_status, leader_of, voters_of

from .browser import DESKTOP, PHONE, Browser, needs_browser
from .conftest import Served, Visitor, another_router, avoid_end_of_window

pytestmark = [needs_browser, pytest.mark.long]


def check_accessible(browser: Browser) -> None:
    for size, theme in ((PHONE, "dark"), (DESKTOP, "light")):
        browser.look(size, theme)
        assert browser.violations() == []
        assert browser.execute_script("return document.documentElement.scrollWidth") <= size[0]


def column(browser: Browser, table: str, title: str) -> list[str]:
    return [row[title] for row in browser.rows(table)]


@contextmanager
def failing(url: str, key: str) -> Iterator[None]:
    """Inside the block, keep timing out on a lock and asking for a TTL above the quota."""
    done = threading.Event()

    def fail() -> None:
        while not done.is_set():
            with suppress(holdfast.LockTimeout):
                client.lock("busy", wait=0.2).acquire()
            with suppress(holdfast.HoldfastError):
                client.lock("long", ttl=7200).acquire()

    with holdfast.sync.connect(url, key) as client, client.lock("busy"):
        thread = threading.Thread(target=fail)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()


def test_console_shows_work_of_other_router_and_says_when_it_is_down(
    served: Served, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    with (
        LocalCluster(shape=Shape(1, 1, 1), **WITH_HISTORY) as cluster,
        another_router(cluster, "--trace-ratio", "1") as (process, second),
    ):
        monkeypatch.setattr(browser, "origin", cluster.http_url)
        key = Served(cluster, served.http, "").admin("tenant.create", id="far", plan="free")["api_key"]
        port = f":{second['address'].rpartition(':')[2]}"
        browser.sign_in(cluster.operator_key)
        browser.one("main .lead", "All 2 routers")
        with failing(f"holdfast://{second['address']}", key):
            browser.open("tenants")
            browser.one("tbody small", "TTL too long")
            rates = ("Operations/s", "Timeouts/s")
            browser.until(lambda: all(column(browser, "Tenants", title)[1] != "0" for title in rates))
            browser.open("quotas?tenant=far&range=1h")
            assert set(column(browser, "Recent refusals", "Reason")) == {"TTL too long", "wait timed out"}
            assert browser.texts(".note") == []
            browser.open("connections?text=first")
            assert [row["Tenant"] for row in browser.rows("Connections") if row["Router"].endswith(port)] == ["far"]
            browser.one("tbody td", f"pid {os.getpid()}")
            check_accessible(browser)
            browser.open("traces?only=waited")
            browser.execute_script("arguments[0].querySelector('a').click()", browser.one("tbody tr", port))
            browser.one("article dd", port)

        process.kill()
        browser.open("cluster")
        browser.one("main .problem", port)
        assert [row["State"] for row in browser.rows("Servers") if row["Server"].endswith(port)] == ["down"]
        for page in ("tenants", "traces", "connections"):
            browser.open(page)
            assert port in browser.one(".partial", "cover 1 of 2 routers").text
        browser.sign_in(key)
        assert "One router is down" in browser.one(".partial", "cover 1 of 2 routers").text
        browser.open("usage")
        browser.one("main .note", "may be too low")
        browser.open("overview")
        browser.press("Last 24 hours")
        browser.one(".plot[aria-label*='last 24 hours']")
        browser.one("main .note", "Partial history")
        check_accessible(browser)


def test_tenants_and_usage_are_sorted_over_all_pages(
    served: Served, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    def expect(table: str, names: list[str]) -> None:
        browser.until(lambda: column(browser, table, "Tenant") == names)

    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        monkeypatch.setattr(browser, "origin", cluster.http_url)
        many = Served(cluster, served.http, "")
        with ThreadPoolExecutor(16) as pool:
            made = pool.map(lambda number: many.admin("tenant.create", id=f"t{number}"), range(210))
            keys = {each["tenant"]["id"]: each["api_key"] for each in made}
        *others, last = ids = sorted(["default", *keys])
        many.post("/v1/acquire", keys[last], name="a", ttl_ms=600_000)
        browser.sign_in(cluster.operator_key)
        for page, table, figure in (("tenants", "Tenants", "Locks held"), ("usage", "Usage of all tenants", "Grants")):
            browser.open(page)
            expect(table, ids[:100])
            browser.press("Next")
            expect(table, ids[100:200])
            browser.press(figure)
            expect(table, [last, *others[:99]])
            for start in (99, 199):
                browser.press("Next")
                expect(table, others[start : start + 100])
            assert not browser.one("button", "Next").is_enabled()


def test_pools_appear_once_there_are_several(served: Served, browser: Browser, monkeypatch: pytest.MonkeyPatch) -> None:
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:  # A pool cannot be removed from the shared cluster.
        monkeypatch.setattr(browser, "origin", cluster.http_url)
        browser.sign_in(cluster.operator_key)
        browser.one("main p", "Wanted")
        assert "pool" not in browser.one("body").text.lower()
        browser.open("tenants")
        browser.press("Create tenant")
        browser.one("dialog select")
        assert "pool" not in browser.one("body").text.lower()
        browser.press("Cancel")

        pooled = Served(cluster, served.http, "")
        pooled.admin("pool.create", name="east", groups=2)
        browser.open("cluster")
        browser.one("main p", "2 shard groups in pool east")
        browser.one("main p", "The cluster has settled")
        assert column(browser, "Groups and their replicas", "Pool") == ["", "default", "east", "east"]
        check_accessible(browser)
        pooled.admin("cluster.set", new_tenant_pool="east")
        browser.open("tenants")
        for tenant, choice in (("near", "[value=default]"), ("far", ":checked")):
            browser.press("Create tenant")
            browser.one(f"dialog [name=pool] option{choice}").click()
            browser.one("dialog input[name=id]").send_keys(tenant, Keys.ENTER)
            browser.press("Close")
        browser.until(lambda: column(browser, "Tenants", "Tenant") == ["default", "far", "near"])
        assert column(browser, "Tenants", "Pool") == ["default", "east", "default"]
        check_accessible(browser)


def test_operator_creates_tenant_and_edits_its_quotas(served: Served, browser: Browser) -> None:
    browser.sign_in(served.cluster.operator_key)
    browser.open("tenants")
    browser.press("Create tenant")
    browser.one("dialog input[name=rate]").send_keys("33")
    browser.one("dialog option[value=free]").click()
    browser.one("dialog input[name=id]").send_keys("shop", Keys.ENTER)
    browser.one("dialog .problem", "shop")
    check_accessible(browser)
    browser.one("dialog input[name=id]").send_keys("-2", Keys.ENTER)
    key = browser.one("dialog input[readonly]").get_attribute("value")
    browser.press("Close")
    made = served.admin("tenant.show", tenant="shop-2")
    assert (made["plan"], made["quotas"]["rate"], made["quotas"]["burst"]) == ("free", 33, 66)

    browser.until(lambda: browser.one('[aria-label="Edit quotas of shop-2"]').click() or True)
    browser.one("dialog input[name=held]").send_keys(Keys.END, Keys.BACKSPACE, Keys.ENTER)
    browser.one("#news", "The quotas were saved")
    assert served.admin("tenant.show", tenant="shop-2")["quotas"] == made["quotas"] | {"held": 100}

    browser.open("quotas?tenant=shop-2")
    browser.press("Edit quotas")
    field = browser.one("dialog input[name=held]")
    served.admin("tenant.set", tenant="shop-2", quotas={"waiters": 44})
    field.send_keys("0", Keys.ENTER)
    browser.one("dialog .problem")
    assert served.admin("tenant.show", tenant="shop-2")["quotas"] == made["quotas"] | {"held": 100, "waiters": 44}

    browser.sign_in(key)
    browser.open("quotas")
    assert browser.texts("main button") == []


def test_editing_quotas_keeps_a_plan_of_the_operators_own(served: Served, browser: Browser) -> None:
    quotas = served.admin("tenant.show", tenant="shop")["quotas"] | {"held": 1000}
    served.admin("tenant.create", id="bank", plan="gold", weight=50, quotas=quotas)
    browser.sign_in(served.cluster.operator_key)
    browser.open("quotas?tenant=bank")
    browser.press("Edit quotas")
    browser.one("dialog input[name=held]").send_keys(Keys.END, Keys.BACKSPACE, Keys.ENTER)
    browser.one("#news", "The quotas were saved")
    bank = served.admin("tenant.show", tenant="bank")
    assert (bank["plan"], bank["weight"], bank["quotas"]) == ("gold", 50, quotas | {"held": 100})
    served.admin("tenant.suspend", tenant="bank")
    served.admin("tenant.delete", tenant="bank")


async def test_jobs_and_queues_are_listed_and_sorted(served: Served, browser: Browser) -> None:
    def check_times(selector: str) -> None:
        script = "return [...document.querySelectorAll(arguments[0])].map((time) => Date.parse(time.dateTime) / 1000)"
        started, window, overdue = browser.execute_script(script, selector)
        assert called - 2 <= started <= granted + 2
        assert (window, overdue - started) == (run.window, 3600 + 300)
        check_accessible(browser)

    def look() -> None:
        browser.sign_in(key)
        browser.open("jobs")
        (job,) = browser.rows("Jobs")
        assert (job["Job"], job["State"][:11]) == ("report", "running for")
        assert "window: " in job["Last run"]
        check_times("tbody time")
        browser.press("report")
        browser.one("main dt", "Overdue at")
        check_times("main .facts time")

        browser.open("elections")
        assert "scheduler" in browser.texts("tbody th")

        browser.open("queues")
        rows = [(row["Queue"], row["Available"], row["Claimed"]) for row in browser.rows("Queues")]
        assert rows == [("mail:", "9", "0"), ("orders/", "10", "1")]
        for order, first in (("descending", "orders/"), ("ascending", "mail:")):
            browser.press("Available")
            browser.one(f"th[aria-sort={order}]", "Available")
            assert column(browser, "Queues", "Queue")[0] == first
        check_accessible(browser)

    key = served.admin("tenant.create", id="recipes")["api_key"]
    async with holdfast.connect(served.cluster.url, key) as client:
        await client.offer(*(f"orders/{n}" for n in range(11)), *(f"mail:{n}" for n in range(9)))
        await asyncio.to_thread(avoid_end_of_window, 3600)
        called = time.time()
        async with (
            client.lock("plain"),
            client.claim_any(prefix="orders/"),
            client.once("report", every=3600) as run,
            client.election("scheduler").campaign("10.0.0.1:80", handle_sigterm=False),
        ):
            granted = time.time()
            await asyncio.to_thread(look)


def test_overview_leads_with_what_is_wrong_and_links_to_it(served: Served, browser: Browser) -> None:
    key = served.admin("tenant.create", id="troubled", quotas={"held": 10})["api_key"]
    browser.sign_in(key)
    browser.one(".all-well", "Nothing is wrong now")
    assert browser.texts("header nav a") == ["Overview", "Locks", "Work", "Clients", "Account"]
    with holdfast.sync.connect(served.cluster.url, key) as client:
        with suppress(KeyError), client.once("<b>fails</b>", every=3600, retry=True):
            raise KeyError
        client.once("stops", every=1).acquire().done()
        client.offer(*(f"mail/{number}" for number in range(6)))
    browser.press("Work", within="header")
    browser.one("tbody td", "overdue by")
    browser.press("Overview", within="header")
    browser.one(".findings", "8 of 10")
    assert browser.texts(".findings li")[:2] == ["1 job is overdue stops", "1 job has failed <b>fails</b>"]
    assert browser.texts(".summary strong")[3] == "0"
    check_accessible(browser)
    browser.press("1 job has failed")
    browser.one("nav.pages [aria-current]", "Jobs")
    rows = browser.rows("Jobs")
    assert [(row["Last outcome"][:6], ":" in row["Overdue at"]) for row in rows] == [("failed", True), ("succee", True)]
    assert "window: " in rows[0]["Last run"]
    check_accessible(browser)
    browser.press("<b>fails</b>")
    browser.one("main dt", "Last outcome")
    assert browser.facts()["Last outcome"] == "failed"
    (run,) = browser.some_rows("Latest runs")
    assert (run["Outcome"], run["Time window"]) == ("failed", browser.facts()["Time window"])
    check_accessible(browser)
    browser.back()
    browser.press("Forget")
    browser.one("dialog input").send_keys("retired", Keys.ENTER)
    browser.until(lambda: column(browser, "Jobs", "Job") == ["<b>fails</b>"])


def test_traces_are_searched_by_duration_and_time(served: Served, browser: Browser, visitor: Visitor) -> None:
    def outcomes() -> list[str]:
        return column(browser, "Recent traces", "Outcome")

    def search(**fields: str) -> list[str]:
        browser.open("traces?lock=timed")
        for name, value in fields.items():
            browser.execute_script("arguments[0].value = arguments[1]", browser.one(f"[name={name}]"), value)
        browser.execute_script("arguments[0].form.requestSubmit()", browser.one(f"[name={name}]"))
        browser.one(f'[data-key^="page-"][data-key*="{next(iter(fields))}="]')
        return outcomes()

    served.traced("/v1/acquire", served.shop, name="timed", ttl_ms=600_000)
    served.traced("/v1/acquire", served.shop, name="timed", wait_ms=300)
    visitor.sign_in(served.shop)
    browser.until(lambda: visitor.with_items("/console/traces?lock=timed", "traces", 2))
    browser.sign_in(served.shop)
    assert "409, timed out" in search(min_ms="300")
    assert "409, timed out" not in search(max_ms="299.5")
    assert search(since="2001-01-01T00:00", until="2999-01-01T00:00") == ["409, timed out", "200"]
    browser.press("Started", within="thead")
    browser.one("th[aria-sort=ascending]")
    assert outcomes() == ["200", "409, timed out"]
    assert search(since="2000-01-01T00:00", until="2001-01-01T00:00") == []


def test_cluster_page_has_one_column_for_each_machine_of_a_large_cluster(
    served: Served, browser: Browser, visitor: Visitor
) -> None:
    visitor.sign_in(served.cluster.operator_key)
    shape, status = visitor.get("/console/cluster").json()["shape"], msgspec.to_builtins(large_status(down=6))
    shape["groups"] = [shape["groups"][1] | {"group": group, "voters": voters_of(group)} for group in GROUPS]
    leaders = [leader_of(group) for group in GROUPS]
    shape["nodes"] = [shape["nodes"][0] | {"node": node, "leads": leaders.count(node)} for node in range(1, 40)]
    browser.sign_in(served.cluster.operator_key)
    with browser.answering("/console/cluster", status | {"shape": shape} | Health().check(status, 0)):
        browser.open("cluster")
        browser.one("[data-key=Controller] p", "Leaders: 14 on 10.0.0.1, 14 on 10.0.0.2, 13 on 10.0.0.3.")
        row = browser.rows("Groups and their replicas")[1]
        cells = {title[:8]: " ".join(text.split()) for title, text in row.items()}
        assert cells["10.0.0.2"].startswith("Node 5 ● leader")
        assert cells["10.0.0.3"] == "Node 6 down"
        assert browser.texts("thead .bad") == ["1 of 13 down"]
        assert column(browser, "Servers", "Server")[:2] == ["Node 1", "Node 4"]
        check_accessible(browser)


def test_cluster_page_shows_recorders_that_have_stopped_or_are_incomplete(
    served: Served, browser: Browser, visitor: Visitor
) -> None:
    visitor.sign_in(served.cluster.operator_key)
    browser.sign_in(served.cluster.operator_key)
    browser.open("cluster")
    browser.until(lambda: column(browser, "Servers", "History")[0] == "complete")
    page = visitor.get("/console/cluster").json()
    page["nodes"][0]["recorder"] = {"state": "stopped", "percent": 0, "why": LOW_DISK}
    page["nodes"][1]["recorder"] = {"state": "copying", "percent": 42, "why": ""}
    with browser.answering("/console/cluster", page | Health().check(page | {"router": page["routers"][0]}, 0)):
        browser.hurry()
        browser.one("main .warn li", "The history recorder of node 1 has stopped")
        assert column(browser, "Servers", "History")[:2] == ["stopped", "copying, 42 %"]
        check_accessible(browser)
