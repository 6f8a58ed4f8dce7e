"""Browser tests that a page tells "none" from "unknown", and names what keeps a program from its lock."""

from __future__ import annotations

import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from urllib.parse import urlencode

import httpx
import pytest

import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from tests.support.history import WITH_HISTORY

from .browser import needs_browser
from .conftest import Served, Visitor, another_router

pytestmark = [needs_browser, pytest.mark.long]

GREEN = """
    const green = getComputedStyle(document.documentElement).getPropertyValue("--good");
    const probe = document.body.appendChild(document.createElement("i"));
    probe.style.color = green;
    const { color } = getComputedStyle(probe);
    probe.remove();
    return [...document.querySelectorAll("main *")].some((one) => getComputedStyle(one).color === color)"""


@contextmanager
def frozen(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def test_page_of_a_frozen_router_loses_its_green_and_shows_its_age(served, browser, tmp_path):
    browser.sign_in(served.cluster.operator_key)
    browser.one("main .lead", "Every node is responding")
    assert browser.execute_script(GREEN)

    with frozen(served.cluster.pids["router"]):
        assert "Waiting for the service" in browser.one(".stale", "This page was last read").text  # No request failed.
        assert not browser.execute_script(GREEN)
        assert browser.texts("main .lead") == []
        browser.one(".stale", "last read 6 s ago")
        browser.save_screenshot(tmp_path / "stale.png")

    browser.one("main .lead", "Every node is responding")
    assert browser.texts(".stale") == []


def test_pages_name_a_suspension_and_what_an_empty_list_covers(served, browser):
    served.admin("tenant.create", id="paused")
    reader = served.admin("key.create", tenant="paused", name="reader", role="read")["api_key"]
    browser.sign_in(reader)
    browser.open("jobs?prefix=none")
    browser.one(".empty", "No job has this prefix.")
    browser.open("connections?text=none")
    browser.one(".empty", "is connected with this key.")

    browser.sign_in(served.cluster.operator_key)
    served.admin("tenant.suspend", tenant="paused", reason="unpaid")
    for page in ("overview", "locks", "keys"):
        browser.open(f"{page}?tenant=paused")
        browser.one(".findings", "This tenant is suspended")
        assert browser.texts(".all-well") == []
        assert browser.violations() == []


def test_session_is_found_by_its_short_id_or_owner_and_leads_to_its_locks(served, browser, visitor, tmp_path):
    key = served.admin("tenant.create", id="batch")["api_key"]
    browser.sign_in(key)
    with (
        holdfast.sync.connect(served.cluster.url, key) as client,
        client.session(metadata="Importer") as session,
        client.session(metadata="other") as other,
    ):
        client.lock("unrelated", session=other).acquire()
        locks = {f"row/{index}": client.lock(f"row/{index}", session=session) for index in range(8)}
        for lock in locks.values():
            lock.acquire()
        expected = [{"Name": name, "Token": str(lock.token)} for name, lock in locks.items()]
        browser.open("lock?name=row%2F0")
        short_id = browser.some_rows("Holders")[0]["Session"]
        for search in (f"id={short_id}", f"text={short_id.upper()}"):
            browser.open(f"sessions?{search}")
            assert browser.some_rows("Locks held") == expected
        assert browser.violations() == []
        browser.save_screenshot(tmp_path / "session.png")

        browser.one("input[type=search]").clear()
        browser.one("input[type=search]").send_keys("importer\n")
        browser.until(lambda: not browser.rows("Locks held"))
        assert [row["Holds"] for row in browser.some_rows("Sessions")] == ["8"]
        browser.press(short_id, within="main table")
        browser.press("row/3", within="[aria-label='Locks held']")
        browser.one("h1", "row/3")

        browser.open(f"sessions?id={'1' * 32}")
        assert "ended" not in browser.one(".empty", "No session with this id holds or waits for a lock").text

    visitor.sign_in(served.admin("key.create", tenant="batch", name="rows", role="read", prefix="row/")["api_key"])
    assert visitor.get(f"/console/session-locks?id={'1' * 32}").status_code == 403


def test_tree_locks_that_block_each_other_link_to_each_other(served, browser, visitor, tmp_path):
    key = served.admin("tenant.create", id="forest")["api_key"]
    browser.sign_in(key)

    def names(table):
        return [row["Name"] for row in browser.rows(table)]

    def wait_for(name, **options):
        pool.submit(client.lock(name, tree=True, **options).acquire)
        browser.until(lambda: served.admin("lock.show", tenant="forest", name=name)["waiters"])

    with ThreadPoolExecutor(2) as pool, holdfast.sync.connect(served.cluster.url, key) as client:
        for name in ("{t}/a", "{t}/a/reader", "{t}/b"):
            client.lock(name, tree=True, shared=True).acquire()
        client.lock("{t}/a/plain").acquire()
        wait_for("{t}/a/x/writer")
        wait_for("{t}", shared=True)  # Only the waiting writer blocks it.

        browser.open(f"lock?{urlencode({'name': '{t}/a/x/writer'})}")
        browser.one("main .lead", "1 waiting, blocked by another tree lock")
        assert (names("Blocked by"), names("Waiting for this lock")) == (["{t}/a"], ["{t}"])
        assert browser.violations() == []
        browser.save_screenshot(tmp_path / "tree.png")
        browser.press("{t}/a", within="[aria-label='Blocked by']")
        browser.until(lambda: browser.texts("main .lead") == ["Other tree locks are waiting for this one"])
        assert (names("Blocked by"), names("Waiting for this lock")) == ([], ["{t}/a/x/writer"])

        limited = served.admin("key.create", tenant="forest", name="x", role="read", prefix="{t}/a/x/")
        visitor.sign_in(limited["api_key"])
        found = visitor.get("/console/tree", params={"name": "{t}/a/x/writer"}).json()
        assert found["blockers"] == found["blocked"] == []
        assert visitor.get("/console/tree", params={"name": "{t}/a"}).status_code == 403


def test_deadlock_lasts_while_a_blocked_program_keeps_its_broken_lock(served, browser):
    key = served.admin("tenant.create", id="hung")["api_key"]
    both_hold = threading.Barrier(2)

    def transfer(first, second):
        with client.lock(first, ttl=300):
            both_hold.wait(20)
            client.lock(second).acquire()

    def waited_s():
        [deadlock] = served.admin("lock.deadlocks", tenant="hung")["deadlocks"]
        assert not deadlock["ended"]
        return deadlock["waiters"][0]["waited_ms"] / 1000

    browser.sign_in(key)
    with ThreadPoolExecutor(2) as pool, holdfast.sync.connect(served.cluster.url, key) as client:
        programs = [pool.submit(transfer, *order) for order in ("ab", "ba")]
        browser.open("deadlocks")
        browser.one("main p", "Still waiting.")
        served.admin("lock.break", tenant="hung", name="a", reason="deadlock")
        broken_at_s = waited_s()
        browser.until(lambda: waited_s() > broken_at_s + 6)
        browser.refresh()
        browser.one("main p", "Still waiting.")
        assert not any(each.done() for each in programs)

        served.admin("lock.break", tenant="hung", name="a", reason="deadlock", now=True)
        browser.one("main p", "Ended.")
        assert programs[1].done()


def test_session_of_a_group_that_is_down_is_not_shown_as_ended(served, browser):
    with holdfast.sync.connect(served.cluster.url, served.shop) as client, client.session(ttl=300) as session:
        for index in range(8):
            client.lock(f"down/{index}", session=session).acquire()
        browser.sign_in(served.cluster.operator_key)
        served.cluster.kill(2)
        try:
            browser.open(f"sessions?tenant=shop&id={'1' * 32}")
            browser.one(".empty", "No session was found in the groups that responded.")
            browser.one(".findings", "1 group is not responding")
        finally:
            served.cluster.restart(2)


def test_frozen_node_accuses_no_other_server_and_a_tenant_sees_an_outage(browser, monkeypatch, tmp_path):
    with (
        LocalCluster(shape=Shape(3, 1, 3), **WITH_HISTORY) as cluster,
        another_router(cluster),
        httpx.Client(timeout=20) as http,
        Visitor(served := Served(cluster, http, "")) as visitor,
    ):

        def findings():
            status = visitor.get("/console/cluster").json()
            kinds = {each["kind"] for each in status["troubles"] + status["warnings"]}
            assert not kinds & {"router", "clock"}, status
            return kinds

        visitor.sign_in(cluster.operator_key)
        browser.until(lambda: len(visitor.get("/console/cluster").json()["routers"]) == 2)
        for node in (1, 2, 3):  # One of them relays the messages between the routers.
            with frozen(cluster.pids[f"node {node}"]):
                assert "down" in findings() & findings()
            browser.until(lambda: not findings() & {"down", "leaderless", "link"})

        monkeypatch.setattr(browser, "origin", served.origin)
        browser.sign_in(cluster.api_key)
        browser.open("overview")
        cluster.kill(2)
        cluster.kill(3)
        browser.one(".findings", "This is a fault of the service")
        browser.one(".findings", "The service is unavailable")
        assert browser.texts(".all-well, .findings a[href*=quotas]") == []
        browser.save_screenshot(tmp_path / "outage.png")
        browser.get("about:blank")
