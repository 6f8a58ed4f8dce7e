"""Browser tests for the use of a tenant's rate, and for the load of groups, nodes and routers."""

from __future__ import annotations

import pytest

from holdfast_router.console.health import Health

from .browser import PHONE, Browser, needs_browser
from .conftest import Served, Visitor
from .test_cluster_pages import column

pytestmark = [needs_browser, pytest.mark.long]
GROUPS = "Groups and their replicas"
DASH = "\N{EN DASH}"


def test_pages_show_what_the_rate_was_charged(served: Served, browser: Browser, visitor: Visitor) -> None:
    key = served.admin("tenant.create", id="charged", quotas={"rate": 100})["api_key"]
    visitor.sign_in(key)

    def activity_with_lists():
        served.http.get(f"{served.origin}/v1/locks", headers={"Authorization": f"Bearer {key}"})
        found = visitor.get("/console/activity?range=5m").json()
        is_charged = (found.get("rate_quota") or 0) > 2 * found.get("recent", {}).get("admitted", 0) > 0
        return is_charged and found["chart"]["peak_rate"] and found

    activity = browser.until(activity_with_lists) | {"recent": {"admitted": 19}, "rate_quota": 97}
    browser.sign_in(key)
    with browser.answering("/console/activity", activity):
        browser.open("quotas")
        browser.one(".summary dd", "97 of 100")
        assert column(browser, "Quotas", "Used now")[0] == "97"
        browser.open("overview")
        browser.one(".findings li", "nearly used up 97 of 100")
    browser.sign_in(served.cluster.operator_key)
    with browser.answering("/console/tenants", activity | {"tenants": [activity], "cursor": ""}):
        browser.open("tenants")
        assert column(browser, "Tenants", "Operations/s") == ["97"]


def test_cluster_page_shows_the_load_and_a_dash_for_what_is_unknown(
    served: Served, browser: Browser, visitor: Visitor
) -> None:
    served.acquire("load")
    visitor.sign_in(served.cluster.operator_key)
    page = visitor.get("/console/cluster").json()
    replicas = [each for node in page["nodes"] for each in node["groups"] if each["group"]]
    assert sum(each["writes"] for each in replicas) > 0
    router = page["routers"][0]
    assert router["other_clients"] > 0
    page["routers"] = [
        router | {"clients": 1200, "other_clients": 3},
        {"name": "older", "address": "b:1", "up": True, "reported": True, "clients": 0},
        {"name": "down", "address": "c:1", "up": False, "reported": False},
    ]
    page["nodes"][0] |= {"recent_cpu_cores": 0.42, "cpu_cores": None}
    page["nodes"][1]["cpu_cores"] = 0
    del page["nodes"][1]["recent_cpu_cores"]
    browser.sign_in(served.cluster.operator_key)
    browser.open("cluster")

    def rate_at(seconds: int, writes: int | None, pid: int = 1) -> str:
        for node in page["nodes"]:
            node |= {"monotonic_s": seconds, "pid": pid}
        for replica in replicas:
            replica |= {"writes": writes, "held": seconds}
        browser.execute_script("window.nextPage = arguments[0]", page)
        browser.hurry()
        browser.until(lambda: column(browser, GROUPS, "Locks and marks")[1] == str(seconds))
        return column(browser, GROUPS, "Writes/s")[1]

    # One replacement of fetch serves all steps, so that no real response comes between two of them.
    with browser.answering("/console/cluster", page):
        browser.execute_script("""
            const fixed = fetch;
            window.fetch = async (url, how) =>
              url.startsWith("/console/cluster") && window.nextPage ? Response.json(nextPage) : fixed(url, how)""")
        assert rate_at(900, 100) == DASH
        assert rate_at(902, 5100) == "2,500"
        assert rate_at(904, 5100) == "0"
        assert rate_at(906, 10) == DASH, "a tenant was deleted"
        assert rate_at(908, 20, pid=2) == DASH, "the node has restarted"
        assert rate_at(910, None, pid=2) == DASH, "the node reports no counter"
        assert rate_at(912, 30, pid=2) == DASH, "the leader is new"
        assert rate_at(990, 40, pid=2) == DASH, "the page was hidden"
        assert column(browser, "Servers", "CPU")[:2] == [f"42 % / {DASH}", f"{DASH} / 0 %"]
        assert column(browser, "Servers", "SDK / other clients")[2:] == ["1,200 / 3", f"0 / {DASH}", DASH]


def test_cluster_page_shows_the_cpu_use_of_routers_and_marks_the_busy_one(
    served: Served, browser: Browser, visitor: Visitor
) -> None:
    visitor.sign_in(served.cluster.operator_key)
    browser.sign_in(served.cluster.operator_key)
    browser.open("cluster")
    browser.until(lambda: "%" in column(browser, "Servers", "CPU")[2])
    page = visitor.get("/console/cluster").json()
    router = page["routers"][0] | {"recent_cpu_cores": 0.9, "cpu_cores": 0.8}
    older = {"name": "older", "address": "b:1", "up": True, "reported": True}
    page["routers"] = [router, router | {"name": "busy", "cpu_cores": 0.95}, older]
    with browser.answering("/console/cluster", page | Health().check(page, 0)):
        browser.hurry()
        browser.one("main .warn li", "Router busy is short of CPU")
        assert column(browser, "Servers", "CPU")[2:] == ["90 % / 80 %", "90 % / 95 %", f"{DASH} / {DASH}"]
        assert browser.texts("[data-title=CPU] .warn") == ["90 % / 95 %"]


def test_cluster_table_shows_every_node_on_a_phone(served: Served, browser: Browser, visitor: Visitor) -> None:
    visitor.sign_in(served.cluster.operator_key)
    page = visitor.get("/console/cluster").json()
    page["nodes"] = [page["nodes"][0] | {"node": node} for node in range(1, 6)]
    for group in page["shape"]["groups"]:
        group["voters"] = [1, 2, 3, 4, 5]
    browser.sign_in(served.cluster.operator_key)
    browser.look(PHONE)
    with browser.answering("/console/cluster", page):
        browser.open("keys")
        browser.open("cluster")
        read = """
            const isShown = ({ left, right, width }) => width > 1 && left >= 0 && right <= arguments[1];
            return [...document.querySelector(`table[aria-label="${arguments[0]}"]`).rows[1].cells]
              .filter((cell) => isShown(cell.getBoundingClientRect()))
              .map((cell) => getComputedStyle(cell, "::before").content)"""
        labels = browser.execute_script(read, GROUPS, PHONE[0])
        assert labels[1:6] == [f'"Node {node} "' for node in range(1, 6)]
