"""Tests that a node's tenant metrics count only the terms in which it is the leader."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
from prometheus_client.parser import text_string_to_metric_families

from holdfast_common.protocol.frames import Kind
from holdfast_common.servers.telemetry.metrics import Instruments
from holdfast_shard.node.serving.service import GroupRequest
from holdfast_shard.node.telemetry import tenant_metrics
from holdfast_shard.node.telemetry.tenant_totals import TenantTotals
from tests.shard.machine.driver import Cluster, Op, frame, section
from tests.shard.node.fake_leader import Leader


class Node:
    """A fake node that is the leader in odd terms."""

    def __init__(self) -> None:
        self.leader = Leader()
        self.group = Cluster(self.leader.machine)
        self.ids = {1: "one", 2: "two", 3: "three"}
        totals = TenantTotals({1: self.leader.service}, lambda _: self.group.term if self.group.term % 2 else None)
        self.metrics = tenant_metrics.TenantMetrics(totals, lambda: self.ids)
        self.instruments = Instruments("test", 100, list)
        self.metrics.create(self.instruments)

    def grant(self, tenant: int = 1) -> None:
        self.group.client(tenant).op(Kind.ACQUIRE, f"name {self.group.index}")

    async def scrape(self, name: str = "grants_total") -> dict[str, float]:
        self.metrics.collect()
        families = text_string_to_metric_families((await asyncio.to_thread(self.instruments.exposition)).decode())
        samples = (sample for family in families for sample in family.samples)
        return {each.labels["tenant"]: each.value for each in samples if each.name == f"holdfast_tenant_{name}"}


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    node = Node()
    yield node
    node.instruments.close()


async def test_node_counts_only_the_terms_it_led_when_the_leader_changes_between_scrapes(node: Node) -> None:
    for grants in (1, 2, 4, 8):
        for _ in range(grants):
            node.grant()
        node.group.elect()
    assert await node.scrape() == await node.scrape("wait_seconds_count") == {"one": 5}
    node.group.pass_time(2000)
    assert await node.scrape("lock_seconds_total") == {"one": 2 * 15}


async def test_tenants_beyond_limit_share_one_label(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tenant_metrics, "TENANTS_LABELLED_MAX", 1)
    for tenant in node.ids:
        node.grant(tenant)
    assert await node.scrape() == {"one": 1, "(other)": 2}
    del node.ids[1]
    assert await node.scrape() == {"(other)": 2}


async def test_scrape_that_runs_out_of_time_continues_with_the_other_tenants(node: Node, monkeypatch) -> None:
    monkeypatch.setattr(tenant_metrics, "COLLECT_S", -1)
    node.grant(1)
    node.grant(2)
    assert await node.scrape() == {"one": 1}
    node.grant(1)
    assert await node.scrape() == {"one": 1, "two": 1}
    assert await node.scrape() == {"one": 2, "two": 1}, "the tenant that made no call has no series"


async def test_end_of_a_term_leaves_the_counting_to_later_steps(node: Node, monkeypatch) -> None:
    monkeypatch.setattr(tenant_metrics, "COLLECT_S", -1)
    node.grant(1)
    node.grant(2)
    node.group.elect()
    node.grant(2)
    assert await node.scrape() == {"one": 1}
    assert await node.scrape() == await node.scrape() == {"one": 1, "two": 1}


async def test_handover_time_starts_at_arrival_of_release(node: Node) -> None:
    holder, leader = node.group.client(), node.leader
    token = holder.op(Kind.ACQUIRE, "a").token
    node.group.client().op(Kind.ACQUIRE, "a", wait=5000)
    leader.last = leader.applied_index = node.group.index
    release = frame(1, section(holder.number, 2, [Op(Kind.RELEASE, 2, "a", token=token)]))
    leader.service.write(GroupRequest(object(), 1, release, arrived=-0.25))
    leader.service.run_turn(0.0)
    leader.commit()
    assert await node.scrape("handover_seconds_sum") == await node.scrape("handover_seconds_sum") == {"one": 0.25}


async def test_timeout_of_a_claim_by_prefix_has_its_own_series(node: Node) -> None:
    node.group.client().op(Kind.ACQUIRE, "a")
    for kind, name in ((Kind.ACQUIRE, "a"), (Kind.CLAIM, "q/"), (Kind.CLAIM, "q/")):
        node.group.client().op(kind, name, wait=100)
        node.group.pass_time(100)
        node.metrics.collect()
    families = text_string_to_metric_families((await asyncio.to_thread(node.instruments.exposition)).decode())
    (timeouts,) = (family for family in families if family.name == "holdfast_tenant_timeouts")
    assert {each.labels.get("waited_for", ""): each.value for each in timeouts.samples} == {"": 1, "offer": 2}
