"""Tests the rate limiter: which quota rejects a batch, which operations are exempt, and the in-flight accounting."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable

import msgspec
import pytest

from holdfast_common.protocol.frames import Kind
from holdfast_common.protocol.operations import all_priority
from holdfast_common.protocol.tenants import Quotas
from holdfast_router.admission.decision import IN_FLIGHT, LATER, RATE, DecisionCallback, Denied, Later
from holdfast_router.admission.limiter import (
    NOTIFICATIONS_PER_OPERATION,
    ROWS_PER_OPERATION,
    LocalLimiter,
    RateLimiter,
    in_flight_weight,
)
from tests.router.admission.clock import Clock
from tests.router.admission.quotas import quotas

ACQUIRE, RELEASE, GET = (bytes([kind]) for kind in (Kind.ACQUIRE, Kind.RELEASE, Kind.GET))


class Tenants:
    def __init__(self, **limits: int) -> None:
        self.clock = Clock()
        given = msgspec.structs.replace(quotas(100, 200), **limits)
        self.local = LocalLimiter(self.clock)
        self.limiter = RateLimiter(defaultdict(lambda: given), self.local)

    def ask(self, kinds: bytes, tenant: int = 1) -> Denied | None:
        decision = self.limiter.ask(tenant, len(kinds), priority=all_priority(kinds, {}))
        assert decision is not LATER, "decisions are immediate without Redis"
        return decision


@pytest.mark.parametrize("routers", [1, 3])
def test_router_admits_its_share_of_in_flight_quota(routers: int) -> None:
    tenants = Tenants(in_flight=30)
    tenants.local.set_routers(routers)
    share = 30 // routers
    for _ in range(share):
        assert tenants.ask(ACQUIRE) is None
    denied = tenants.ask(GET)
    assert denied is not None
    assert (denied.quota, denied.limit) == (IN_FLIGHT, 30)
    assert denied.retry_after_ms > 0
    assert tenants.ask(RELEASE) is None
    assert tenants.ask(ACQUIRE, tenant=2) is None
    tenants.limiter.ended(1, 2, 0.01)
    assert tenants.ask(ACQUIRE) is None
    assert tenants.ask(ACQUIRE) is not None


def test_batch_larger_than_in_flight_quota_is_admitted_alone() -> None:
    tenants = Tenants(in_flight=10)
    assert tenants.ask(50 * ACQUIRE) is None
    assert tenants.ask(ACQUIRE) is not None
    tenants.limiter.ended(1, 50, 0.01)
    assert tenants.ask(ACQUIRE) is None


def test_retry_delay_at_the_in_flight_quota_depends_on_the_latency_of_batches() -> None:
    tenants = Tenants(in_flight=3)
    assert tenants.ask(2 * ACQUIRE) is None
    assert tenants.ask(10 * ACQUIRE) is None
    tenants.limiter.ended(1, 10, 0.08)
    assert tenants.ask(ACQUIRE) is None
    denied = tenants.ask(ACQUIRE)
    assert denied is not None
    assert denied.retry_after_s == pytest.approx(0.01 + 0.07 / 8)


def test_priority_operations_are_charged() -> None:
    tenants = Tenants(in_flight=100_000)
    for _ in range(5):
        assert tenants.ask(200 * RELEASE) is None
    denied = tenants.ask(ACQUIRE)
    assert denied is not None
    assert denied.quota == RATE
    assert denied.retry_after_ms == pytest.approx(2010, abs=2)
    assert tenants.limiter.rate_limit_status(1).remaining == 0
    assert tenants.limiter.status() == {"admitted": 1000, "throttled": {RATE: 1, IN_FLIGHT: 0}, "under_way": 1000}


def test_overload_rejections_are_counted_but_not_charged() -> None:
    tenants = Tenants()
    assert tenants.ask(ACQUIRE) is None
    before = tenants.limiter.rate_limit_status(1)
    tenants.limiter.overloaded(1, 300)
    tenants.limiter.overloaded(2, 7)
    assert {tenant: counts["overloaded"] for tenant, counts in tenants.limiter.counts.items()} == {1: 300, 2: 7}
    assert tenants.limiter.counts[1]["admitted"] == 1
    assert tenants.limiter.rate_limit_status(1) == before
    tenants.limiter.forget([1])
    assert tenants.limiter.counts.keys() == {2}


def test_watch_notifications_are_charged_but_never_rejected() -> None:
    tenants = Tenants()
    for _ in range(201 * NOTIFICATIONS_PER_OPERATION // 3):
        tenants.limiter.told(1, 3)
        tenants.limiter.told(2, 1)
    assert tenants.ask(RELEASE) is None
    denied = tenants.ask(ACQUIRE)
    assert denied is not None
    assert denied.quota == RATE
    assert tenants.ask(ACQUIRE, tenant=2) is None, "67 operations of 200"
    tenants.clock.now += denied.retry_after_s
    assert tenants.ask(ACQUIRE) is None


def test_scanned_rows_are_charged_afterwards_and_overdraw_by_at_most_one_burst() -> None:
    tenants = Tenants()
    for _ in range(2):
        tenants.limiter.charge_rows(1, 10 * ROWS_PER_OPERATION - 1)
    assert tenants.limiter.rate_limit_status(1).remaining == 181
    tenants.limiter.charge_rows(1, 2)
    assert tenants.limiter.rate_limit_status(1).remaining == 180
    tenants.limiter.charge_rows(1, 10_000 * ROWS_PER_OPERATION)
    denied = tenants.ask(ACQUIRE)
    assert denied is not None
    assert denied.retry_after_s == pytest.approx(201 / 100)
    assert tenants.ask(RELEASE) is None


def test_rate_limit_status_reports_remaining_tokens_and_reset_time() -> None:
    tenants = Tenants(in_flight=1000)
    assert tenants.ask(150 * ACQUIRE) is None
    status = tenants.limiter.rate_limit_status(1)
    assert (status.limit, status.burst, status.remaining) == (100, 200, 50)
    assert status.reset_s == pytest.approx(1.5)
    tenants.clock.now += 1
    assert tenants.limiter.rate_limit_status(1).remaining == 150


class Slow:
    """A fake shared limiter whose decisions are delivered by the test."""

    def __init__(self) -> None:
        self.waiting: list[DecisionCallback] = []

    def ask(self, tenant: int, given: Quotas, operations: int) -> Later:
        return LATER

    def wait(self, tenant: int, operations: int, decided: DecisionCallback) -> None:
        self.waiting.append(decided)

    def status(self) -> dict[str, object]:
        return {}


def test_batches_that_wait_for_redis_count_as_in_flight() -> None:
    limiter = RateLimiter({1: msgspec.structs.replace(quotas(100, 200), in_flight=10)}, LocalLimiter(Clock()), Slow())
    assert limiter.ask(1, 10) is LATER
    limiter.wait(1, 10, lambda decision: None)
    assert limiter.ask(1, 1).quota == IN_FLIGHT


@pytest.mark.parametrize("answer_first", [True, False])
async def test_task_cancelled_while_waiting_for_redis_leaves_nothing_in_flight(
    monkeypatch: pytest.MonkeyPatch, answer_first: bool
) -> None:
    tenants = Tenants(in_flight=10)
    slow = Slow()
    monkeypatch.setattr(tenants.limiter, "_backend", slow)
    monkeypatch.setattr(tenants.limiter, "_redis_limiter", slow)
    task = asyncio.create_task(tenants.limiter.admit(1, 1))
    while not slow.waiting:
        await asyncio.sleep(0)
    steps: list[Callable[[], object]] = [lambda: slow.waiting[0](None), task.cancel]
    for step in steps if answer_first else reversed(steps):
        step()
    if not answer_first:
        await asyncio.wait([task])
    with pytest.raises(asyncio.CancelledError):
        await task
    assert tenants.limiter.status()["under_way"] == 0


async def test_admit_and_ask_methods_make_the_same_decisions() -> None:
    tenants = Tenants(in_flight=1)
    assert await tenants.limiter.admit(1, 1) is None
    denied = await tenants.limiter.admit(1, 1)
    assert denied is not None
    assert denied.error().quota == IN_FLIGHT


def test_deleted_tenant_is_counted_only_in_the_totals() -> None:
    tenants = Tenants()
    assert tenants.ask(ACQUIRE) is None
    assert tenants.ask(ACQUIRE, tenant=2) is None
    before = tenants.limiter.status()
    tenants.limiter.forget([1, 7])
    assert set(tenants.limiter.counts) == {2}
    assert tenants.limiter.status() == before


def test_operations_in_flight_to_one_group_do_not_count_in_another() -> None:
    limiter = Tenants(in_flight=30).limiter
    assert limiter.ask(1, 30, 1) is None
    denied = limiter.ask(1, 1, 1)
    assert isinstance(denied, Denied)
    assert denied.quota == IN_FLIGHT
    assert limiter.ask(1, 30, 2) is None


@pytest.mark.parametrize("acquires", [0, 1])
def test_burst_of_renewals_leaves_room_in_flight_and_is_still_limited(acquires: int) -> None:
    limiter = Tenants(in_flight=30).limiter
    for _ in range(2):
        assert limiter.ask(1, 150 + acquires, 1, priority=not acquires, renewals=150) is None
    assert isinstance(limiter.ask(1, 1, 1), Denied)
    limiter.ended(1, in_flight_weight(150 + acquires, 150), 0.01, 1)
    assert limiter.ask(1, 1, 1) is None
    limiter.ended(1, in_flight_weight(151 + acquires, 150), 0.01, 1)
    assert limiter.status()["under_way"] == 0


def test_unpaid_operations_are_limited_in_flight_and_cost_nothing_until_charged() -> None:
    limiter = Tenants(in_flight=30, held=40, waiters=5, sessions=5).limiter
    assert limiter.admit_uncharged(1, 30, 1, priority=False)
    assert not limiter.admit_uncharged(1, 1, 1, priority=False)
    assert limiter.admit_uncharged(1, 19, 1, priority=True)
    assert limiter.admit_uncharged(1, 1, 1, priority=True)
    assert not limiter.admit_uncharged(1, 1, 1, priority=True)
    assert limiter.rate_limit_status(1).remaining == 200
    limiter.charge_afterwards(1, 50)
    assert limiter.rate_limit_status(1).remaining == 150
