"""The times of automatic renewals."""

from collections.abc import Callable

import pytest

from holdfast.core.lease import RENEWALS_PER_TTL, valid_until
from holdfast.core.ticks import TICK_MS, keepalive_ms, last_tick_ms

OFFSET_MS = 1_800_000_000_043
TTLS_MS = [*range(100, 40_000, 100), 60_000, 96_000, 120_000, 300_000, 86_400_000]
Schedule = Callable[[float, float], float]


def of_client(renewed_ms: float, interval_ms: float) -> float:
    return keepalive_ms(renewed_ms, interval_ms, 7, OFFSET_MS)


def of_router(renewed_ms: float, interval_ms: float) -> float:
    return last_tick_ms(renewed_ms, interval_ms, OFFSET_MS)


def interval_of(ttl_ms: int) -> float:
    return valid_until(0, ttl_ms) / RENEWALS_PER_TTL


@pytest.mark.parametrize("schedule", [of_client, of_router])
def test_renewal_is_on_time_and_due_whenever_the_last_one_was_sent(schedule: Schedule) -> None:
    for ttl_ms in TTLS_MS:
        interval_ms = interval_of(ttl_ms)
        latest_ms = interval_ms + (max(interval_ms / 32, 16) if schedule is of_client else 1e-6)
        for sent_ms in range(0, 320, 23):
            assert 1.15 * ttl_ms / 4 < schedule(sent_ms, interval_ms) - sent_ms <= latest_ms, ttl_ms


@pytest.mark.parametrize(("schedule", "timer_error_ms"), [(of_client, 0), (of_router, -0.9), (of_router, 5)])
def test_ticks_add_at_most_three_percent_of_renewals(schedule: Schedule, timer_error_ms: float) -> None:
    for ttl_ms in TTLS_MS:
        for interval_ms in (interval_of(ttl_ms), ttl_ms / RENEWALS_PER_TTL):
            first_ms = schedule(0, interval_ms)
            assert 1.03 * (schedule(first_ms + timer_error_ms, interval_ms) - first_ms) >= interval_ms - 1, ttl_ms


@pytest.mark.parametrize("ttl_s", [10, 15, 20, 30, 60, 120, 300])
def test_common_ttls_of_all_clients_share_the_tick(ttl_s: int) -> None:
    for client in range(1, 9):
        assert (keepalive_ms(37 * client, interval_of(1000 * ttl_s), client, OFFSET_MS) + OFFSET_MS) % TICK_MS == 0


def test_renewal_times_of_long_leases_differ_even_between_clients_with_large_ids() -> None:
    """Groups derive the first client number from a shifted timestamp, so real numbers are large."""
    first = 219_715_200 << 14
    assert len({keepalive_ms(0, 28_800_000, first + client, 0) for client in range(500)}) == 500
