"""Runs a few simulator seeds, and tests that the simulator is deterministic and catches bugs."""

from __future__ import annotations

import multiprocessing
import os
import signal
import subprocess
import sys
from dataclasses import replace

import msgspec
import pytest
from typer.testing import CliRunner

from holdfast.core import lease, session
from tests.simulation import progress, search
from tests.simulation.__main__ import app
from tests.simulation.hung_holders import HANGS_FROM
from tests.simulation.plan import RECIPE_STEPS, Plan
from tests.simulation.run import Verdict, run
from tests.simulation.search import first_failure
from tests.simulation.seeds import CHANGES_FROM, make_plan
from tests.simulation.shrink import shrink
from tests.simulation.zone_plans import is_spaced

SHORT = 5
"""A seed whose run takes half as long as most."""
WITH_RECIPES = (38, 41, 67)
"""Three seeds that together use all recipes."""
WITH_DISTANCE = (1_000_007, 1_000_010)
"""A seed with dense faults, and one with spaced faults."""
WITH_POOLS = 2_000_033


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 8))])
def test_simulated_run_violates_no_guarantee(seed: int) -> None:
    """Each run has at least 500 operations and 5 faults. ``make sim`` runs many more seeds."""
    assert first_failure([seed]) is None


@pytest.mark.long
def test_acquire_that_times_out_is_not_blamed_for_a_hold_that_a_killed_agent_has_left() -> None:
    assert first_failure([56_890]) is None


@pytest.mark.long
def test_replicas_agree_although_the_groups_tick_in_turn_every_half_second() -> None:
    assert first_failure([61_557]) is None


@pytest.mark.long
def test_acknowledgement_counts_although_an_old_copy_has_replaced_the_disk_since() -> None:
    assert first_failure([63_744]) is None


@pytest.mark.long
def test_acquire_ends_in_time_although_it_has_waited_for_a_lazy_release() -> None:
    assert first_failure([64_741]) is None


@pytest.mark.long
def test_hung_holders_violate_no_guarantee() -> None:
    assert first_failure([HANGS_FROM + 13]) is None


@pytest.mark.long
def test_simulated_zones_violate_no_guarantee() -> None:
    assert first_failure(WITH_DISTANCE) is None


@pytest.mark.long
def test_simulated_recipes_violate_no_guarantee() -> None:
    assert {recipe for seed in WITH_RECIPES for recipe in make_plan(seed).recipes} == set(RECIPE_STEPS)
    assert first_failure(WITH_RECIPES) is None


@pytest.mark.long
@pytest.mark.parametrize(
    "seed",
    [
        WITH_RECIPES[0],
        CHANGES_FROM,
        WITH_POOLS,
        *(pytest.param(n, marks=pytest.mark.soak) for n in (SHORT, *WITH_RECIPES[1:], *WITH_DISTANCE)),
    ],
)
def test_same_seed_produces_same_trace_regardless_of_hash_seed(seed: int) -> None:
    traces = set()
    for hash_seed in ("1", "2"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        done = subprocess.run(
            [sys.executable, "-m", "tests.simulation", "replay", str(seed)],
            env=environment,
            capture_output=True,
            check=True,
        )
        traces.add(done.stdout)
    assert len(traces) == 1
    assert traces.pop().count(b"\n") > (100 if is_spaced(seed) else 200)  # Spaced runs make few calls.


@pytest.mark.long
def test_search_resumes_after_the_last_seed_and_reports_the_states_it_reached() -> None:
    first = 700_000
    saved = progress.FOLDER / f"sim-{first}.json"
    saved.unlink(missing_ok=True)
    command = [sys.executable, "-m", "tests.simulation", "many", "--first", str(first), "--jobs", "1", "--seeds"]
    try:
        for seeds, said in (("1", ""), ("2", f"on from seed {first + 1}")):
            done = subprocess.run([*command, seeds], capture_output=True, text=True, check=True)
            assert said in done.stdout
            assert f"{seeds} seeds" in done.stdout
            assert "0 failed" in done.stdout
            assert "leader elected" in done.stdout
    finally:
        saved.unlink(missing_ok=True)


@pytest.mark.long
def test_run_continues_until_it_has_made_the_minimum_number_of_calls() -> None:
    whole = make_plan(28)
    plan = replace(whole, clients=whole.clients[:1], faults=(), operations_min=0)
    made = run(plan).counts["operations"]
    verdict = run(replace(plan, operations_min=made + 50))
    assert verdict.counts["operations"] >= made + 50
    assert not verdict.violation


def _believe_too_long(patch: pytest.MonkeyPatch) -> None:
    for module in (lease, session):
        patch.setattr(module, "valid_until", lambda sent_ms, deadline_ms: sent_ms + 2 * deadline_ms)


@pytest.mark.long
def test_violation_is_found_shrunk_and_replayed_from_file(monkeypatch: pytest.MonkeyPatch) -> None:
    """``make mutants`` checks many more injected bugs."""
    found = first_failure(range(SHORT, SHORT + 3), _believe_too_long)
    assert found is not None
    plan = make_plan(found.seed)
    _believe_too_long(monkeypatch)
    verdict = run(plan)
    assert verdict.violation == found.violation
    smaller = shrink(plan, verdict.rule, trials_max=12)
    assert _size(smaller) < _size(plan) / 2
    again = run(msgspec.json.decode(msgspec.json.encode(smaller), type=Plan), trace=True)
    assert again.rule == verdict.rule
    assert again.trace


def _size(plan: Plan) -> int:
    return len(plan.faults) + sum(len(steps) for client in plan.clients for steps in client.workers)


def dies_at_seed_3(seed: int) -> Verdict:
    if seed == 3:
        os.kill(os.getpid(), signal.SIGKILL)
    return Verdict(seed, "", "", 0.0, {}, [])


@pytest.mark.long
def test_many_reports_the_seed_and_fails_when_a_worker_crashes(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(progress, "FOLDER", tmp_path)
    monkeypatch.setattr(search, "_run", dies_at_seed_3)
    before = set(multiprocessing.active_children())
    result = CliRunner().invoke(app, ["many", "--seeds", "8", "--jobs", "2"])
    assert result.exit_code == 1
    assert "seed 3: the worker process was killed by signal 9" in result.output
    assert progress.Progress(0).tally.following == 3
    assert set(multiprocessing.active_children()) <= before
