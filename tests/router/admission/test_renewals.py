"""Tests the price of renewals on a simulated clock, with the real rate limiter."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any
from unittest.mock import Mock

import pytest

from holdfast.core.lease import RENEWALS_PER_TTL, SESSION_RENEWAL_MS_MAX
from holdfast_common.protocol.tenants import PLANS
from holdfast_router.admission.decision import LATER, RATE, Denied
from holdfast_router.admission.limiter import LocalLimiter, RateLimiter
from holdfast_router.admission.priority import FAILED
from holdfast_router.admission.renewals import Renewals

from .test_rate_limiter import Slow

TENANT, TTL_MS = 1, 30_000
INTERVAL_S = TTL_MS / 1000 / RENEWALS_PER_TTL


class Router:
    def __init__(self, plan: str = "free", shared: Any = None) -> None:
        self.now, self.quotas, self.peers = 100.0, PLANS[plan].quotas, Mock()
        self.timers: list[tuple[float, Callable[[], None]]] = []
        quotas, local = {TENANT: self.quotas}, LocalLimiter(lambda: self.now)
        self.limiter = RateLimiter(quotas, local, shared)
        self.renewals = Renewals(quotas, self.limiter, local, self.peers, lambda: self.now, self._call_later)

    def _call_later(self, delay_s: float, callback: Callable[[], None]) -> Any:
        self.timers.append((self.now + delay_s, callback))
        return Mock()

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self.timers and self.timers[0][0] <= end:
            self.now, callback = self.timers.pop(0)
            callback()
        self.now = end

    def renew(self, leases: Iterable[int], result: int = TTL_MS, *, others: int = 0) -> bool:
        """Send a batch of renewals and ``others`` new operations, and return whether it was admitted."""
        results = [(lease, result) for lease in leases]
        if self.limiter.ask(TENANT, len(results) + others, priority=not others, renewals=len(results)) is not None:
            return False
        self.limiter.ended(TENANT, len(results) + others, 0.0)
        self.renewals.charge(TENANT, len(results), results, self.now, priority=not others)
        return True

    def call(self) -> Any:
        decision = self.limiter.ask(TENANT, 1)
        if decision is None:
            self.limiter.ended(TENANT, 1, 0.0)
        return decision

    def total(self) -> int:
        self.run(60)
        assert not self.timers, "an idle router does not wake up"
        return self.limiter.charged(TENANT)


@pytest.mark.parametrize("others", [0, 1])
def test_due_renewals_cost_a_tenth_with_or_without_new_work(others: int) -> None:
    router = Router()
    for _ in range(3):
        assert router.renew(range(1000), others=others)
        router.run(INTERVAL_S)
    assert router.total() == 300 + 3 * others


def test_early_repeated_and_failed_renewals_cost_a_whole_operation() -> None:
    router = Router()
    router.renew([*range(10), 0])
    router.run(1)
    router.renew(range(10))
    router.renew(range(10, 30), FAILED)
    router.renewals.charge(TENANT, 5, [], router.now)
    assert router.total() == 1 + 1 + 10 + 20 + 5


def test_lease_that_is_renewed_in_a_loop_is_due_four_times_in_each_ttl() -> None:
    router = Router()
    for _ in range(5 * 60):
        router.renew([1])
        router.run(0.5)
    assert router.total() == 300 - 20 + 2


def test_keepalives_of_sessions_with_long_ttls_are_due() -> None:
    router = Router()
    for _ in range(3):
        router.renew(range(100), 3_600_000)
        router.run(SESSION_RENEWAL_MS_MAX / 1000)
    assert router.total() == 30


@pytest.mark.parametrize("plan", ["free", pytest.param("standard", marks=pytest.mark.suite("test-integration"))])
def test_tenant_whose_whole_held_renews_at_once_is_never_throttled_at_a_third_of_its_rate(plan: str) -> None:
    router = Router(plan)
    calls = round(router.quotas.rate / 3 * INTERVAL_S)
    for _ in range(3):
        router.renew(range(router.quotas.held))
        for _ in range(calls):
            assert router.call() is None
            router.run(INTERVAL_S / calls)


def test_failing_renewals_beside_new_work_do_not_exceed_the_rate() -> None:
    router, sent = Router(), 0
    for _ in range(1000):
        sent += 2000 * router.renew(range(1999), FAILED, others=1)
        router.run(0.1)
    assert sent <= 100 * router.quotas.rate + router.quotas.burst + 2000


def test_debt_that_found_the_bucket_empty_precedes_the_next_batch() -> None:
    router = Router()
    router.limiter.charge(TENANT, router.quotas.burst)
    router.renewals.charge(TENANT, 1000, [], router.now, priority=False)
    router.run(5)
    assert router.call().quota == RATE
    router.run(10)
    assert router.call() is None


def test_debt_that_redis_refuses_is_requested_again() -> None:
    router = Router(shared=(redis := Slow()))
    router.renewals.charge(TENANT, 1000, [], router.now, priority=False)
    redis.waiting.pop()(Denied(RATE, 100, 1.0))
    assert router.call() is LATER
    redis.waiting.pop()(None)
    assert (router.call(), redis.waiting) == (LATER, [])


@pytest.mark.parametrize(("leases", "is_named"), [(4500, False), (5500, True)])
def test_rejection_names_renewals_above_half_of_the_rate_also_at_another_router(leases: int, *, is_named: bool) -> None:
    renewing, other = Router(), Router()
    renewing.peers.publish = lambda _, rates: other.peers.listen.call_args.args[1]("renewing", rates)
    renewing.renew(range(leases))
    renewing.run(INTERVAL_S - 1)
    for router in (renewing, other):
        router.limiter.charge(TENANT, 1000)
        assert ("in sessions or use a longer TTL" in str(router.call().error())) == is_named
    other.run(5)
    assert other.renewals.rate(TENANT) == 0
