"""Tests for the console's HTTP endpoints: static files, permissions and chart data."""

from __future__ import annotations

from typing import Any

import grpc
import httpx
import pytest

import holdfast.sync
from holdfast.v1.locks_pb2 import AcquireRequest
from holdfast.v1.locks_pb2_grpc import LockServiceStub
from holdfast_common.protocol.errors import Throttled
from holdfast_common.protocol.tenants import KeyRole, Principal
from holdfast_router.console.routers import QUERIES_BURST, Routers
from holdfast_router.operations import Caller
from holdfast_router.operations.recent_callers import (
    PER_TENANT_MAX,
    PROCESSES_MAX,
    RETENTION_MS,
    RecentCaller,
    RecentCallers,
)
from holdfast_router.peers import Peers
from tests.support.polling import wait_until

from .conftest import Served, Visitor


def test_root_redirects_browsers_to_console(served: Served) -> None:
    for path in ("/", "/console/"):
        answer = httpx.get(served.origin + path, headers={"Accept": "text/html,*/*;q=0.8"})
        assert (answer.status_code, answer.headers["location"]) == (307, "/console")
    assert httpx.get(served.origin).json()["detail"] == "there is no such path: see /docs"


@pytest.mark.parametrize("method", ["GET", "HEAD"])
@pytest.mark.parametrize("path", ["/", "/console/"])
def test_any_client_is_led_to_console_also_under_a_prefix(served: Served, method: str, path: str) -> None:
    answer = served.http.request(method, served.origin + path, follow_redirects=True)
    assert (answer.status_code, answer.url.path) == (200, "/console")
    answer = served.http.request(method, served.origin + path, headers={"X-Forwarded-Proto": "https"})
    assert httpx.URL(f"https://proxy/locks{path}").join(answer.headers["location"]).path == "/locks/console"
    assert served.http.post(served.origin + path).status_code == 405
    assert served.http.request(method, f"{served.origin}{path}other").status_code == 404


@pytest.mark.parametrize("path", ["/console", "/console/app.js", "/console/style.css", "/console/icon.svg"])
def test_static_files_forbid_third_party_scripts_and_embedding_in_frames(served: Served, path: str) -> None:
    answer = httpx.get(served.origin + path)
    policy = dict(part.strip().partition(" ")[::2] for part in answer.headers["content-security-policy"].split(";"))
    assert (policy["default-src"], policy["script-src"], policy["frame-ancestors"]) == ("'none'", "'self'", "'none'")
    assert "unsafe" not in answer.headers["content-security-policy"]
    assert answer.headers["referrer-policy"] == "no-referrer"
    again = httpx.get(served.origin + path, headers={"If-None-Match": answer.headers["etag"]})
    assert (again.status_code, again.content) == (304, b"")


def test_only_static_files_are_served(served: Served) -> None:
    for path in ("/console/../service.py", "/console/service.py", "/console/%2e%2e/service.py"):
        assert httpx.get(served.origin + path).status_code == 404


def test_console_enforces_api_key_permissions(served: Served, visitor: Visitor) -> None:
    made = served.admin("key.create", tenant="shop", name="reader", role="read", prefix="orders/")
    served.acquire("orders/seen")
    visitor.sign_in(made["api_key"])
    assert visitor.admin("lock.list", prefix="orders/").status_code == 200
    assert visitor.admin("lock.show", name="orders/seen").json()["result"]["holder_count"] == 1
    for kind, asked in {
        "lock.list": {},
        "lock.break": {"name": "orders/seen"},
        "session.list": {},
        "key.create": {"name": "more"},
        "audit.list": {},
    }.items():
        assert visitor.admin(kind, **asked).status_code == 403, kind
    for path in ("/console/cluster", "/console/tenants", "/console/plans"):
        assert visitor.get(path).status_code == 403
    for path in ("activity?", "connections?", "recipes?kind=jobs&prefix=orders/&"):
        assert visitor.get(f"/console/{path}tenant=default").status_code == 404
    assert visitor.get("/console/recipes?kind=jobs").status_code == 403


def test_lock_list_includes_all_groups(served: Served, visitor: Visitor) -> None:
    names = sorted(f"many/{number}" for number in range(20))
    for name in names:
        served.acquire(name)
    visitor.sign_in(served.shop)
    whole = visitor.admin("lock.list", prefix="many/").json()["result"]
    assert (sorted(lock["name"] for lock in whole["locks"]), whole["cursor"]) == (names, "")
    found, cursor = [], ""
    while not found or cursor:
        page = visitor.admin("lock.list", prefix="many/", limit=7, cursor=cursor).json()["result"]
        assert len(page["locks"]) <= 7
        found += [lock["name"] for lock in page["locks"]]
        cursor = page["cursor"]
    assert sorted(found) == names


def throttle(served: Served, key: str) -> int:
    """Exhaust a low rate limit for several minutes, and return the number of requests that were then rejected."""
    served.post("/v1/batch", key, operations=[{"op": "get", "name": "a"}] * 200)
    headers = {"Authorization": f"Bearer {key}"}
    statuses = [httpx.get(f"{served.origin}/v1/locks/a", headers=headers).status_code for _ in range(3)]
    assert statuses == [429] * 3
    return len(statuses)


def test_activity_reports_operation_counts_and_quota_usage(served: Served, visitor: Visitor) -> None:
    key = served.admin("tenant.create", id="busy", quotas={"rate": 1, "burst": 4})["api_key"]
    visitor.sign_in(key)
    assert visitor.get("/console/activity").json()["used"] == [0, 0, 0]
    served.post("/v1/acquire", key, name="a", ttl_ms=60_000)
    served.post("/v1/sessions", key, ttl_ms=60_000)
    refused = throttle(served, key)

    def shown() -> Any:
        """Return the activity once it is complete."""
        told = visitor.get("/console/activity?range=1h").json()
        return told if told["chart"]["totals"].get("rate") == refused and told["used"] == [1, 0, 1] else None

    told = wait_until(shown, "the console to update", interval_s=0.1)
    assert told["tenant"]["quotas"]["rate"] == 1
    assert told["coverage"] == {"responded": 1, "missing": 0, "names": []}
    assert visitor.get("/console/activity?range=1y").status_code == 400


def test_chart_has_timings_for_named_and_explicit_ranges(served: Served, visitor: Visitor) -> None:
    made = served.admin("tenant.create", id="timed")
    served.post("/v1/acquire", made["api_key"], name="a", ttl_ms=600_000)
    visitor.sign_in(made["api_key"])

    def chart(query: str) -> Any:
        found = visitor.get(f"/console/activity?{query}").json()["chart"]
        return all(any(found["timings"][name]) for name in ("request", "wait")) and found

    week = wait_until(lambda: chart("range=7d"), "the week's chart", 60, interval_s=0.2)
    assert (week["step_ms"], len(week["rates"]), len(week["timings"]["hold"])) == (3_600_000, 168, 168)
    since_ms = made["tenant"]["created_ms"] // 10_000 * 10_000 - 60_000
    own = wait_until(lambda: chart(f"since_ms={since_ms}&until_ms={since_ms + 600_000}"), "a chart", 60, interval_s=0.2)
    assert (own["since_ms"], own["step_ms"], own["total"]["grants"]) == (since_ms, 10_000, 1)
    assert visitor.get("/console/activity?since_ms=9&until_ms=8").status_code == 400


def test_activity_shows_no_counts_to_a_key_with_a_prefix(served: Served, visitor: Visitor) -> None:
    key = served.admin("tenant.create", id="teams")["api_key"]
    limited = served.admin("key.create", tenant="teams", name="one", role="admin", prefix="one/")["api_key"]
    served.post("/v1/acquire", key, name="two/a", ttl_ms=60_000)
    visitor.sign_in(key)
    wait_until(
        lambda: visitor.get("/console/activity?range=5m").json()["chart"]["totals"],
        "the console to update",
        interval_s=0.1,
    )
    assert visitor.get("/console/activity").json()["used"] == [1, 0, 0]
    visitor.sign_in(limited)
    shown = visitor.get("/console/activity?range=5m").json()
    assert (shown["used"], shown["recent"], shown["chart"], shown["tenant"]["id"]) == (None, {}, None, "teams")


def test_throttled_tenant_can_still_use_console(served: Served, visitor: Visitor) -> None:
    key = served.admin("tenant.create", id="throttled", quotas={"rate": 1, "burst": 1})["api_key"]
    visitor.sign_in(key)
    throttle(served, key)
    assert visitor.admin("lock.list").status_code == 200
    assert visitor.get("/console/recipes", params={"kind": "jobs"}).status_code == 200


def test_operator_sees_all_nodes_and_tenants(served: Served, visitor: Visitor) -> None:
    visitor.sign_in(served.cluster.operator_key)
    nodes = visitor.get("/console/cluster").json()["nodes"]
    assert [node["up"] for node in nodes] == [True, True]
    rows = visitor.get("/console/tenants").json()["tenants"]
    assert {"operator", "default", "shop"} <= {row["tenant"]["id"] for row in rows}
    assert all(len(row["used"]) == 3 for row in rows)


def test_connections_are_shown_only_to_their_key_and_to_administrators(served: Served, visitor: Visitor) -> None:
    def names(key: str, **query: str) -> list[str]:
        visitor.sign_in(key)
        found = visitor.get("/console/connections", params={"sort": "key_name", **query}).json()
        return [one["key_name"] for one in found["connections"]]

    admin = served.admin("tenant.create", id="connected")["api_key"]
    worker = served.admin("key.create", tenant="connected", name="worker")["api_key"]
    team = served.admin("key.create", tenant="connected", name="team", role="admin", prefix="team/")["api_key"]
    with holdfast.sync.connect(served.cluster.url, worker), holdfast.sync.connect(served.cluster.url, team):
        assert names(admin) == names(served.cluster.operator_key, tenant="connected") == ["team", "worker"]
        assert (names(worker), names(team)) == (["worker"], ["team"])
        assert names(admin, descending="true", limit="1") == names(admin, text="WORK") == ["worker"]
        assert names(served.shop, text="worker") == []
    for query in ("limit=0", "limit=1001", "sort=__class__"):
        assert visitor.get(f"/console/connections?{query}").status_code == 400


def test_http_and_grpc_callers_are_listed_with_their_requests(served: Served, visitor: Visitor) -> None:
    def listed(key: str) -> list[tuple[str, str, int, int]]:
        visitor.sign_in(key)
        found = visitor.get("/console/connections?sort=protocol").json()["connections"]
        return [(one["protocol"], one["client"], one["received"], one["in_flight"]) for one in found]

    admin = served.admin("tenant.create", id="calling")["api_key"]
    other = served.admin("key.create", tenant="calling", name="other")["api_key"]
    headers = {"authorization": f"Bearer {admin}", "holdfast-process": "program=billing"}
    served.http.post(f"{served.origin}/v1/acquire", json={"name": "a"}, headers=headers).raise_for_status()
    with grpc.insecure_channel(served.cluster.grpc_address) as channel:
        LockServiceStub(channel).Acquire(AcquireRequest(name="b"), metadata=tuple(headers.items()), timeout=20)
    with served.http.stream("POST", f"{served.origin}/v1/hold", json={"name": "c"}, headers=headers) as stream:
        lines = stream.iter_lines()
        next(lines)
        assert listed(admin) == [("HTTP", "billing", 2, 1), ("gRPC", "billing", 1, 0)]
        assert listed(other) == []


def test_recent_callers_expire_and_are_limited_per_tenant() -> None:
    def note(tenant: int, address: str, at_ms: int = 0) -> RecentCaller:
        return recent.record("HTTP", Caller(Principal(tenant, "key", KeyRole.ADMIN, ""), at_ms, address))

    recent = RecentCallers()
    for number in range(PER_TENANT_MAX + 5):
        note(1, str(number))
    with note(2, "waiting"):
        assert len(list(recent.listed(0))) == PER_TENANT_MAX + 1
        note(1, "later", RETENTION_MS)
        assert {each.address for each in recent.listed(RETENTION_MS)} == {"waiting", "later"}
    assert [each.address for each in recent.listed(RETENTION_MS)] == ["later"]


def test_short_lived_processes_do_not_hide_another_host() -> None:
    recent = RecentCallers()
    for address, pid in [*(("cron", pid) for pid in range(1, PER_TENANT_MAX + 1)), ("web", 1)]:
        caller = Caller(Principal(1, "key", KeyRole.ADMIN, ""), 0, address)
        caller.set_process(f"pid={pid}")
        recent.record("HTTP", caller)
    shared = [(each.address, each.received) for each in recent.listed(0) if not each.process]
    assert shared == [("cron", PER_TENANT_MAX - PROCESSES_MAX), ("web", 1)]


def test_queries_to_all_routers_are_limited_per_tenant() -> None:
    routers = Routers(Peers("a"), lambda: 0.0)
    for _ in range(QUERIES_BURST):
        routers.charge(1)
    with pytest.raises(Throttled):
        routers.charge(1)
    for _ in range(2):
        routers.charge(2)
        routers.charge_rows(2, 10_000)
    with pytest.raises(Throttled):
        routers.charge(2)


def test_refusals_by_a_group_count_as_current_refusals(served: Served, visitor: Visitor) -> None:
    key = served.admin("tenant.create", id="full", quotas={"held": 0})["api_key"]
    visitor.sign_in(key)

    def is_shown() -> Any:
        served.traced("/v1/acquire", key, name="a")
        return visitor.get("/console/activity").json()["recent"].get("held")

    wait_until(is_shown, "the console to update", 60, interval_s=0.1)
