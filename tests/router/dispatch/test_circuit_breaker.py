"""Tests a group's circuit breaker, using explicit times instead of a clock."""

from __future__ import annotations

from holdfast_router.dispatch.group import PROBE_S_MAX, PROBE_S_MIN, SILENT_S, Breaker


def opened() -> Breaker:
    breaker = Breaker()
    breaker.start_waiting(0.0)
    breaker.update(SILENT_S)
    assert breaker.open
    return breaker


def test_breaker_stays_closed_while_slow_responses_arrive() -> None:
    breaker = Breaker()
    breaker.start_waiting(0.0)
    for turn in range(1, 100):
        breaker.update(turn * SILENT_S * 0.9)
        breaker.on_response(turn * SILENT_S * 0.9)
    assert breaker.admits_in_s(1000.0) == 0


def test_silence_counts_only_while_response_is_outstanding() -> None:
    breaker = Breaker()
    for hour in range(100):
        breaker.start_waiting(3600.0 * hour)
        breaker.update(3600.0 * hour + 0.01)
    assert not breaker.open


def test_short_silences_add_up_and_open_the_breaker_if_no_response_comes_between_them() -> None:
    breaker = Breaker()
    for second in range(4):
        breaker.start_waiting(2.0 * second)
        breaker.update(2.0 * second + SILENT_S / 3)
    assert breaker.open


def test_open_breaker_lets_one_probe_through_at_a_time_with_backoff() -> None:
    breaker = opened()
    now = SILENT_S
    assert breaker.admits_in_s(now) == PROBE_S_MIN
    pauses = []
    for _ in range(5):
        now += breaker.admits_in_s(now)
        assert breaker.admits_in_s(now) == 0
        pauses.append(breaker.admits_in_s(now))
    assert pauses == [PROBE_S_MIN, PROBE_S_MIN * 2, PROBE_S_MAX, PROBE_S_MAX, PROBE_S_MAX]


def test_response_closes_breaker_and_resets_silence() -> None:
    breaker = opened()
    breaker.on_response(SILENT_S + 1)
    assert breaker.admits_in_s(SILENT_S + 1) == 0
    breaker.update(2 * SILENT_S)
    assert not breaker.open
    breaker.update(2 * SILENT_S + 1)
    assert breaker.open


def test_new_leader_is_probed_immediately() -> None:
    breaker = opened()
    breaker.leader_found()
    assert breaker.admits_in_s(SILENT_S) == 0
    assert breaker.admits_in_s(SILENT_S) > 0
