"""Router metrics have the right values, and only the operator can read them."""

from __future__ import annotations

import asyncio

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from holdfast.cluster import LocalCluster, Shape
from tests.support.metrics_page import undocumented_metrics

from .conftest import client_of

pytestmark = pytest.mark.suite("test")


async def metrics(cluster: LocalCluster) -> dict[tuple[str, frozenset[tuple[str, str]]], float]:
    async with client_of(cluster, cluster.operator_key) as operator:
        answer = await operator.get("/metrics")
    assert answer.status_code == 200, answer.text
    assert answer.headers["content-type"].startswith("text/plain")
    assert await asyncio.to_thread(undocumented_metrics, answer.text) == []
    families = text_string_to_metric_families(answer.text)
    return {(one.name, frozenset(one.labels.items())): one.value for family in families for one in family.samples}


def admitted(tenant: str, outcome: str) -> tuple[str, frozenset[tuple[str, str]]]:
    return "holdfast_admission_operations_total", frozenset({"tenant": tenant, "outcome": outcome}.items())


async def test_operations_are_counted_by_tenant_and_outcome(cluster: LocalCluster) -> None:
    async with client_of(cluster, cluster.operator_key) as operator:
        asked = {"type": "tenant.create", "id": "counted", "quotas": {"rate": 5, "burst": 5}}
        key = (await operator.post("/v1/admin", json=asked)).json()["result"]["api_key"]
    async with client_of(cluster, key) as counted:
        async with asyncio.timeout(10):
            while (await counted.get("/v1/locks/a")).status_code == 401:  # the router hears of it a little later
                await asyncio.sleep(0.02)
        before = await metrics(cluster)
        answers = await asyncio.gather(*(counted.get("/v1/locks/a") for _ in range(12)))
    after = await metrics(cluster)
    for outcome, status in (("admitted", 200), ("rate", 429)):
        found = after[admitted("counted", outcome)] - before[admitted("counted", outcome)]
        assert found == sum(answer.status_code == status for answer in answers)
        assert found
    group = frozenset({"group": "1"}.items())
    assert (after["holdfast_group_led", group], after["holdfast_group_breaker_open", group]) == (1, 0)
    assert after["holdfast_meta_fresh", frozenset()] == 1
    requests = sum(count - before[key] for key, count in after.items() if key[0] == "holdfast_group_requests_total")
    assert requests >= 1


async def test_quota_usage_and_limit_are_reported_per_tenant(cluster: LocalCluster) -> None:
    labels = {"tenant": "default", "quota": "held"}
    held = frozenset(labels.items())
    async with client_of(cluster, cluster.api_key) as tenant:
        session = (await tenant.post("/v1/sessions", json={"ttl_ms": 60_000})).json()["session"]
        answer = await tenant.post("/v1/locks/counted/acquire", json={"session": session})
        assert answer.status_code == 200, answer.text
        async with asyncio.timeout(30):  # nodes are asked every ten seconds
            while not (found := await metrics(cluster)).get(("holdfast_tenant_used", held)):
                await asyncio.sleep(0.2)
        assert found["holdfast_tenant_quota", held] > found["holdfast_tenant_used", held]
        await tenant.delete(f"/v1/sessions/{session}")


@pytest.mark.long
async def test_gauge_of_held_counts_offers_of_a_tenant_that_has_not_called_since_the_router_started() -> None:
    held = "holdfast_tenant_used", frozenset({"tenant": "default", "quota": "held"}.items())
    with LocalCluster(shape=Shape(1, 2, 1)) as cluster:
        async with client_of(cluster, cluster.api_key) as tenant:
            (await tenant.post("/v1/offer", json={"names": ["{q}/1", "{q}/2"]})).raise_for_status()
            (await tenant.post("/v1/acquire", json={"name": "a", "ttl_ms": 600_000})).raise_for_status()
        cluster.restart_router()
        cluster.ready()
        async with asyncio.timeout(30):
            while (await metrics(cluster)).get(held) != 3:
                await asyncio.sleep(0.2)


async def test_router_reports_node_health_and_own_health(cluster: LocalCluster) -> None:
    async with asyncio.timeout(10):
        while not (found := await metrics(cluster))["holdfast_event_loop_late_seconds_count", frozenset()]:
            await asyncio.sleep(0.05)
    assert found["holdfast_node_up", frozenset({("node", "1")})] == 1
    assert ("holdfast_clock_steps_total", frozenset()) in found


async def test_tenant_reads_only_its_own_metrics(http: httpx.AsyncClient, cluster: LocalCluster) -> None:
    answer = await http.get("/metrics")
    series = [line for line in answer.raise_for_status().text.splitlines() if not line.startswith("#")]
    assert series
    assert all('tenant="default"' in line for line in series)
    async with httpx.AsyncClient(base_url=cluster.http_url) as nobody:
        assert (await nobody.get("/metrics")).status_code == 401


async def test_deleted_tenant_is_counted_only_in_the_totals(cluster: LocalCluster) -> None:
    async with client_of(cluster, cluster.operator_key) as operator:
        made = (await operator.post("/v1/admin", json={"type": "tenant.create", "id": "passing"})).json()["result"]
        async with client_of(cluster, made["api_key"]) as passing, asyncio.timeout(10):
            while (await passing.get("/v1/locks/a")).status_code != 200:
                await asyncio.sleep(0.02)
        assert (await metrics(cluster))[admitted("passing", "admitted")] == 1
        for change in ("suspend", "delete"):
            answer = await operator.post("/v1/admin", json={"type": f"tenant.{change}", "tenant": "passing"})
            assert answer.status_code == 200, answer.text
    assert admitted("passing", "admitted") not in await metrics(cluster)
