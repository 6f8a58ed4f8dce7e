"""Tests for the activity history behind the console's charts, with few and with many tenants."""

from __future__ import annotations

import asyncio

import pytest

from holdfast_router.console import activity
from holdfast_router.console.activity import Activity, tenants_per_query
from holdfast_router.console.charts import Chart, Series, combine
from holdfast_router.console.history import RANGES, History, Point, RangeName
from holdfast_router.status import Amounts, GroupStats


class Tenants:
    """Fake router counters and node usage for a number of tenants."""

    def __init__(self, count: int) -> None:
        self.counts = {
            tenant: dict.fromkeys(("admitted", "rate", "in_flight", "overloaded"), 0) for tenant in range(count)
        }
        self.used: dict[int, Amounts] = {}
        self.asked: list[list[int]] = []
        self.failures: dict[str, int] = {}
        self.activity = Activity(self.counts, self.usage, lambda tenant: False)

    async def usage(self, tenants: list[int]) -> dict[int, GroupStats]:
        self.asked.append(sorted(tenants))
        return {tenant: GroupStats(self.used.get(tenant, (0, 0, 0)), dict(self.failures)) for tenant in tenants}

    def points(self, tenant: int) -> list[Point]:
        return self.activity.history(tenant).points("5m", 150)

    def ask(self, tenant: int, operations: int) -> None:
        self.counts[tenant]["admitted"] += operations

    async def pass_by(self, samples: int = 1) -> None:
        for _ in range(samples):
            self.activity.sample()
            await asyncio.sleep(0)
            await asyncio.sleep(0)


async def test_samples_without_activity_are_omitted() -> None:
    tenants = Tenants(3)
    tenants.ask(1, 5)
    await tenants.pass_by()
    await tenants.pass_by(3)
    tenants.ask(1, 2)
    await tenants.pass_by()
    found = tenants.points(1)
    assert [(one.at, one.counts["admitted"]) for one in found if one.counts] == [(1, 5), (5, 2)]
    assert len(found) <= 3
    assert tenants.points(2) == []


async def test_usage_is_fetched_more_often_for_viewed_tenants() -> None:
    tenants = Tenants(3)
    tenants.used[2] = (7, 1, 0)
    for tenant in range(3):
        tenants.ask(tenant, 1)
    await tenants.activity.view_usage([2])
    assert tenants.activity.used(2) == (7, 1, 0)
    await tenants.pass_by(activity.VIEWED_FOR_SAMPLES + activity.FULL_QUERY_EVERY)
    assert set(map(tuple, tenants.asked)) == {(2,), (0, 1, 2)}
    tenants.asked.clear()
    await tenants.pass_by(2 * activity.FULL_QUERY_EVERY)
    assert tenants.asked == [[0, 1, 2]] * 2


async def test_tenants_take_turns_in_limited_queries_and_a_visitor_does_not_wait_for_its_turn() -> None:
    tenants = Tenants(100)
    tenants.activity = Activity(tenants.counts, tenants.usage, lambda tenant: False, lambda: 10)
    for tenant in tenants.counts:
        tenants.ask(tenant, 1)
    tenants.activity.watch(range(50))  # As for the console of another router.
    await tenants.pass_by(10)
    assert [len(each) for each in tenants.asked] == [10] * 10
    assert {tenant for each in tenants.asked for tenant in each} == tenants.counts.keys()
    for held in (7, 8):
        tenants.used[40] = (held, 0, 0)
        await tenants.activity.view_usage([40])
        assert tenants.activity.used(40) == (held, 0, 0)
        await tenants.pass_by()


@pytest.mark.parametrize(
    ("routers", "nodes", "groups", "pool_groups", "expected"),
    [(3, 3, 4, 4, 666), (64, 48, 256, 4, 116), (64, 48, 256, 256, 9), (1000, 3, 256, 256, 1)],
)
def test_queries_shrink_as_the_cluster_grows(
    routers: int, nodes: int, groups: int, pool_groups: int, expected: int
) -> None:
    replicas = 3 * (groups + 1)
    assert tenants_per_query(routers=routers, nodes=nodes, replicas=replicas, pool_groups=pool_groups) == expected


async def test_history_is_kept_for_a_limited_number_of_tenants_including_those_being_viewed() -> None:
    tenants = Tenants(3 * activity.TENANTS_KEPT)
    for _ in range(8):
        for tenant in tenants.counts:
            tenants.ask(tenant, 1)
        await tenants.pass_by()
    kept = [tenant for tenant in tenants.counts if tenants.points(tenant)]
    assert len(kept) == activity.TENANTS_KEPT
    late = next(tenant for tenant in tenants.counts if tenant not in kept)
    await tenants.activity.view_usage([late])
    await tenants.pass_by()
    tenants.ask(late, 3)
    await tenants.pass_by()
    last = tenants.points(late)[-1]
    assert last == Point(10, {"admitted": 3}, {}, (0, 0, 0), (0, 0, 0))
    assert tenants.activity.history(late).complete_after > 0
    assert len([tenant for tenant in tenants.counts if tenants.points(tenant)]) == activity.TENANTS_KEPT


async def test_viewing_works_for_more_tenants_than_the_history_has_room_for() -> None:
    tenants = Tenants(activity.TENANTS_KEPT + 100)

    def known() -> int:
        return sum(tenants.activity.used(tenant) is not None for tenant in tenants.counts)

    await tenants.activity.view_usage(list(tenants.counts))
    tenants.activity.sample()
    assert known() == len(tenants.counts)
    await tenants.pass_by(activity.VIEWED_FOR_SAMPLES + 1)
    assert known() == activity.TENANTS_KEPT


async def test_history_of_deleted_tenant_is_removed() -> None:
    tenants = Tenants(2)
    tenants.ask(1, 5)
    tenants.ask(0, 5)
    await tenants.pass_by()
    del tenants.counts[1]
    await tenants.pass_by()
    assert tenants.points(1) == []
    assert tenants.activity.used(1) is None


async def test_failures_in_the_groups_are_counted_once_from_the_first_query_on() -> None:
    tenants = Tenants(1)
    tenants.failures = {"timeouts": 1000}
    await tenants.activity.view_usage([0])
    for totals in ({"timeouts": 1002, "held": 5}, {"timeouts": 1001}, {"timeouts": 1003, "held": 5}):
        tenants.failures = totals
        await tenants.pass_by(2)
    assert [one.failures for one in tenants.points(0) if one.failures] == [{"timeouts": 2, "held": 5}, {"timeouts": 1}]


def steady(samples: int, name: RangeName, *, left: int = 0) -> Series:
    """Return the series of a router that has admitted ten operations per second, and has seen one timeout."""
    history = History(0)
    for sample in range(1, samples + 1):
        history.add(sample, {"admitted": 20}, {"timeouts": 2}, (sample % 7, 0, 0))
    return Series(samples, 0, left, history.points(name, samples))


def known(chart: Chart) -> list[dict[str, float]]:
    return [rates for rates in chart.rates if rates is not None]


@pytest.mark.parametrize("name", RANGES)
def test_rates_are_summed_over_routers_and_failures_of_groups_are_not(name: RangeName) -> None:
    chart = combine([steady(1, name), steady(100, name)], name)
    assert chart.rates[-1] == {"admitted": 20, "timeouts": 1}
    assert known(chart)[:-1] == [{"admitted": 10, "timeouts": 1}] * ((100 - 1) // RANGES[name].step)
    assert (chart.totals, chart.lost_ms) == ({"admitted": 2020, "timeouts": 200}, None)


def test_history_is_bounded_and_keeps_the_peak_of_each_point() -> None:
    series = steady(2000, "1h")
    assert len(series.points) == RANGES["1h"].points + 1
    assert set(combine([series], "1h").used[:-1]) == {(6, 0, 0)}


def test_idle_time_has_no_operations_and_the_last_usage() -> None:
    chart = combine([Series(1000, 0, 0, steady(3, "5m").points)], "5m")
    assert (chart.rates, chart.used) == ([{}] * 150, [(3, 0, 0)] * 150)


def test_departed_router_is_reported_only_for_ranges_that_it_affects() -> None:
    lost = {name: combine([steady(200, name, left=20)], name).lost_ms for name in RANGES}
    assert lost == {"5m": None, "1h": 360_000, "24h": 360_000}
