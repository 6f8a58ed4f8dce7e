"""Usage by day and the cluster's events are right on every interface, and visible only with permission."""

from __future__ import annotations

import csv
import io
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import httpx
import pytest

from holdfast.cluster import LocalCluster, Shape
from holdfast.v1 import admin_pb2 as pb
from tests.router.grpc.calling import Api
from tests.support.history import WITH_HISTORY
from tests.support.polling import wait_until
from tests.support.restoring import RestoredCluster
from tests.system.integration import running

pytestmark = pytest.mark.long


def post(cluster: LocalCluster, key: str, path: str = "admin", /, **body: Any) -> httpx.Response:
    headers = {"Authorization": f"Bearer {key}"}
    return httpx.post(f"{cluster.http_url}/v1/{path}", json=body, headers=headers, timeout=30)


def ask(cluster: LocalCluster, kind: str, key: str = "", **fields: Any) -> Any:
    """Return the result of a request, by default the operator's, once a recorder works."""

    def attempt() -> Any:
        response = post(cluster, key or cluster.operator_key, type=kind, **fields)
        assert response.status_code in (200, 429, 503), response.text
        return response.json().get("result")

    return wait_until(attempt, kind, 60, interval_s=0.25)


def new_tenant(cluster: LocalCluster, tenant: str, grants: int, **fields: Any) -> str:
    key: str = ask(cluster, "tenant.create", id=tenant, **fields)["api_key"]
    for number in range(grants):
        assert post(cluster, key, "acquire", name=f"a/{number}", ttl_ms=600_000).is_success
    return key


def grants_of(days: list[Any]) -> dict[tuple[str, bool], int]:
    """Sum the days, because a test may run at midnight."""
    sums: dict[tuple[str, bool], int] = {}
    for day in days:
        tenant = day["tenant"], bool(int(day["deleted"]))
        sums[tenant] = sums.get(tenant, 0) + int(day["grants"])
    return sums


def download(cluster: LocalCluster, key: str, **query: str) -> httpx.Response:
    with httpx.Client(base_url=cluster.http_url, headers={"sec-fetch-site": "same-origin"}, timeout=30) as browser:
        browser.post("/console/session", json={"api_key": key})
        return browser.get("/console/usage.csv", params=query)


def rows_of(text: str) -> list[dict[str, str]]:
    return list(csv.DictReader(io.StringIO(text)))


def command(cluster: LocalCluster, *arguments: str) -> Any:
    result = running.holdfast(*arguments, environment=os.environ | cluster.environment)
    assert result.returncode == 0, result.stderr
    return result


def await_event(cluster: LocalCluster, kind: str) -> Any:
    def find() -> Any:
        return next((each for each in ask(cluster, "cluster.events")["events"] if each["kind"] == kind), None)

    return wait_until(find, f"the event {kind}", 60, interval_s=0.25)


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(shape=Shape(1, 2, 1), **WITH_HISTORY) as cluster:
        await_event(cluster, "start")
        yield cluster


async def test_tenant_sees_only_its_own_days_on_every_interface(cluster: LocalCluster) -> None:
    key, own = new_tenant(cluster, "shop", 5, display="=1+1"), {("shop", False): 5}
    assert grants_of(ask(cluster, "usage.days", key)["days"]) == own
    assert grants_of(ask(cluster, "usage.days", key, cursor="1.0.0")["days"]) == own
    for text in (download(cluster, key).text, command(cluster, "usage", "--tenant", "shop", "--csv").stdout):
        assert (grants_of(rows_of(text)), rows_of(text)[0]["display"]) == (own, "'=1+1")
    assert "shop" in command(cluster, "usage", "--since", "2d").stdout
    assert post(cluster, cluster.api_key, type="usage.days", tenant="shop").status_code == 404
    assert [download(cluster, each, tenant="shop").status_code for each in (cluster.api_key, "none")] == [404, 401]
    async with grpc.aio.insecure_channel(cluster.grpc_address) as channel:
        page = await Api(channel, key).admin("ListUsageDays", pb.ListUsageDaysRequest())
    assert (sum(day.grants for day in page.days), {day.tenant for day in page.days}) == (5, {"shop"})


def test_key_with_a_prefix_sees_no_days(cluster: LocalCluster) -> None:
    key = ask(cluster, "key.create", tenant="default", role="admin", prefix="a/")["api_key"]
    assert post(cluster, key, type="usage.days").status_code == download(cluster, key).status_code == 403


def test_deleted_tenant_is_visible_only_to_the_operator(cluster: LocalCluster) -> None:
    new_tenant(cluster, "again", 3)
    ask(cluster, "tenant.suspend", tenant="again")
    ask(cluster, "tenant.delete", tenant="again")
    assert grants_of(ask(cluster, "usage.days", tenant="again")["days"]) == {("again", True): 3}
    assert post(cluster, cluster.api_key, type="usage.days", tenant="again").status_code == 404
    key = new_tenant(cluster, "again", 1)
    assert grants_of(ask(cluster, "usage.days", key)["days"]) == {("again", False): 1}
    everyone = grants_of(rows_of(download(cluster, cluster.operator_key).text))
    assert (everyone["again", True], everyone["again", False]) == (3, 1)
    both = {("again", True): 3, ("again", False): 1}
    assert grants_of(ask(cluster, "usage.days", tenant="again")["days"]) == both
    assert grants_of(rows_of(download(cluster, cluster.operator_key, tenant="again").text)) == both
    own = ask(cluster, "usage.days", key, tenant="again", cursor="1.0.0")["days"]
    assert grants_of(own) == {("again", False): 1}


async def test_only_the_operator_sees_the_events(cluster: LocalCluster) -> None:
    assert post(cluster, cluster.api_key, type="cluster.events").status_code == 403
    assert "the list of events begins" in command(cluster, "cluster", "events").stdout
    async with grpc.aio.insecure_channel(cluster.grpc_address) as channel:
        page = await Api(channel, cluster.operator_key).admin("ListClusterEvents", pb.ListClusterEventsRequest())
        assert "start" in [each.kind for each in page.events]
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await Api(channel, cluster.api_key).admin("ListClusterEvents", pb.ListClusterEventsRequest())
    assert refused.value.code() == grpc.StatusCode.PERMISSION_DENIED


@pytest.mark.guarantee
def test_restore_is_shown_and_a_reused_number_inherits_no_days(tmp_path: Path) -> None:
    old, new, backup = tmp_path / "old", tmp_path / "new", str(tmp_path / "backup")
    with LocalCluster(old, shape=Shape(1, 1, 1), **WITH_HISTORY) as cluster:
        await_event(cluster, "start")
        kept = new_tenant(cluster, "kept", 2)
        command(cluster, "backup", backup)
        new_tenant(cluster, "later", 3)
        before = ask(cluster, "usage.list", tenant="later")["tenants"][0]
        ask(cluster, "tenant.suspend", tenant="later")
        ask(cluster, "tenant.delete", tenant="later")
    keys = {"operator_key": cluster.operator_key, "api_key": cluster.api_key}
    with RestoredCluster(
        backup, new, closed_for="1s", history=old.glob("node-1/history*"), **keys, **WITH_HISTORY
    ) as cluster:
        key = new_tenant(cluster, "later", 0)
        result = command(cluster, "usage", "--tenant", "later", "--json")
        (after,) = json.loads(result.stdout)
        assert (after["number"], before["restored_ms"], "restore" in result.stderr) == (before["number"], 0, True)
        assert after["cluster"] != before["cluster"]
        assert await_event(cluster, "restore")["from_ms"] == after["restored_ms"]
        assert grants_of(ask(cluster, "usage.days", key)["days"]) == {("later", False): 0}
        assert "restored" in [flag for day in ask(cluster, "usage.days", kept)["days"] for flag in day["flags"]]
        everyone = grants_of(ask(cluster, "usage.days")["days"])
        assert (everyone["kept", False], everyone["later", True], everyone["later", False]) == (2, 3, 0)


def test_failure_and_return_of_the_only_recorders_node_are_listed() -> None:
    with LocalCluster(shape=Shape(1, 1, 1), **WITH_HISTORY) as cluster:
        await_event(cluster, "start")
        cluster.kill(1)
        cluster.restart(1)

        def has_ended() -> bool:
            events = ask(cluster, "cluster.events")["events"]
            return any(each["kind"] in ("down", "restart") and each["to_ms"] for each in events)

        wait_until(has_ended, "the node's return", 60, interval_s=0.25)
