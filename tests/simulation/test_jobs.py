"""Short plans in which a limit or an outage hits a job after it has used up its window, or a call is late."""

from __future__ import annotations

from collections import Counter

from tests.simulation.limited_jobs import SHORT_TIMEOUT_S
from tests.simulation.plan import Client, JobCaller, LimitedJob, Plan, Step
from tests.simulation.run import run

START_S = 1.0


def _check(*jobs: LimitedJob, clients: tuple[Client, ...] = (), recipes: tuple[str, ...] = ()) -> Counter[str]:
    verdict = run(Plan(1, 1, 1, clients, (), nodes=1, lasts_s=4.0, limited_jobs=jobs, recipes=recipes))
    assert verdict.violation == ""
    return verdict.counts


def test_job_whose_tenant_reaches_its_rate_at_any_step_loses_no_run() -> None:
    caller = JobCaller(timeout=SHORT_TIMEOUT_S)
    counts = _check(*(LimitedJob(START_S, "schedule", (caller,), burst=burst) for burst in range(1, 7)))
    assert 0 < counts["state: job refused by Throttled"] < 6


def test_job_that_loses_its_lease_and_its_quota_after_its_mark_gets_an_indefinite_error() -> None:
    caller = JobCaller(ttl=0.3, cut_at=("MARK", 1), cut_s=1.5, passes_requests=True, rival="quota")
    assert _check(LimitedJob(START_S, "plain", (caller,), held=2))["state: job left in doubt by QuotaExceeded"]


def test_late_call_of_a_schedule_keeps_its_window() -> None:
    late = Step("run", "name-1", think=START_S + 0.7, recipe="once")
    assert _check(clients=(Client(True, ((late,),)),), recipes=("once",))["state: job called late with a schedule"]
