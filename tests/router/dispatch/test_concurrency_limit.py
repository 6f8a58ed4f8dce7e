"""Tests that the concurrency limit adapts to the latency of group requests, using a simulated clock."""

from __future__ import annotations

import pytest

from holdfast_router.dispatch.queues import (
    BASE_WINDOW_S,
    LIMIT_MAX,
    LIMIT_MIN,
    LIMIT_START,
    TARGET_FACTOR,
    TARGET_S_MIN,
    ConcurrencyLimit,
)
from holdfast_router.dispatch.records import Sample


class Group:
    """A simulated group with a base latency of ``base_s`` that processes ``rate`` operations per second in order."""

    def __init__(self, rate: float, base_s: float = 0.001) -> None:
        self.rate = rate
        self.base_s = base_s
        self.limit = ConcurrencyLimit()
        self.now = 0.0
        self.done = 0
        self._free_at = 0.0
        self._in_flight: list[tuple[float, Sample]] = []

    def run(self, seconds: float) -> float:
        """Run with a constant backlog, and return the operations completed per second."""
        in_flight = self._in_flight
        ends, done = self.now + seconds, self.done
        while self.now < ends:
            while len(in_flight) < 4 and (room := self.limit.room(1_000_000)):
                self._free_at = max(self._free_at, self.now) + room / self.rate
                in_flight.append((self._free_at + self.base_s, self.limit.on_sent(room, self.now)))
            self.now, sample = in_flight.pop(0)
            self.limit.on_response(sample, self.now, backlog=True)
            self.done += sample.operations
        return (self.done - done) / seconds


@pytest.mark.parametrize("rate", [50_000, 500_000])
def test_saturated_group_keeps_full_throughput_with_latency_near_target(rate: int) -> None:
    group = Group(rate)
    group.run(10)
    assert group.run(10) > 0.95 * rate
    assert 0.5 * TARGET_S_MIN < group.limit.round_trip_s < 1.5 * TARGET_S_MIN
    assert group.limit.rate == pytest.approx(rate, rel=0.2)


def test_limit_drops_when_group_slows_and_rises_when_it_recovers() -> None:
    group = Group(200_000)
    group.run(10)
    fast = group.limit.limit
    group.rate = 50_000
    group.run(1)
    assert group.limit.limit < fast / 2
    group.rate = 200_000
    group.run(10)
    assert group.limit.limit > 0.8 * fast


def test_limit_stays_within_bounds() -> None:
    group = Group(1_000)
    group.run(60)
    assert group.limit.limit == LIMIT_MIN
    group = Group(1e9)
    group.run(60)
    assert group.limit.limit == LIMIT_MAX


def test_target_latency_scales_with_distance_to_group() -> None:
    group = Group(100_000, base_s=0.08)
    group.run(30)
    assert group.run(10) > 0.9 * group.rate
    assert group.limit.target_s == pytest.approx(TARGET_FACTOR * group.base_s, rel=0.3)


def test_latency_does_not_drift_up_under_sustained_load() -> None:
    """Even after minutes of saturation, the latency under load is never mistaken for the unloaded latency."""
    group = Group(50_000)
    for _ in range(30):
        group.run(BASE_WINDOW_S)
        assert group.limit.round_trip_s < 2 * TARGET_S_MIN


def test_stall_lowers_limit_once_for_all_affected_requests() -> None:
    limit = ConcurrencyLimit()
    samples = [limit.on_sent(500, 0.0) for _ in range(4)]
    for sample in samples:
        limit.on_response(sample, 1.0, backlog=True)
    assert limit.limit >= LIMIT_START / 2


def test_light_load_changes_neither_limit_nor_throughput_estimate() -> None:
    """A light load does not show how many operations the group could handle."""
    limit = ConcurrencyLimit()
    for at in range(1000):
        limit.on_response(limit.on_sent(1, at), at + 0.001, backlog=False)
    assert limit.limit == LIMIT_START
    assert limit.rate == float("inf")


def test_nearly_full_window_is_not_topped_up_with_a_tiny_part_of_the_backlog() -> None:
    limit = ConcurrencyLimit()
    sample = limit.on_sent(LIMIT_START - 10, 0.0)
    assert limit.room(1000) == 0
    assert limit.room(10) == 10
    limit.on_failure(sample)
    assert limit.room(LIMIT_START) == LIMIT_START // 2


def test_batch_larger_than_limit_is_sent_when_nothing_else_is_in_flight() -> None:
    limit = ConcurrencyLimit()
    limit.limit = LIMIT_MIN
    assert limit.room(2048) > 0
    limit.on_sent(2048, 0.0)
    assert limit.room(2048) == 0


def test_overload_response_halves_limit() -> None:
    limit = ConcurrencyLimit()
    limit.on_overload(0.0)
    assert limit.limit == LIMIT_START / 2
