"""Tests the budget for priority operations, using a fake clock."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, cast

import pytest

from holdfast_common.protocol.errors import Overloaded
from holdfast_common.protocol.tenants import PLANS
from holdfast_router.admission import priority
from holdfast_router.admission.priority import ENDED, FAILED, NO_LEASE, PriorityBudgets, PriorityRequest

FREE = PLANS["free"].quotas
STEP_S = 0.01
BURST, RATE = 2048 + FREE.burst, 5 * FREE.rate


class Router:
    def __init__(self) -> None:
        self.now = 100.0
        self._timers: list[Callable[[], None]] = []
        later = cast(Any, lambda _, callback: self._timers.append(callback))
        self.budgets = PriorityBudgets(dict.fromkeys(range(1, 30), FREE), lambda: 1, lambda: self.now, later)

    def run(self, seconds: float, *senders: Sender) -> None:
        for _ in range(round(seconds / STEP_S)):
            for sender in senders:
                sender.step()
            self.now += STEP_S
            timers, self._timers = self._timers, []
            for callback in timers:
                callback()

    def describe(self, sender: object, leases: Sequence[int], tenant: int = 1, size: int = 1) -> PriorityRequest:
        self.budgets.admit_unseen(tenant, 10_000)
        return PriorityRequest(tenant, sender, leases, size, self.now + 4.5, lambda _: None)

    def empty(self, sender: object, tenant: int = 1) -> None:
        """Exhaust the bucket and the sender's overdraft."""
        request = self.describe(sender, [NO_LEASE] * BURST, tenant)
        assert not self.budgets.admit(request)
        self.budgets.on_response(request, [FAILED] * BURST)


class Sender:
    """A client that repeats one request every ``every_s`` seconds, but never before the previous one has completed."""

    def __init__(self, router: Router, leases: Sequence[int], result: int, every_s: float = 0, name: str = "") -> None:
        self.router, self.leases, self.result, self.every_s, self.name = router, leases, result, every_s, name or self
        self.applied = self.refused = 0
        self.longest_wait_s = self.sent_at = 0.0
        self._request: PriorityRequest | None = None

    def step(self) -> None:
        router = self.router
        if self._request is not None or router.now < self.sent_at + self.every_s:
            return
        self.sent_at = router.now
        if router.budgets.admit_unseen(1, len(self.leases)):
            self.applied += len(self.leases)
            return
        request = self._request = PriorityRequest(1, self.name, self.leases, 1, router.now + 4.5, self._decided)
        if router.budgets.admit(request):
            router.budgets.wait(request)
        else:
            self._decided(None)

    def _decided(self, error: Overloaded | None) -> None:
        request, self._request = self._request, None
        assert request is not None
        self.longest_wait_s = max(self.longest_wait_s, self.router.now - self.sent_at)
        if error is None:
            self.applied += len(self.leases)
            self.router.budgets.on_response(request, [self.result] * len(self.leases))
        else:
            self.refused += 1


@pytest.fixture
def router() -> Router:
    return Router()


FLOODS = {
    "releases of what is not held": lambda router: Sender(router, [NO_LEASE] * 2000, FAILED),
    "small releases": lambda router: Sender(router, [NO_LEASE] * 50, FAILED),
    "renewals that are not due": lambda router: Sender(router, range(5000, 5300), 600_000),
    "renewals of what is not held": lambda router: Sender(router, range(5000, 5100), FAILED),
    "one lease many times in a batch": lambda router: Sender(router, [5000] * 500, 100),
}


@pytest.mark.parametrize("flood", FLOODS)
def test_flood_is_slowed_to_budget_rate_without_delaying_holder(router: Router, flood: str) -> None:
    flooder = FLOODS[flood](router)
    router.run(2, flooder)
    # The holder is new to this router, as it would be after switching routers.
    holder = Sender(router, range(1, 701), 300, every_s=0.1)
    releaser = Sender(router, [NO_LEASE], ENDED, every_s=1 / FREE.rate)
    router.run(8, flooder, holder, releaser)
    assert (holder.longest_wait_s, releaser.longest_wait_s) == (0, 0)
    assert holder.applied > 50_000
    assert 10 * RATE / 2 < flooder.applied < BURST + FREE.held + 10 * RATE + 1000
    assert not flooder.refused


def test_keepalives_of_all_locks_in_one_tick_are_neither_refused_nor_delayed(router: Router) -> None:
    holders = [Sender(router, range(first, first + 10), 10_000, every_s=3.3) for first in range(1, FREE.held, 10)]
    router.run(14, *holders)
    assert {(holder.applied, holder.refused, holder.longest_wait_s) for holder in holders} == {(50, 0, 0)}


def test_refunds_for_successful_operations_are_capped_by_the_quotas_of_the_tenant(router: Router) -> None:
    flooder = Sender(router, [NO_LEASE] * 500, ENDED)
    router.run(10, flooder)
    assert flooder.applied < 16_000


def test_new_senders_share_one_reserve_of_priority_operations(router: Router) -> None:
    senders = [Sender(router, [NO_LEASE] * 1000, FAILED, every_s=100) for _ in range(50)]
    router.run(1, *senders)
    assert 10_000 < sum(sender.applied for sender in senders) < 16_000


@pytest.mark.long
def test_renewals_of_flooding_sender_are_not_delayed(router: Router) -> None:
    flooders = [Sender(router, [NO_LEASE] * 20, FAILED, name="agent") for _ in range(20)]
    router.run(2, *flooders)
    holder = Sender(router, range(1, 501), 600, every_s=0.2, name="agent")
    router.run(3, *flooders, holder)
    assert (holder.longest_wait_s, holder.applied > 6000) == (0, True)


def test_early_renewal_waits_only_until_its_lease_is_due(router: Router) -> None:
    flooder = Sender(router, range(1, 1001), 400)
    router.run(5, flooder)
    assert 0 < flooder.longest_wait_s < 0.12


def test_renewal_is_still_not_charged_after_an_outage(router: Router) -> None:
    holder = Sender(router, range(1, 2001), 30_000, every_s=10)
    router.run(9, holder)
    for _ in range(10):
        request = router.describe(holder, holder.leases)
        assert (router.budgets.admit(request), request.cost) == (0, 0)
        router.run(priority.OUTAGE_S + STEP_S)
        router.budgets.on_no_response(request, was_sent=True)


def test_sender_that_abandons_requests_is_charged(router: Router) -> None:
    for admitted in range(100):
        request = router.describe("impatient", range(1, 1001))
        if router.budgets.admit(request):
            break
        router.budgets.on_no_response(request, was_sent=True)
        assert admitted < 4


def test_waiting_request_is_refused_at_its_deadline(router: Router) -> None:
    router.empty("flooder")
    large = Sender(router, [NO_LEASE] * 2000, FAILED, every_s=100, name="flooder")
    router.run(5, Sender(router, [NO_LEASE] * 10, FAILED, name="flooder"), large)
    assert (large.applied, large.refused) == (0, 1)


def test_full_queue_refuses_the_request_that_would_wait_longest(router: Router) -> None:
    router.empty("flooder")
    senders = [Sender(router, [NO_LEASE] * 100, FAILED, name="flooder") for _ in range(priority.WAITING_MAX)]
    for sender in senders:
        sender.step()
    assert not any(sender.refused for sender in senders)
    small = Sender(router, [NO_LEASE], FAILED, name="flooder")
    small.step()
    assert (small.refused, sum(sender.refused for sender in senders)) == (0, 1)


def test_queued_bytes_are_limited_per_tenant_and_in_total(router: Router) -> None:
    refused: list[int] = []
    tenants = priority.ALL_WAITING_BYTES_MAX // priority.WAITING_BYTES_MAX

    def queue(tenant: int, size: int) -> None:
        request = router.describe("flooder", [NO_LEASE] * 100, tenant, size)
        request.on_decision = lambda _: refused.append(tenant)
        assert router.budgets.admit(request)
        router.budgets.wait(request)

    for tenant in range(1, tenants + 2):
        router.empty("flooder", tenant)
    queue(2, priority.WAITING_BYTES_MAX)
    queue(2, 1)
    assert refused == [2]
    for tenant in (1, *range(3, tenants + 1)):
        queue(tenant, priority.WAITING_BYTES_MAX)
    assert refused == [2]
    queue(tenants + 1, 1)
    assert len(refused) == 2
    assert tenants + 1 not in refused
