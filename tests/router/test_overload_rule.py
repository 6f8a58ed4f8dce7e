"""The rule by which a router tells an overload from a burst, chooses whom to reject, and sets the retry delay."""

from __future__ import annotations

import heapq
from collections import Counter, deque
from math import inf
from statistics import mean

import pytest

from holdfast_router.overload import RETRY_S_MAX, WAIT_S_MAX, Overload, fair_share

CAPACITY = 1000
"""The requests that the modelled router serves in a second."""
REJECTION_COST = 0.1
QUIET = 0


class Model:
    """A router with one queue for all tenants, which is the worst case for a quiet one."""

    def __init__(self):
        self.now = 0.0
        self.arrivals, self.queue = [], deque()
        self.overload = Overload("this router", lambda: len(self.queue))
        self.served, self.rejected = [], []
        """The time, the tenant and the wait or the retry delay of each request."""

    def offer(self, rate, start, end, tenants=range(1, 21)):
        for index in range(int(rate * (end - start))):
            heapq.heappush(self.arrivals, (start + index / rate, tenants[index % len(tenants)]))

    def run(self, until=inf, *, repeats=False):
        """With ``repeats``, each caller sends its next request after the response and any retry delay."""
        while (self.arrivals or self.queue) and self.now < until:
            if not self.queue:
                self.now = max(self.now, self.arrivals[0][0])
            while self.arrivals and self.arrivals[0][0] <= self.now:
                self.queue.append(heapq.heappop(self.arrivals))
            arrived, tenant = self.queue.popleft()
            error = self.overload.admit(tenant, 1, self.now - arrived, self.now)
            delay_s = error.retry_after_ms / 1000 if error else 0
            (self.rejected if error else self.served).append((self.now, tenant, delay_s or self.now - arrived))
            self.now += (REJECTION_COST if error else 1) / CAPACITY
            if repeats:
                heapq.heappush(self.arrivals, (self.now + delay_s, tenant))
        return self


def between(start, end, requests):
    return [value for at, _, value in requests if start <= at < end]


@pytest.mark.parametrize("requests", [4000, 10_000])
def test_burst_is_served_in_full_beside_other_work(requests):
    model = Model()
    model.offer(10 * requests, 0, 0.1, tenants=[1])
    model.offer(0.1 * CAPACITY, 0, 20)
    assert model.run().rejected == []
    assert max(between(0, inf, model.served)) > 3


def test_burst_of_the_default_plan_is_served_even_if_it_arrives_slowly():
    model = Model()
    model.offer(1.5 * CAPACITY, 0, 4000 / (1.5 * CAPACITY), tenants=[1])
    assert model.run().rejected == []


@pytest.mark.parametrize("load", [0.3, 0.6, 0.85])
def test_pause_of_two_seconds_causes_no_rejection(load):
    model = Model()
    model.offer(load * CAPACITY, 0, 30)
    model.run(until=5).now += 2
    assert model.run().rejected == []


def test_saturated_router_rejects_nothing_while_waits_are_short():
    model = Model()
    model.offer(8000, 0, 0.1)
    assert model.run(until=20, repeats=True).rejected == []


@pytest.mark.parametrize("times", [2, 3, 5])
def test_overload_bounds_the_wait_spares_a_quiet_tenant_and_ends(times):
    model = Model()
    model.offer(times * CAPACITY, 0, 30)
    model.offer(10, 0, 30, tenants=[QUIET])
    model.offer(100_000, 45, 45.03)
    model.run()
    assert max(between(8, 30, model.served)) < WAIT_S_MAX + 0.01
    assert len(between(10, 30, model.served)) > 20 * CAPACITY * (1 - times * REJECTION_COST)
    assert QUIET not in {tenant for at, tenant, _ in model.rejected if at > 10}
    assert between(31, inf, model.rejected) == []
    assert model.overload.rejected == len(model.rejected)
    assert model.overload.is_recent(60)
    assert not model.overload.is_recent(100)


def test_occasional_bursts_do_not_prolong_an_overload():
    model = Model()
    model.offer(3 * CAPACITY, 0, 10)
    for second in range(10, 60):
        model.offer(35_000, second, second + 0.01)
    assert between(40, inf, model.run().rejected) == []


def test_first_request_is_within_the_fair_share_although_logins_took_all_the_time():
    overload = Overload("this router", lambda: 6000)
    for step in range(30):
        overload.observe(2.0, step / 10)
        overload.admit(1, 1, 2.0, step / 10)
    assert overload.is_active(3.0)
    assert overload.admit(2, 1, 2.0, 3.0) is None


def test_retry_delay_grows_with_the_callers_and_they_do_not_return_in_waves():
    delays_s = []
    for callers in (2000, 6000, 20_000):
        model = Model()
        model.offer(callers, 0, 1)
        model.run(until=40, repeats=True)
        served = Counter(int(at) for at, _, _ in model.served)
        assert min(served[second] for second in range(15, 40)) > 0.6 * CAPACITY
        assert max(between(15, 40, model.served)) < 2 * WAIT_S_MAX
        delays_s.append(mean(between(15, 40, model.rejected)))
    assert 1.3 * delays_s[0] < delays_s[1] < delays_s[2] / 1.3 < RETRY_S_MAX


@pytest.mark.parametrize(
    ("demands", "total", "share"), [([1, 2, 100, 100], 23, 10), ([10, 10], 10, 5), ([1, 2], 3, inf), ([], 0, inf)]
)
def test_fair_share_divides_what_small_demands_leave(demands, total, share):
    assert fair_share(demands, total) == share
