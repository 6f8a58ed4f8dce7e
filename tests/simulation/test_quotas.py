"""Short plans with tight quotas. A run fails unless the totals are kept and the shares come to rest."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from holdfast_shard.machine.meta_state.quota_shares import Report
from holdfast_shard.node.quotas import QuotaBalancer
from tests.simulation.plan import Change, Client, Fault, Occupancy, Plan, Step
from tests.simulation.run import run
from tests.simulation.tables import names_in

_PLAN = Plan(1, groups=2, routers=1, clients=(), faults=(Fault(2.0, "slew"),), nodes=1)


def _check(**shape: Any) -> Counter[str]:
    verdict = run(replace(_PLAN, **shape))
    assert verdict.violation == ""
    return verdict.counts


def _lose_reports(monkeypatch: pytest.MonkeyPatch, is_lost: Callable[[Report], bool]) -> list[Report]:
    """Keep some usage reports from the balancer while their connection stays open, and return a list of them."""
    deliver, lost = QuotaBalancer.report, []

    def report(balancer: QuotaBalancer, report: Report) -> None:
        if is_lost(report) and report not in lost:
            lost.append(report)
        else:
            deliver(balancer, report)

    monkeypatch.setattr(QuotaBalancer, "report", report)
    return lost


def test_new_group_gets_slots_although_its_confirmations_are_lost_once(monkeypatch: pytest.MonkeyPatch) -> None:
    lost = _lose_reports(monkeypatch, lambda report: report.group == 2)
    _check(groups=1, narrow=True, changes=(Change(1.0, "set_groups", 2),))
    assert lost


def test_released_quota_moves_although_the_report_of_the_release_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    held = [0]

    def shows_release(report: Report) -> bool:
        if report.group != 1:
            return False
        held.append(sum(usage.used[0] for usage in report.uses))
        return held[-1] < held[-2]

    lost = _lose_reports(monkeypatch, shows_release)
    first = tuple((Step("hold", name, ttl=10.0, hold=2.0, think=1.0, number=1),) for name in names_in(1))
    second = tuple((Step("hold", name, ttl=10.0, hold=1.0, think=10.0, number=1),) for name in names_in(2))
    counts = _check(total=3, clients=(Client(True, first), Client(True, second)), lasts_s=12.0)
    assert lost
    assert counts["state: granted"] == 6


@pytest.mark.parametrize("use", [0.55, *(pytest.param(use, marks=pytest.mark.long) for use in (0.45, 0.65, 0.9))])
def test_growth_finishes_beside_a_tenant_that_steadily_uses_a_part_of_its_quota(use: float) -> None:
    _check(narrow=True, occupants=(Occupancy(0.5, (40, 10, 10), use),), changes=(Change(2.0, "set_groups", 6),))


def test_tenant_that_wants_more_stays_within_totals_that_fall_and_rise() -> None:
    greedy = Occupancy(0.5, (10, 3, 3), use=1.3, churn=0.2, quota_changes=((1.0, 0.4), (1.5, 1.0)))
    counts = _check(occupants=(greedy,), lasts_s=4.0)
    assert counts["state: total of held reached"]
    assert counts["state: quotas changed"] == 2


def test_waiters_keep_their_places_when_an_outdated_report_lowers_the_share(monkeypatch: pytest.MonkeyPatch) -> None:
    deliver = QuotaBalancer.report

    def report(balancer: QuotaBalancer, report: Report) -> None:
        if report.group != 1 or not any(usage.used[0] for usage in report.uses):
            deliver(balancer, report)

    monkeypatch.setattr(QuotaBalancer, "report", report)
    queue = ((Step("hold", names_in(1)[0], ttl=10.0, hold=1.0, think=1.0, number=1),),) * 4
    rivals = tuple((Step("hold", name, ttl=10.0, hold=1.0, think=1.5, number=1),) for name in names_in(2))
    counts = _check(total=2, clients=(Client(True, queue), Client(True, rivals)), lasts_s=8.0)
    assert counts["state: share moved"]
    assert counts["state: waiter granted"] == 3
    assert not counts["state: ended, refused"]
