"""Tests that the resend budget is a fixed minimum plus a fraction of the recently sent batches."""

from __future__ import annotations

from holdfast_router.dispatch.group import RESEND_DECAY_S, RESEND_RATIO, RESENDS_MIN, ResendBudget


def taken(budget: ResendBudget, now: float) -> int:
    count = 0
    while budget.take(now):
        count += 1
    return count


def test_budget_stays_at_its_minimum_without_traffic() -> None:
    budget = ResendBudget()
    assert taken(budget, 0.0) == RESENDS_MIN


def test_budget_grows_by_tenth_of_sent_batches() -> None:
    budget = ResendBudget()
    budget.count_sent(100_000, 0.0)
    assert taken(budget, 0.0) == RESENDS_MIN + RESEND_RATIO * 100_000


def test_budget_decays_instead_of_accumulating() -> None:
    budget = ResendBudget()
    budget.count_sent(100_000, 0.0)
    assert taken(budget, 20 * RESEND_DECAY_S) == RESENDS_MIN
    assert not budget.take(20 * RESEND_DECAY_S)
    assert 0.6 * RESENDS_MIN < taken(budget, 21 * RESEND_DECAY_S) < 0.7 * RESENDS_MIN
