"""Tests for the activity history behind the console's charts, with few and with many tenants."""

from __future__ import annotations

import asyncio

from holdfast_router.console import activity
from holdfast_router.console.activity import Activity, Sample
from holdfast_router.status import Amounts


class Tenants:
    """Fake router counters and node usage for a number of tenants."""

    def __init__(self, count: int) -> None:
        self.counts = {
            tenant: dict.fromkeys(("admitted", "rate", "in_flight", "overloaded"), 0) for tenant in range(count)
        }
        self.used: dict[int, Amounts] = {}
        self.asked: list[list[int]] = []
        self.activity = Activity(self.counts, self.usage)

    async def usage(self, tenants: list[int]) -> dict[int, Amounts]:
        self.asked.append(sorted(tenants))
        return {tenant: self.used.get(tenant, (0, 0, 0)) for tenant in tenants}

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
    found = tenants.activity.of(1)
    assert [(one.at, one.counts[0]) for one in found if any(one.counts)] == [(1, 5), (5, 2)]
    assert len(found) <= 3
    assert tenants.activity.of(2) == []


async def test_usage_is_fetched_more_often_for_viewed_tenants() -> None:
    tenants = Tenants(3)
    tenants.used[2] = (7, 1, 0)
    for tenant in range(3):
        tenants.ask(tenant, 1)
    await tenants.activity.watch([2])
    assert tenants.activity.used(2) == (7, 1, 0)
    await tenants.pass_by(activity.WATCHED + activity.ALL_EVERY)
    assert set(map(tuple, tenants.asked)) == {(2,), (0, 1, 2)}
    tenants.asked.clear()
    await tenants.pass_by(2 * activity.ALL_EVERY)
    assert tenants.asked == [[0, 1, 2]] * 2


async def test_history_is_kept_for_a_limited_number_of_tenants_including_those_being_viewed() -> None:
    tenants = Tenants(3 * activity.TENANTS_KEPT)
    for _ in range(8):
        for tenant in tenants.counts:
            tenants.ask(tenant, 1)
        await tenants.pass_by()
    kept = [tenant for tenant in tenants.counts if tenants.activity.of(tenant)]
    assert len(kept) == activity.TENANTS_KEPT
    late = next(tenant for tenant in tenants.counts if tenant not in kept)
    await tenants.activity.watch([late])
    await tenants.pass_by()
    tenants.ask(late, 3)
    await tenants.pass_by()
    last = tenants.activity.of(late)[-1]
    assert last == Sample(10, (3, 0, 0, 0), (0, 0, 0))
    assert len([tenant for tenant in tenants.counts if tenants.activity.of(tenant)]) == activity.TENANTS_KEPT


async def test_viewing_works_for_more_tenants_than_the_history_has_room_for() -> None:
    tenants = Tenants(activity.TENANTS_KEPT + 100)

    def known() -> int:
        return sum(tenants.activity.used(tenant) is not None for tenant in tenants.counts)

    await tenants.activity.watch(tenants.counts)
    tenants.activity.sample()
    assert known() == len(tenants.counts)
    await tenants.pass_by(activity.WATCHED + 1)
    assert known() == activity.TENANTS_KEPT


async def test_history_of_deleted_tenant_is_removed() -> None:
    tenants = Tenants(2)
    tenants.ask(1, 5)
    tenants.ask(0, 5)
    await tenants.pass_by()
    del tenants.counts[1]
    await tenants.pass_by()
    assert tenants.activity.of(1) == []
    assert tenants.activity.used(1) is None
