"""Browser tests for the content, actions and accessibility of the console pages."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlencode

import pytest
import redis
from selenium.webdriver.common.keys import Keys

import holdfast.sync
from holdfast_common.protocol.process_info import local_process
from holdfast_common.servers.health import CATCH_UP_S
from holdfast_router.console.health import Health
from tests.agent.conftest import RunningAgent
from tests.sdk.observed import Observed

from .browser import DESKTOP, PHONE, Browser, needs_browser
from .conftest import ODD_NAMES, Served, Visitor

pytestmark = needs_browser

MISPLACED = """
    const all = (selector) => [...document.querySelectorAll(selector)];
    const top = (one) => one.getBoundingClientRect().top;
    return [
        ...all("summary .own").filter((one) => top(one) - top(one.closest("summary")) > 8),
        ...all("thead *, .matrix td, .part").filter((one) => getComputedStyle(one, "::before").content !== "none"),
        ...all("nav a").filter((one) => one.getBoundingClientRect().right > innerWidth),
    ].map((one) => one.outerHTML)"""
"""A script that finds names a line below their markers, repeated column titles, and tabs outside the screen."""


@pytest.mark.parametrize(("size", "theme"), [(DESKTOP, "light"), (PHONE, "dark")], ids=["desktop", "phone, dark"])
def test_every_page_is_accessible_and_fits_the_screen(
    served: Served, browser: Browser, size: tuple[int, int], theme: str
) -> None:
    name = f"seen/by {theme}"
    with holdfast.sync.connect(served.cluster.url, served.shop) as client, client.lock(name):
        client.gate(name, 7)
    served.acquire(name, metadata="host-1")
    trace_id = served.traced("/v1/acquire", served.shop, {"tracestate": "a=" + "b" * 200}, name=name, wait_ms=50)
    served.post("/v1/sessions", served.shop, metadata="worker")
    browser.look(size, theme)
    browser.sign_in(served.shop)
    found = {}

    def check(*pages: str) -> None:
        for page in pages:
            browser.open(page)
            found[f"{len(found)}: {page}"] = browser.violations()
            wide = browser.execute_script("return document.documentElement.scrollWidth") - size[0]
            assert wide <= 0, f"{page} is wider than the screen"
            assert browser.execute_script(MISPLACED) == [], page

    with served.waiting(name, 1):
        browser.until(lambda: served.admin("lock.show", tenant="shop", name=name)["waiters"])
        check("overview", "locks", "contention", f"lock?name=seen%2Fby+{theme}")
        assert browser.texts("h2") == ["Queue", "Marks", "History"]
    check("sessions", "traces", f"trace?id={trace_id}")
    browser.one("summary", "lock queue")
    assert browser.execute_script(MISPLACED) == []
    check("quotas", "usage", "audit", "locks?prefix=nothing", "keys")
    browser.press("Create key")
    found["dialog"] = browser.violations()
    assert browser.execute_script("return arguments[0].scrollWidth <= arguments[0].clientWidth", browser.one("dialog"))
    browser.press("Cancel")
    browser.press("Sign out")
    browser.one("input[type=password]")
    found["sign-in"] = browser.violations()
    browser.sign_in(served.cluster.operator_key)
    check("cluster", "tenants", "usage", "traces", "overview?tenant=shop")
    assert {page: violations for page, violations in found.items() if violations} == {}


def test_dialog_warns_only_of_a_key_that_reads_all_tenants(served: Served, browser: Browser) -> None:
    browser.sign_in(served.cluster.operator_key)
    for page, warns in (("keys", True), ("keys?tenant=shop", False)):
        browser.open(page)
        browser.press("Create key")
        assert ("can read all tenants" in browser.one("dialog").text) == warns
        browser.press("Cancel")


@pytest.mark.parametrize("page", ["keys", "keys?tenant=operator"])
def test_key_for_all_tenants_is_created_only_after_that_is_chosen(served: Served, browser: Browser, page: str) -> None:
    before = served.admin("tenant.show")["keys"]
    browser.sign_in(served.cluster.operator_key)
    browser.open(page)
    browser.press("Create key")
    browser.one("dialog input[name=name]").send_keys("dashboard")
    browser.press("Create key", within="dialog")
    browser.one("dialog [name=tenant]:invalid:focus")
    assert served.admin("tenant.show")["keys"] == before
    assert browser.violations() == []
    browser.one("dialog option", "all tenants").click()
    browser.press("Create key", within="dialog")
    secret = browser.one("dialog input[readonly]").get_attribute("value")
    browser.press("Close")
    assert served.admin("tenant.show")["keys"][-1]["role"] == "read"
    served.admin("key.revoke", key=secret)


def test_key_is_not_rotated_until_an_overlap_is_chosen(served: Served, browser: Browser) -> None:
    made = served.admin("key.create", tenant="shop", name="undecided")
    browser.sign_in(served.shop)
    browser.open("keys")
    browser.until(lambda: browser.one('[aria-label="Rotate key undecided"]').click() or True)
    browser.press("Rotate key", within="dialog")
    browser.one("dialog [name=overlap]:invalid:focus")
    browser.press("Cancel")
    assert made["key"] in served.admin("tenant.show", tenant="shop")["keys"]
    served.admin("key.revoke", key=made["api_key"])


def test_special_characters_in_lock_names_are_escaped_and_linked(served: Served, browser: Browser) -> None:
    for name in ODD_NAMES:
        served.acquire(f"odd/{name}", metadata=f"<i>{name[:20]}</i>")
    browser.sign_in(served.shop)
    browser.open("locks?prefix=odd%2F")
    assert sorted(browser.texts("tbody th")) == sorted(f"odd/{name}" for name in ODD_NAMES)
    assert browser.texts("main b, main i, main script") == []
    for name in ODD_NAMES:
        browser.open("locks?prefix=odd%2F")
        links = (
            "return [...document.querySelectorAll('tbody a')].find((one) => one.textContent === arguments[0]).click()"
        )
        browser.execute_script(links, f"odd/{name}")
        browser.until(lambda name=name: browser.texts("h1") == [f"odd/{name}"])
        assert browser.texts("tbody th") == [f"<i>{name[:20]}</i>"]


def test_lock_held_by_agent_shows_its_current_user(served: Served, browser: Browser, tmp_path: Path) -> None:
    browser.sign_in(served.cluster.api_key)
    with (
        RunningAgent(served.cluster, tmp_path / "agent.sock") as agent,
        holdfast.sync.connect(f"holdfast+unix://{agent.path}", agent.key) as client,
    ):
        with client.lock("kept"):
            pass  # From the second acquire on, the agent holds the lock.
        with client.lock("kept", metadata="worker"):
            browser.open("locks?prefix=kept")
            assert browser.texts("tbody td")[0] == "an agent"
            browser.open("lock?name=kept")
            assert [row["Owner"] for row in browser.rows("Holders")] == ["worker"]


def test_trace_of_contended_acquire_shows_every_hop(served: Served, browser: Browser, tmp_path: Path) -> None:
    held, observed = served.acquire("<b>hot</b>"), Observed()
    browser.sign_in(served.shop)
    with (
        RunningAgent(served.cluster, tmp_path / "agent.sock") as agent,
        holdfast.sync.connect(f"holdfast+unix://{agent.path}", served.shop, telemetry=observed.telemetry) as client,
        ThreadPoolExecutor() as threads,
    ):
        waiting = threads.submit(client.lock("<b>hot</b>", wait=60).acquire)
        browser.until(lambda: served.admin("lock.show", tenant="shop", name="<b>hot</b>")["waiters"])
        served.post("/v1/release", served.shop, lock_id=held["lock_id"])
        waiting.result()
    trace_id = f"{observed.spans('holdfast acquire')[0].context.trace_id:032x}"
    browser.open(f"trace?id={trace_id}")
    browser.press("<b>hot</b>", within="h2")
    browser.press("Traces of this lock")
    browser.press("acquire", within=f'tr[data-key^="{trace_id}"]')
    browser.one("article dd", "granted")
    assert browser.texts("h2") == ["acquire <b>hot</b>"]
    assert browser.facts()["Trace id"] == trace_id
    node = f"node {browser.facts()['holdfast.node']}"
    places = [row["Component"] for row in browser.rows("Steps of request 1")]
    assert list(zip(browser.texts("summary"), places, strict=True)) == [
        ("holdfast acquire", "SDK"),
        ("agent acquire, within holdfast acquire", "agent"),
        ("router acquire, within agent acquire", "router"),
        ("router queue, within router acquire", "router"),
        ("batch, within router acquire", "router"),
        ("leader, within batch", node),
        ("commit, within leader", node),
        ("apply, within leader", node),
        ("lock queue, within router acquire", node),
    ]
    bars = browser.execute_script("return [...document.querySelectorAll('.span rect')].map((one) => one.getBBox())")
    starts, ends = [bar["x"] for bar in bars], [bar["x"] + bar["width"] for bar in bars]
    assert starts == sorted(starts)
    assert starts[0] == 0 < starts[-1]
    assert min(bar["width"] for bar in bars) >= 1
    assert [ends[0], ends[-1]] == pytest.approx([browser.one(".span").rect["width"]] * 2, abs=2)
    browser.one("summary", "commit").send_keys(Keys.ENTER)
    browser.one("details[open] dt", "holdfast.raft.term")


def test_trace_is_found_by_its_request_id_and_text_from_the_caller_is_escaped(served: Served, browser: Browser) -> None:
    served.traced("/v1/acquire", served.shop, {"X-Request-Id": "<i>#&", "tracestate": "a=<b>b</b>"}, name="found")
    browser.sign_in(served.shop)
    browser.open("trace?id=unknown")
    browser.one("main .empty", "no trace with this id")
    browser.open("traces")
    browser.one("input[type=search]").send_keys("<i>#& ", Keys.ENTER)
    browser.one("h2", "POST /v1/acquire found")
    assert browser.facts().items() >= {"X-Request-Id": "<i>#&", "tracestate": "a=<b>b</b>", "Outcome": "200"}.items()
    assert browser.texts("main b, main i") == []


def test_listed_trace_opens_after_it_was_evicted(served: Served, browser: Browser, visitor: Visitor) -> None:
    served.traced("/v1/acquire", served.shop, name="forgotten")
    visitor.sign_in(served.shop)
    listed = browser.until(lambda: visitor.with_items("/console/traces?lock=forgotten", "traces"))
    listed["traces"][0] |= {"trace_id": "gone", "span_id": "gone"}
    listed["traces"][0]["spans"][0] |= {"name": "<b>step</b>", "error": "<i>why</i>"}
    browser.sign_in(served.cluster.operator_key)
    with browser.answering("/console/traces", listed):
        browser.open("traces")
    assert browser.rows("Recent traces")[0]["Tenant"] == "shop"
    browser.press("acquire", within="tbody")
    browser.one(".hint", "no longer has this trace")
    assert (browser.texts("summary")[0], browser.texts("th .bad")) == ("<b>step</b>", ["Failed: <i>why</i>"])
    browser.sign_in(served.cluster.api_key)
    browser.open("trace?id=gone&span=gone")
    browser.one("main .empty", "no trace with this id")


@pytest.mark.guarantee
def test_lock_page_shows_holders_waiters_and_marks(served: Served, browser: Browser) -> None:
    key = served.admin("key.create", tenant="shop", name="<b>editor</b>", prefix="{site}")["api_key"]
    name, page = "{site}/docs", "lock?name=%7Bsite%7D%2Fdocs"
    with (
        holdfast.sync.connect(served.cluster.url, key) as client,
        client.lock(name, tree=True, metadata="host-1"),
        served.waiting(name, 2),
    ):
        client.gate(name, 42, keep=None)
        browser.until(lambda: served.admin("lock.show", tenant="shop", name=name)["waiters"] == 2)
        browser.sign_in(key)
        assert [row["Name"] for row in browser.rows("Contended locks")] == [name]
        assert not {"Usage", "Sessions"} & set(browser.texts("nav a"))
        browser.open("contention")
        (row,) = browser.rows("Contended locks")
        assert (row["Waiting"], row["Waits"], row["Holder"]) == ("2", "2", "host-1key <b>editor</b> at 127.0.0.1")
        browser.open(page)
        (row,) = browser.rows("Holders")
        assert row["Process, key and address"] == f"{local_process()} key <b>editor</b> at 127.0.0.1"
        assert row["Mode"] == "exclusive, tree"
        assert [row["Process, key and address"] for row in browser.rows("Queue")] == ["key first at 127.0.0.1"] * 2
        assert [(row["Mark"], row["Value"]) for row in browser.rows("Marks")] == [("gate", "42")]
        assert browser.texts("main button") == []

        browser.sign_in(served.shop)
        browser.open(page)
        browser.press("Remove marks")
        browser.one("dialog input[name=reason]").send_keys("reset", Keys.ENTER)
        browser.one("main td", "reason: reset")
        assert browser.rows("Marks") == []
        client.gate(name, 1)


def test_pages_show_usage_rejections_and_key_activity(served: Served, browser: Browser) -> None:
    admin = served.admin("tenant.create", id="billed", quotas={"sessions": 0})["api_key"]
    served.admin("key.create", tenant="billed", name="idle")
    leaked = served.admin("key.create", tenant="billed", name="leaked")
    key = leaked["api_key"]
    for _ in range(3):
        served.post("/v1/release", key, lock_id=served.post("/v1/acquire", key, name="a")["lock_id"])
    served.traced("/v1/sessions", key)
    served.admin("key.revoke", key=leaked["key"]["id"])
    browser.sign_in(admin)
    wait, hold, handover = browser.rows("Times")
    assert wait == {"Time": "Wait", "p50 up to": "1 ms", "p99 up to": "1 ms", "Count": "3"}
    assert (hold["Count"], handover["Count"]) == ("3", "0")
    browser.open("usage")
    assert (browser.facts()["Grants"], browser.rows("Ended holds")) == ("3", [{"Reason": "released", "Holds": "3"}])
    browser.open("quotas")
    assert [row["Reason"] for row in browser.rows("All refusals")] == ["too many sessions"]
    browser.open("keys")
    assert [row["Name"] for row in browser.rows("API keys") if row["Last used"] == "never"] == ["idle"]
    (row,) = browser.rows("Revoked keys")
    assert (row["Id"], row["From"], row["Last used"][-3:]) == (leaked["key"]["id"], "127.0.0.1", "ago")
    assert int(row["Writes"]) >= 6
    browser.sign_in(served.cluster.operator_key)
    browser.open("usage")
    rows = {row["Tenant"]: row for row in browser.rows("Usage of all tenants")}
    assert (rows["billed"]["Grants"], rows["billed"]["Refused by"].split()[0]) == ("3", "sessions")
    assert "shop" in rows


@pytest.mark.guarantee
def test_lock_is_broken_after_confirmation(served: Served, browser: Browser) -> None:
    served.acquire("stuck", metadata="old holder")
    browser.sign_in(served.shop)
    browser.open("lock?name=stuck")
    browser.press("Break lock")
    browser.press("Cancel")
    browser.press("Break lock")
    browser.one("dialog input[name=reason]").send_keys("its <b>host</b> is gone")
    browser.one("dialog input[name=now]").click()
    browser.press("Break lock", within="dialog")
    browser.one("main .empty", "This lock is not held")
    assert browser.texts("#news") == ["The lock was broken"]
    browser.one("main td", "reason: its <b>host</b> is gone")
    assert [row["Reason"] for row in browser.rows("History")] == ["broken: its <b>host</b> is gone"]


def test_redis_key_without_ttl_is_shown_as_such_and_can_be_broken(served: Served, browser: Browser) -> None:
    with redis.Redis.from_url(served.cluster.resp_url) as client:
        client.set("from-redis", "mine")
    browser.sign_in(served.cluster.api_key)
    browser.open("lock?name=from-redis")
    (holder,) = browser.rows("Holders")
    assert {"mine", "never", "exclusive, Redis string"} <= set(holder.values())
    browser.press("Break lock")
    browser.one("dialog p", "A Redis client cannot be notified")
    browser.one("dialog input[name=reason]").send_keys("test")
    browser.press("Break lock", within="dialog")
    browser.one("dialog [role=alert]", 'select "Do not wait"')
    browser.one("dialog input[name=now]").click()
    browser.press("Break lock", within="dialog")
    browser.one("main .empty", "This lock is not held")


def test_session_can_be_ended_from_sessions_page(served: Served, browser: Browser) -> None:
    session = served.post("/v1/sessions", served.shop, ttl_ms=600_000, metadata="leaving")
    browser.sign_in(served.shop)
    browser.open(f"sessions?id={session['id']}")
    assert browser.texts("tbody th") == [f"leaving {session['id']}"]
    browser.press("End")
    browser.one("dialog input[name=reason]").send_keys("test")
    browser.press("End session", within="dialog")
    browser.one("#news", "The session was ended")
    browser.open("audit?action=session")
    browser.one("tbody td", session["id"])


def test_new_key_is_shown_only_once_and_revoking_it_signs_its_user_out(served: Served, browser: Browser) -> None:
    browser.sign_in(served.shop)
    browser.open("keys")
    browser.press("Create key")
    browser.one("dialog input[name=name]").send_keys("made here")
    browser.one("dialog option[value=admin]").click()
    browser.press("Create key", within="dialog")
    secret = browser.one("dialog input[readonly]").get_attribute("value")
    assert secret is not None
    browser.press("Close")
    browser.one("tbody th", "made here")
    assert secret not in browser.page_source
    kept = browser.execute_script("return JSON.stringify([{...localStorage}, {...sessionStorage}, document.cookie])")
    assert kept == '[{},{},""]'

    browser.sign_in(secret)
    browser.open("keys")
    row = '[aria-label="Revoke key made here"]'
    browser.until(lambda: browser.one(row).click() or True)
    browser.one("dialog .problem", "You are signed in with this key")
    browser.press("Revoke key", within="dialog")
    browser.one(".sign-in [role=alert]", "his API key was revoked")


@pytest.mark.guarantee
def test_expiring_key_is_announced_and_its_user_can_rotate_it(served: Served, browser: Browser) -> None:
    made = served.admin("key.create", tenant="shop", name="brief", role="admin", expires_in_ms=3 * 86_400_000)
    browser.sign_in(made["api_key"])
    browser.one(".note.warn", "1 API key expires within 14 days")

    def rotate(overlap_ms: int) -> str:
        browser.open("keys")
        browser.until(lambda: browser.one('[aria-label="Rotate key brief"]').click() or True)
        browser.one(f'dialog [name=overlap] option[value="{overlap_ms}"]').click()
        browser.press("Rotate key", within="dialog")
        if not overlap_ms:
            browser.one(".sign-in [role=alert]")  # The new secret must outlast the sign-in.
        secret = browser.one("dialog input[readonly]").get_attribute("value")
        browser.press("Close")
        return secret

    successor = rotate(3_600_000)
    browser.one("tbody th", "(replaced)")
    browser.sign_in(successor)
    for key in (made["api_key"], rotate(0)):
        served.admin("key.revoke", key=key)


def test_sign_in_with_unknown_key_shows_error(served: Served, browser: Browser) -> None:
    browser.sign_in(served.shop)
    browser.press("Sign out")
    browser.one("input[type=password]").send_keys("hf_wrong", Keys.ENTER)
    browser.one(".sign-in [role=alert]", "This API key is not valid for this cluster")
    browser.execute_script("document.querySelector('input').value = arguments[0]", served.shop)
    browser.press("Sign in")
    browser.one("nav .tenant", "shop")


def test_suspended_user_can_sign_in_with_another_key(served: Served, browser: Browser) -> None:
    browser.sign_in(served.admin("tenant.create", id="suspended")["api_key"])
    served.admin("tenant.suspend", tenant="suspended")
    browser.one("main .problem", "tenant suspended is suspended")
    browser.refresh()
    browser.one(".sign-in [role=alert]", "tenant suspended is suspended")
    browser.sign_in(served.shop)
    browser.one("nav .tenant", "shop")
    browser.until(lambda: browser.switch_to.active_element.text == "Overview")


def test_refresh_keeps_typed_text_and_focus(served: Served, browser: Browser) -> None:
    browser.sign_in(served.shop)
    browser.open("locks")
    browser.one("body").send_keys("/")
    browser.switch_to.active_element.send_keys("new/")
    served.acquire("new/lock")
    browser.one("tbody th", "new/lock")
    field = browser.switch_to.active_element
    assert (field.get_attribute("name"), field.get_attribute("value")) == ("prefix", "new/")
    field.send_keys(Keys.ENTER)
    # Focus moves to the heading, so that a screen reader announces the new page.
    browser.until(lambda: browser.switch_to.active_element.text == "Locks")
    assert browser.texts("tbody th") == ["new/lock"]


def test_selected_theme_survives_reload(served: Served, browser: Browser) -> None:
    browser.sign_in(served.shop)
    colour = "return getComputedStyle(document.documentElement).backgroundColor"
    light = browser.execute_script(colour)
    browser.one("header option[value=dark]").click()
    dark = browser.execute_script(colour)
    browser.refresh()
    browser.one("nav")
    assert browser.execute_script(colour) == dark != light
    browser.one("header option[value='']").click()
    assert browser.execute_script(colour) == light


def test_cluster_page_shows_failed_node_and_leaderless_group(served: Served, browser: Browser) -> None:
    browser.sign_in(served.cluster.operator_key)
    browser.one("main .lead", "Every node is responding, and every group has a leader")
    served.cluster.kill(2)
    try:
        browser.one("main .problem", "Node 2 at")
        browser.one("main .problem", "Group 2 has no ready leader")
        assert "down" in browser.texts("tbody td")
        browser.one("[aria-label=Servers] td", "down at least since")
        assert browser.texts("[data-key=Controller] .good") == []
        browser.open("jobs?tenant=shop")
        browser.one("main .note", "These groups are not responding: 2")
        browser.open("overview?tenant=shop")
        browser.one(".findings a[href='#/cluster']", "1 group is not responding")
        browser.one(".panels .problem", "groups that are not responding: 2")
        browser.one(".panels .note", "incomplete without group 2")
        browser.open("cluster")
    finally:
        served.cluster.restart(2)
    browser.one("main .lead", "Every node is responding, and every group has a leader")
    browser.open(f"locks?{urlencode({'tenant': 'shop'})}")
    browser.one("nav .tenant", "shop")


def test_cluster_page_flags_slow_nodes_and_unhealthy_replicas(
    served: Served, browser: Browser, visitor: Visitor
) -> None:
    """The test injects the faults into a real status response."""
    visitor.sign_in(served.cluster.operator_key)
    status, health = visitor.get("/console/cluster").json(), Health()
    first, second = status["nodes"]
    for server in (first, second, status["router"]):
        server |= {"sync_ms": [1, 2], "loop_late_ms": [1, 2], "clock_ahead_s": 0}
    browser.sign_in(served.cluster.operator_key)
    with browser.answering("/console/cluster", status | Health().check(status, 0)):
        browser.open("cluster")
        browser.one("main .lead", "All is well")

    leader = next(group for group in first["groups"] if group["group"] == 1)
    second["groups"].append(leader | {"role": "follower", "applied": 0, "digest": "0" * 16})
    for replica in (leader, second["groups"][-1], status["shape"]["groups"][1]):
        replica["voters"] = [1, 2]
    second |= {"sync_ms": [20, 400], "clock_ahead_s": 3, "certificates": {"node.pem": 86_400}}
    first["certificates"] = {"node.pem": time.time() + 90 * 86_400}
    for now_s in (0, CATCH_UP_S - 0.1):
        assert [each.kind for each in health.check(status, now_s)["troubles"]] == ["differs"]
    with browser.answering("/console/cluster", status | health.check(status, CATCH_UP_S)):
        browser.hurry()
        browser.one("main .problem", "Node 2 is stuck in group 1")
        row = browser.rows("Groups and their replicas")[1]
        assert row["Node 2 slow"].startswith("follower, differs, stuck")
        assert row["Group"].endswith("0 of 2 healthy")
        assert browser.texts("[aria-label=Servers] .warn") == ["20 ms / 400 ms", "+3 s", "1970-01-02"]
        browser.one("main .note", "a certificate that expired on 1970-01-02: replace node.pem")
        assert browser.violations() == []


def test_cluster_page_shows_what_the_controller_waits_for(served: Served, browser: Browser, visitor: Visitor) -> None:
    visitor.sign_in(served.cluster.operator_key)
    status = visitor.get("/console/cluster").json()
    first, second = status["nodes"]
    first |= {"controls": True, "waiting": ["group 2 should leave the slow node 2"]}
    second |= {"controls": False, "slow": "its syncs take 200 ms"}
    obstacle = {"group": 1, "reason": "catching_up", "detail": "node 2 at <b>far</b> is catching up"}
    status["shape"] |= {"settled": False, "waiting": [obstacle]}
    status["shape"]["groups"][1] |= {"learners": [2], "slots": 2048, "wanted_slots": 512, "stragglers": 1200}
    status["shape"]["nodes"][1] |= {"state": "joining", "zone": "eu/a"}
    status["shape"]["wanted"]["leader_zone"] = "eu"
    browser.sign_in(served.cluster.operator_key)
    with browser.answering("/console/cluster", status | Health().check(status, 0)):
        browser.open("cluster")
        browser.one("main .note.warn", "Node 2 is slow and should lead no group: its syncs take 200 ms.")
        browser.one("[data-key=Controller] p", "The controller runs on node 1. Leaders: ")
        browser.one("[data-key=Controller] li", "Group 2 should leave the slow node 2.")
        browser.one("[data-key=Controller] p", "with 1 replica each, led from eu. A change is under way.")
        detail = "Node 2 at <b>far</b> is catching up."
        assert browser.rows("Waiting groups") == [{"Group": "Group 1", "Reason": "catching up", "Detail": detail}]
        row = browser.rows("Groups and their replicas")[1]
        assert (row["Node 2 slow"], row["Group"].endswith("1 of 1 healthy")) == ("learner", True)
        assert "".join(row["Slots"].split()) == "2,048512wanted"
        assert row["Stragglers"] == "1,200"
        assert [row["State"] for row in browser.rows("Servers")][:2] == [
            "responding",
            "responding, joining, in zone eu/a",
        ]
        assert browser.violations() == []
