"""A short chaos run with sixteen faults. ``make chaos`` runs for longer and uses a new seed each time."""

from __future__ import annotations

from pathlib import Path

import pytest

from .events import LENT, LONG
from .faults import CHANGES, CHILDREN, FAILURES, Fault, Lane, Need
from .keep import keep
from .machine import needs
from .nemesis import Nemesis
from .run import InPool, Plan, make
from .sets import Set

FAULTS = 16
SECONDS_MAX = 120.0
SEED = "slice"


def _silent(nemesis: Nemesis) -> None:
    pass


@pytest.mark.long
@pytest.mark.timeout(300)
def test_run_with_sixteen_faults_violates_no_guarantee(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    plan = Plan(
        SECONDS_MAX, SEED, tmp_path / "chaos", workers=3, callers=6, enough=FAULTS, agents=1, faults=FAILURES, spaced=1,
        in_pool=InPool.WORKERS,
    )  # fmt: skip
    report = make(plan, _silent)
    if report.violations:
        keep(plan, report)
    assert report.violations == []
    if request.config.getoption("--no-skips"):
        assert report.missing == {}, "CI has all that every fault needs"
    assert len(report.spans) >= FAULTS
    assert report.history.grants() > 500
    assert len({span.fault for span in report.spans}) >= 5
    assert report.added[Set.GUARDED] > 0
    ways = {f"{way}{through}" for way in ("listening", "claim", "once") for through in ("", " through an agent")}
    assert set(report.history.ways()) == {"hold", "resumable hold", "attach", "redis-py", LONG, LENT, *ways}
    assert report.by_agents > report.local > 0
    assert all(report.coverage.grants.values()), report.coverage
    assert report.keeping.kept or report.keeping.starved, report.keeping


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.timeout(300)
def test_restarts_of_an_agent_leave_no_lock_behind(tmp_path: Path) -> None:
    """No fault of the service excuses anything in this run."""
    faults = tuple(fault for fault in FAILURES if fault.name == "term_agent")
    report = make(Plan(40, SEED, tmp_path / "chaos", workers=1, agents=1, faults=faults), _silent)
    assert report.violations == []


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.timeout(900)
def test_run_on_distant_and_narrow_links_violates_no_guarantee(tmp_path: Path) -> None:
    plan = Plan(
        180, SEED, tmp_path / "chaos", faults=FAILURES, spaced=5, round_trip_ms=200, megabits=20, in_pool=InPool.STEADY
    )
    report = make(plan, _silent)
    assert report.violations == []
    assert report.keeping.kept > 0


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.timeout(900)
@needs(Need.NETWORK)
def test_faults_of_machines_and_of_their_single_processes_violate_no_guarantee(tmp_path: Path) -> None:
    faults = (*(fault for fault in FAILURES if fault.name in ("kill_node", "stop_node", "cut_node")), *CHILDREN)
    plan = Plan(0, SEED, tmp_path / "chaos", workers=2, agents=1, faults=faults, spaced=len(faults), processes=2)
    report = make(plan, _silent)
    if report.violations:
        keep(plan, report)
    assert report.violations == []
    assert report.keeping.covered.keys() == {fault.name for fault in faults}
    assert report.keeping.kept > 0


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("change", CHANGES, ids=lambda change: change.name)
def test_run_with_a_change_of_the_cluster_violates_no_guarantee(tmp_path: Path, change: Fault) -> None:
    plan = Plan(SECONDS_MAX, SEED, tmp_path / "chaos", workers=2, enough=1, agents=1, faults=(change,))
    report = make(plan, _silent)
    assert report.violations == []
    assert report.coverage.changes["moves of slots" if change.lane == Lane.SLOTS else "changes of voters"] > 0
