"""Tests that usage reports, the history and metrics all show what the rate was charged."""

from __future__ import annotations

import pytest

from holdfast_common.protocol.history import Point, rate_charge
from holdfast_common.protocol.tenants import OPERATOR, KeyRole, Principal
from holdfast_router.admission.large_reads import BYTES_PER_OPERATION, RATE_MIN, LargeReads
from holdfast_router.admission.limiter import NOTIFICATIONS_PER_OPERATION, ROWS_PER_OPERATION, LocalLimiter, RateLimiter
from holdfast_router.history.source import RouterSource
from holdfast_router.meta.directory import Directory
from holdfast_router.metrics import Metrics
from tests.support.tenants import meta_of

from .quotas import quotas
from .test_rate_limiter import Slow

BURST = 200


class Router:
    """The counters of a router whose clock stands still, and whose only API key has nothing left to report."""

    def __init__(self, shared: Slow | None = None) -> None:
        self.directory = Directory(lambda: 0.0)
        self.directory.apply_record(meta_of())
        self.limiter = RateLimiter({1: quotas(100, BURST)}, LocalLimiter(lambda: 0.0), shared)
        self.meters = self.directory.meters
        self.meters.charged = self.limiter.charged
        self.meters.use(Principal(1, "key", KeyRole.READ), "here")
        self.meters.take_unreported(1, 0.0, 1)
        self.source = RouterSource(self.limiter, self.meters, {}, self)
        self.history = Point()

    def add_point(self, tenant: int, point: Point) -> None:
        self.history.add(point)

    def shown(self) -> tuple[float, float]:
        """Return the use of the rate in the next usage report, and in the history."""
        list(self.source.collect())
        is_due = self.meters.tick(bool, [1])
        return self.meters.take_unreported(1, 0.0, 1).rate if is_due else 0, rate_charge(self.history.counts)


CHARGES = {
    "batch": lambda limiter: limiter.ask(1, 7),
    "renewals": lambda limiter: limiter.ask(1, 7, priority=True),
    "list": lambda limiter: limiter.charge_rows(1, 7 * ROWS_PER_OPERATION),
    "notifications": lambda limiter: limiter.told(1, 7 * NOTIFICATIONS_PER_OPERATION),
    "other": lambda limiter: limiter.charge(1, 7),
}


@pytest.mark.parametrize("kind", CHARGES)
def test_use_equals_the_tokens_taken_and_leaves_the_operation_count_alone(kind: str) -> None:
    router = Router()
    CHARGES[kind](router.limiter)
    assert router.limiter.rate_limit_status(1).remaining == BURST - 7
    assert router.shown() == (7, 7)
    assert "admitted" not in router.history.counts
    assert router.meters.tick(bool, [1]) == []


def test_history_loses_no_operations_when_a_key_is_revoked() -> None:
    router = Router()
    for key in ("old", "new"):
        router.meters.use(Principal(1, key, KeyRole.READ), "here").reads += 3
        router.meters.take_unreported(1, 0.0, 1)
        router.meters.tick(lambda _: False, [1])
        router.shown()
    assert router.history.counts["admitted"] == 6


def test_rejected_operations_are_no_use() -> None:
    router = Router()
    router.limiter.ask(1, BURST)
    assert router.limiter.ask(1, 5) is not None
    router.limiter.overloaded(1, 5)
    assert router.shown() == (BURST, BURST)


def test_operations_for_a_stalled_group_count_once_it_responds() -> None:
    router = Router()
    assert router.limiter.admit_uncharged(1, 9, 1, priority=False)
    assert router.shown() == (0, 0)
    router.limiter.charge_afterwards(1, 4)
    assert router.shown() == (4, 4)


def test_batch_that_waits_for_redis_counts_once_it_is_admitted() -> None:
    router = Router(redis := Slow())
    router.limiter.ask(1, 7)
    router.limiter.wait(1, 7, lambda _: None)
    assert router.shown() == (0, 0)
    redis.waiting[0](None)
    assert router.shown() == (7, 7)


@pytest.mark.parametrize(("operations", "reads"), [(5, 100), (100, 100), (100, 5)])
def test_use_is_the_higher_of_the_charges_for_operations_and_for_bytes(operations: int, reads: int) -> None:
    limiter = Router().limiter
    limiter.charge(1, 100_000)
    for _ in range(100):
        limiter.charge(1, operations)
        limiter.count_large_read(1, reads)
    assert 110_000 - BURST <= limiter.charged(1) <= 110_000


def test_a_second_of_the_lowest_read_bandwidth_costs_a_second_of_a_lower_rate() -> None:
    assert LargeReads().charge(1, quotas(10, 20), RATE_MIN * BYTES_PER_OPERATION, 0.0) == 10


def test_last_report_of_a_deleted_tenant_has_no_negative_rate() -> None:
    router = Router()
    router.limiter.charge(1, 7)
    for _ in range(2):
        router.meters.tick(bool)
    router.meters.use(Principal(1, "key", KeyRole.READ), "here")
    router.limiter.forget([1])
    assert (router.meters.take_unreported(1, 0.0, 1).rate, router.limiter.tenants()) == (0, [])


async def test_metrics_show_the_charges_of_a_tenant_without_operations() -> None:
    router = Router()
    router.limiter.charge(1, 7)
    metrics = Metrics(router.limiter, router.directory, list, int, nodes=dict, usage=lambda _: None, certificates=list)
    page = metrics.instruments.exposition()
    metrics.instruments.close()
    assert b'holdfast_admission_charged_total{tenant="tenant1"} 7.0' in page


def test_requests_of_the_operator_do_not_make_it_a_user_of_quotas() -> None:
    limiter = RateLimiter({OPERATOR: quotas(100, BURST)}, LocalLimiter(lambda: 0.0))
    limiter.charge(OPERATOR, 1)
    assert (limiter.charged(OPERATOR), limiter.tenants()) == (0, [])
