"""Browser tests of a cluster with TLS, two pools and two routers, over more than a day of shifted clocks."""

from __future__ import annotations

import asyncio
import csv
import signal
import time
from collections.abc import Iterator

import grpc
import httpx
import pytest
from selenium.webdriver.common.keys import Keys

from holdfast.v1 import locks_pb2 as pb
from tests.router.grpc.calling import Api

from .browser import Browser, needs_browser
from .deployment import POOL, Deployment, certificate_of, deploy, needs_libfaketime
from .test_cluster_pages import column

pytestmark = [needs_browser, needs_libfaketime, pytest.mark.long, pytest.mark.suite("slow")]
HOUR_S = 3600
DAY_S = 24 * HOUR_S
DASH = "\N{EN DASH}"


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    with deploy(tmp_path_factory.mktemp("console")) as deployment:
        yield deployment


@pytest.fixture
def browser(deployment: Deployment) -> Iterator[Browser]:
    deployment.browser.look()
    yield deployment.browser
    assert deployment.browser.errors() == []


def expect(browser: Browser, table: str, titles: tuple[str, ...], *rows: tuple[str, ...]) -> None:
    """Wait until these columns of a table have exactly these rows, in any order."""

    def matches() -> bool:
        browser.hurry()
        return sorted(tuple(row[title] for title in titles) for row in browser.rows(table)) == sorted(rows)

    browser.until(matches)


def expect_tenant(browser: Browser, tenant: str, cells: dict[str, str]) -> None:
    browser.until(lambda: any(row == row | cells for row in browser.rows("Tenants") if row["Tenant"] == tenant))


def use_locks(program: httpx.Client, *, grants: int, reads: int) -> None:
    """Acquire and release a lock, which are two writes for each grant, and then read it."""
    for _ in range(grants):
        grant = program.post("/acquire", json={"name": "used"}).json()
        program.post("/release", json={"lock_id": grant["lock_id"]})
    for _ in range(reads):
        program.get("/locks/used")


def sign_in_cookie(browser: Browser) -> dict:
    (cookie,) = browser.get_cookies()
    return cookie


def test_console_works_over_tls_on_both_routers(deployment: Deployment, browser: Browser) -> None:
    cluster = deployment.served.cluster
    key = deployment.tenant("secure")
    browser.sign_in(key)
    assert browser.current_url.startswith("https://")
    assert (sign_in_cookie(browser)["secure"], sign_in_cookie(browser)["httpOnly"]) == (True, True)
    with deployment.program(key) as program:
        grant = program.post("/acquire", json={"name": "ledger", "ttl_ms": 600_000}).json()
        browser.get(f"{deployment.origins[1]}/console")  # The sign-in is valid on every router.
        browser.open("locks")
        expect(browser, "Locks in use", ("Name",), ("ledger",))
        browser.open("lock?name=ledger")
        browser.press("Break lock")
        browser.one("dialog input[name=now]").click()
        browser.one("dialog input[name=reason]").send_keys("stuck", Keys.ENTER)
        browser.one("#news", "The lock was broken")
        assert not program.get("/locks/ledger/check", params={"token": grant["token"]}).json()["held"]

    browser.sign_in(cluster.operator_key)
    browser.open("cluster")
    servers = ("node-1", "node-2", "node-3", "router", "router")
    ends = [(certificate_of(cluster, server).not_valid_after_utc.date().isoformat(),) for server in servers]
    expect(browser, "Servers", ("Certificate expires",), *ends)


async def test_connections_lists_grpc_callers(deployment: Deployment, browser: Browser) -> None:
    served = deployment.served
    key = deployment.tenant("callers")
    waiter_key = served.admin("key.create", tenant="callers", name="waiter", role="locks")["api_key"]
    titles, host = ("Key", "Protocol", "Address", "Messages", "In flight"), "127.0.0.1"
    credentials = grpc.ssl_channel_credentials(served.cluster.authority.read_bytes())
    browser.sign_in(key)
    browser.open("connections")
    browser.one("main", "No client is connected")
    async with grpc.aio.secure_channel(served.cluster.grpc_address, credentials) as channel:
        holder = Api(channel, key)
        holder.metadata += (("holdfast-process", "host=web-1,pid=4711,program=billing"),)
        grant = await holder.acquire("contested", ttl={"seconds": 600})
        for _ in range(3):
            assert await holder.held(grant)
        request = pb.AcquireRequest(name="contested", wait={"seconds": 60})
        waiting = Api(channel, waiter_key).locks("Acquire", request, timeout=90)
        rows = [("first", "gRPC", host, "4", "0"), ("waiter", "gRPC", host, "1", "1")]
        await asyncio.to_thread(expect, browser, "Connections", titles, *rows)  # The event loop must send the call.
        processes = {row["Key"]: row["Process"] for row in browser.rows("Connections")}
        assert all(part in processes["first"] for part in ("web-1", "4711", "billing"))
        assert processes["waiter"] == DASH
        await holder.release(grant)
        assert (await waiting).grant.token > grant.token
    expect(browser, "Connections", titles, ("first", "gRPC", host, "5", "0"), ("waiter", "gRPC", host, "1", "0"))
    browser.sign_in(served.cluster.operator_key)
    browser.open("connections?text=grpc")
    expect(browser, "Connections", ("Tenant", "Key"), ("callers", "first"), ("callers", "waiter"))


def test_figures_sum_both_routers_and_are_partial_only_while_one_is_frozen(
    deployment: Deployment, browser: Browser
) -> None:
    key, port = deployment.tenant("spread"), deployment.second_addresses["address"].rpartition(":")[2]
    with deployment.program(key, 0) as near, deployment.program(key, 1) as far:
        use_locks(near, grants=2, reads=3)
        use_locks(far, grants=5, reads=7)

    def expect_whole_figures() -> None:
        browser.open("connections?tenant=spread")
        expect(browser, "Connections", ("Messages",), ("7",), ("17",))
        browser.until(lambda: not browser.texts(".partial"))
        browser.open("usage?tenant=spread")
        totals = {"Grants": "7", "Writes": "14", "Reads": "10"}
        browser.until(lambda: browser.facts() == browser.facts() | totals)
        browser.until(lambda: "Partial figures" not in browser.one("body").text)
        browser.open("tenants")
        expect_tenant(browser, "spread", {"Operations": "24"})
        assert browser.texts(".partial") == []

    browser.sign_in(deployment.served.cluster.operator_key)
    expect_whole_figures()
    deployment.second.send_signal(signal.SIGSTOP)
    try:
        browser.open("connections?tenant=spread")
        notice = browser.one("main .partial", "Partial figures. The connections cover 1 of 2 routers")
        assert f":{port} is down or slow" in notice.text
        assert column(browser, "Connections", "Messages") == ["7"]
        browser.open("usage?tenant=spread")
        browser.one("main .note", "Partial figures. A server has not reported")
        browser.open("tenants")
        browser.one("main .partial", "The rates cover 1 of 2 routers")
    finally:
        deployment.second.send_signal(signal.SIGCONT)
    expect_whole_figures()


def test_outage_of_a_pool_shows_only_for_its_tenants(deployment: Deployment, browser: Browser) -> None:
    cluster = deployment.served.cluster
    keys = {"western": deployment.tenant("western"), "eastern": deployment.tenant("eastern", POOL)}
    for tenant, count in (("western", 2), ("eastern", 3)):
        with deployment.program(keys[tenant]) as program:
            for number in range(count):
                program.post("/acquire", json={"name": f"{tenant}-{number}", "ttl_ms": 600_000})
    browser.sign_in(cluster.operator_key)
    browser.open("cluster")
    groups = [row["Pool"] for row in browser.rows("Groups and their replicas")]
    assert groups == ["", "default", POOL]
    assert column(browser, "Groups and their replicas", "Locks and marks")[2] == "3"
    browser.open("tenants")
    expect_tenant(browser, "western", {"Pool": "default", "Locks held": "2"})
    expect_tenant(browser, "eastern", {"Pool": POOL, "Locks held": "3"})

    leaders = cluster.status().leaders()
    assert leaders[2] not in (leaders[0], leaders[1])
    cluster.kill(leaders[2], signal.SIGSTOP)
    try:
        expect_tenant(browser, "eastern", {"Locks held": DASH})
        expect_tenant(browser, "western", {"Locks held": "2"})
        browser.sign_in(keys["eastern"])
        browser.one(".findings", "the locks of group 2 cannot be acquired")
        browser.sign_in(keys["western"])
        browser.one(".all-well")
        browser.open("locks")
        expect(browser, "Locks in use", ("Name",), ("western-0",), ("western-1",))
        assert browser.texts(".findings, main .note, main .problem") == []
    finally:
        cluster.kill(leaders[2], signal.SIGCONT)
        cluster.ready(all_nodes=True)
    browser.sign_in(cluster.operator_key)
    browser.open("tenants")
    expect_tenant(browser, "eastern", {"Locks held": "3"})


def test_usage_counts_on_its_own_side_of_midnight(deployment: Deployment, browser: Browser) -> None:
    midnight_s = ((deployment.now_s() + HOUR_S) // DAY_S + 1) * DAY_S
    before, after = (time.strftime("%Y-%m-%d", time.gmtime(at_s)) for at_s in (midnight_s - 1, midnight_s))
    titles = ("Day", "Grants", "Writes", "Reads", "Flags")
    # Days are in UTC, although this browser's own date does not change.
    browser.execute_cdp_cmd("Emulation.setTimezoneOverride", {"timezoneId": "America/Los_Angeles"})
    deployment.advance_to(midnight_s - 600)
    key = deployment.tenant("billed")
    with deployment.program(key, 0) as near, deployment.program(key, 1) as far:
        use_locks(near, grants=2, reads=1)
        use_locks(far, grants=1, reads=4)
        began_s = time.monotonic()
        overnight = near.post("/acquire", json={"name": "overnight", "ttl_ms": 3_600_000}).json()
        granted_s = time.monotonic()
        browser.sign_in(key)
        browser.open("usage?days=7")
        expect(browser, "Usage by day", titles, (before, "4", "7", "5", "open"))

        deployment.advance_to(midnight_s)
        browser.until(lambda: column(browser, "Usage by day", "Flags")[:2] == ["open", ""])
        use_locks(far, grants=6, reads=2)
        releasing_s = time.monotonic()
        near.post("/release", json={"lock_id": overnight["lock_id"]})
        ended_s = time.monotonic()
    days = [(before, "4", "7", "5", ""), (after, "6", "13", "2", "open")]
    expect(browser, "Usage by day", titles, *days, ("Total", "10", "20", "7", ""))

    link = browser.one("a[download]").get_attribute("href")
    text = browser.execute_script("return fetch(arguments[0]).then((response) => response.text())", link)
    rows = list(csv.DictReader(text.splitlines()))
    assert [tuple(row[title.lower()] for title in titles) for row in rows] == days
    held_s = [int(row["lock_ms"]) / 1000 for row in rows]
    assert min(held_s) > 0
    assert releasing_s - granted_s - 1 < sum(held_s) < ended_s - began_s + 5


@pytest.mark.parametrize("ended_by", ["router", "browser"])
def test_sign_in_ends_after_12_hours(deployment: Deployment, browser: Browser, ended_by: str) -> None:
    """The router and the browser each end a sign-in by their own clock, and either can be first."""
    key = deployment.tenant(f"late-{ended_by}")
    browser.sign_in(key)
    signed_in_s, cookie = deployment.now_s(), sign_in_cookie(browser)
    assert cookie["expiry"] - time.time() == pytest.approx(12 * HOUR_S, abs=60)
    deployment.advance_to(signed_in_s + 12 * HOUR_S - 120)
    with deployment.program(key) as program:
        program.post("/acquire", json={"name": "evening", "ttl_ms": 3_600_000})
    browser.open("locks?prefix=eve")
    expect(browser, "Locks in use", ("Name",), ("evening",))

    if ended_by == "router":
        deployment.advance_to(signed_in_s + 12 * HOUR_S + 1)
    else:
        browser.delete_cookie(cookie["name"])
    browser.one(".sign-in .problem", "sign in again")
    assert "evening" not in browser.page_source
    browser.one("input[type=password]").send_keys(key, Keys.ENTER)
    expect(browser, "Locks in use", ("Name",), ("evening",))
    assert browser.current_url.endswith("#/locks?prefix=eve")
