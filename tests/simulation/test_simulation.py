"""Runs a few simulator seeds, and tests that the simulator is deterministic and catches bugs."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import signal
import subprocess
import sys
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

from holdfast.core import lease, session
from holdfast_common.protocol.levels import NEWEST, OLDEST
from tests.simulation import progress, search
from tests.simulation.__main__ import app
from tests.simulation.failures import BrokenScenario, NoProgress
from tests.simulation.kinds import KINDS, kind_of, make_plan
from tests.simulation.plan import RECIPE_STEPS, Client, Fault, Plan, Step
from tests.simulation.run import Verdict, run
from tests.simulation.saved_plans import FOLDER, load, save
from tests.simulation.search import Result, first_failure
from tests.simulation.shrink import shrink
from tests.simulation.workload import SdkWorker

SAVED = {
    "queued-acquire-meets-full-queue": "a place from before an outage is cancelled when a full queue ends the wait",
    "step-of-move-is-lost": "a move goes on soon although a small step gets no reply over an open connection",
    "slow-follower-is-briefly-faster": "a slow leader stays although a follower's slow disk is faster for seconds",
    "balancer-misses-new-leader": "a group gets its quota shares although the announcement of its leader is lost",
    "doubtful-grant-is-broken": "an agent releases a grant whose loss fails the acquire after a pause of its machine",
    "agent-killed-between-retries": "an agent may be killed while a rejected release or hand-over awaits its retry",
    "request-in-flight-during-move": "a client that waits to move pauses between its pings to the other router",
    "timers-run-before-their-time": "a direct run of a client's timers leaves no old timer that delays a loss",
    "agent-stops-before-hand-over": "an expired lock is handed over although its agent stops just after the deadline",
    "only-node-moves-while-router-restarts": "a router finds a node through one of several ports of a --join name",
    "suspend-while-connecting": "a timer from before a suspend does not delay the report of a later loss",
    "timeout-beside-hold-of-killed-agent": "an acquire that times out is not blamed for a killed agent's hold",
    "groups-tick-in-turn": "replicas agree although the groups tick in turn every half second",
    "old-copy-after-acknowledgement": "an acknowledgement counts although an old copy has replaced the disk since",
    "acquire-waits-for-lazy-release": "an acquire ends in time although it has waited for a lazy release",
    "new-voter-loses-disk-before-commit": "a new voter's disk is replaced before its addition commits",
    "router-describes-itself-on-left-tunnel": "usage is read in time although a router has changed its path to a node",
    "distant-keepalive-behind-other-write": "a distant session outlasts a hung router just after its group has stalled",
    "client-breaks-its-own-lock": "a client that breaks its own lock at once has ended it deliberately",
    "two-disks-lost-while-group-is-added": "no change destroys the majority of a group that is being added",
    "stream-beside-node-in-first-slow-sync": "a stream stays open on slow disks although an unrelated leader is silent",
    "sole-voter-commits-as-it-is-created": "replicas agree although a new one applies an entry in its first iteration",
    "reset-in-repeated-write": "replicas agree although a reset cuts off the first copy of a repeated write",
    "agent-stops-during-adopted-release": "a release takes effect although the next agent stops just after its check",
    "release-after-hand-over-to-next-agent": "the first client frees a lock that was renewed between two agents",
    "process-killed-after-its-deadline": "the agent hands an expired lock over although its process could not",
    "hand-over-during-adoption": "an expired lock is handed over although an outage delays its adoption",
    "reclaim-before-leader-is-known": "a release frees a lock that was reclaimed before the agent knew the leader",
    "node-stops-after-last-fault": "a node is restarted although its shutdown outlasts the faults",
    "reclaim-after-overlooked-loss": "a reclaimed lock has one holder although it had expired in a former agent",
    "busy-connection-to-replaced-agent": "a process gets no lock from an agent that it has left for another",
    "frozen-while-suspended": "a loss is reported in time although its machine is both suspended and frozen",
    "agent-stops-before-check-of-release": "a release frees a lock although its agent stops before it has sent it",
    "hand-over-rejected-in-outage": "a reclaimed lock is handed over although an outage rejects the first attempt",
    "outage-outlasts-ttl-of-release": "a release frees a renewed lock although an outage outlasts its TTL",
    "hand-over-ends-before-release": "a release reaches the next agent although an earlier hand-over has finished",
    "locks-expire-before-number-changes": "an agent keeps its number across a long jump of its clock, and frees locks",
    "agent-stops-between-hand-over-attempts": "a stopping agent still sends a hand-over that an outage has rejected",
    "agent-stops-between-checks": "a stopping agent waits for the check that precedes the release of a lost lock",
    "stolen-before-reclaim": "a lock that was stolen before its reclaim may stay busy after its release",
    "client-dies-with-its-cancel": "a grant may last for its TTL if its client dies before it can cancel it",
    "replaced-agent-has-abandoned-acquire": "a replaced agent does not grant what was cancelled at the next",
    "acquire-reaches-replaced-agent": "a release frees a lock whose acquire first went to a replaced agent",
}
SLOW_KINDS = ("outages", "large", "spaced", "machines", "wide")


FAST_KINDS = {"locks": pytest.mark.suite("test"), "recipes": []}


@pytest.mark.timeout(600)  # A wide plan alone takes half a minute of CPU time.
@pytest.mark.parametrize("kind", [pytest.param(kind, marks=FAST_KINDS.get(kind, pytest.mark.long)) for kind in KINDS])
def test_simulated_run_violates_no_guarantee(kind: str) -> None:
    """``make sim`` runs many more seeds."""
    assert first_failure(range(1 if kind in SLOW_KINDS else 2), kind) is None


@pytest.mark.suite("test-long")
@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", SAVED)
def test_saved_plan_passes(name: str) -> None:
    assert run(load(FOLDER / f"{name}.json")).violation == "", SAVED[name]


@pytest.mark.long
def test_simulated_recipes_violate_no_guarantee() -> None:
    seeds = {next(seed for seed in range(100) if each in make_plan(seed, "recipes").recipes) for each in RECIPE_STEPS}
    assert first_failure(sorted(seeds), "recipes") is None


def test_default_mix_divides_the_cpu_time_as_the_shares_say() -> None:
    drawn = Counter(map(kind_of, range(20_000)))
    total_s = sum(runs * KINDS[kind].cost_s for kind, runs in drawn.items())
    assert sum(kind.share for kind in KINDS.values()) == 100
    for name, kind in KINDS.items():
        assert 100 * drawn[name] * kind.cost_s / total_s == pytest.approx(kind.share, rel=0.2)


def test_runs_start_at_every_level() -> None:
    assert {make_plan(seed, "locks").level for seed in range(100)} == set(range(OLDEST, NEWEST + 1))


@pytest.mark.parametrize("kind", KINDS)
def test_saved_plan_loads_unchanged(kind: str, tmp_path: Path) -> None:
    save(make_plan(1, kind), tmp_path / "plan.json")
    assert load(tmp_path / "plan.json") == make_plan(1, kind)


def _plan_with(what: str, *faults: Fault) -> Plan:
    return Plan(1, 1, 1, (Client(True, ((Step(what, "a", think=1.0),),)),), faults, nodes=1)


def test_call_that_never_returns_is_reported_as_no_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SdkWorker, "hold", lambda *_: asyncio.sleep(3600))
    assert run(_plan_with("hold")).cause == f"{NoProgress.verdict}: every call returns"


@pytest.mark.parametrize("plan", [_plan_with("typo"), _plan_with("hold", Fault(1.0, "typo"))], ids=["step", "fault"])
def test_mistake_of_the_simulator_is_reported_as_a_broken_scenario(plan: Plan) -> None:
    assert run(plan).cause.startswith(f"{BrokenScenario.verdict}: nothing goes unhandled (AttributeError in ")


def test_exception_in_the_service_is_reported_as_a_broken_guarantee(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease, "valid_until", None)
    assert run(_plan_with("hold")).cause.startswith("broken guarantee: nothing goes unhandled (TypeError in ")


@pytest.mark.long
@pytest.mark.parametrize(
    "kind",
    [pytest.param(kind, marks=[] if kind in ("recipes", "changes", "pools") else pytest.mark.soak) for kind in KINDS],
)
def test_same_seed_produces_same_trace_regardless_of_hash_seed(kind: str) -> None:
    traces = set()
    for hash_seed in ("1", "2"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        done = subprocess.run(
            [sys.executable, "-m", "tests.simulation", "replay", "1", "--kind", kind],
            env=environment,
            capture_output=True,
            check=True,
        )
        traces.add(done.stdout)
    assert len(traces) == 1
    assert traces.pop().count(b"\n") > (1 if kind == "foundings" else 100)


@pytest.mark.long
def test_search_resumes_after_the_last_seed_and_reports_the_states_it_reached() -> None:
    first = 700_000
    saved = progress.FOLDER / f"sim-{first}-locks.json"
    saved.unlink(missing_ok=True)
    command = [sys.executable, "-m", "tests.simulation", "many", "--first", str(first), "--kind", "locks", "--seeds"]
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
    whole = make_plan(28, "locks")
    plan = replace(whole, clients=whole.clients[:1], faults=(), operations_min=0)
    made = run(plan).counts["operations"]
    verdict = run(replace(plan, operations_min=made + 50))
    assert verdict.counts["operations"] >= made + 50
    assert not verdict.violation


def _believe_too_long(patch: pytest.MonkeyPatch) -> None:
    for module in (lease, session):
        patch.setattr(module, "valid_until", lambda sent_ms, deadline_ms: sent_ms + 2 * deadline_ms)


@pytest.mark.long
def test_violation_is_found_shrunk_and_replayed_from_file(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """``make mutants`` checks many more injected bugs."""
    _believe_too_long(monkeypatch)
    found = first_failure(range(30), "locks")
    assert found is not None
    assert found.blames_service
    plan = make_plan(found.seed, "locks")
    assert run(plan).violation == found.violation
    smaller = shrink(plan, found.cause, trials_max=20)
    assert _size(smaller) < _size(plan)
    save(smaller, tmp_path / "plan.json")
    again = run(load(tmp_path / "plan.json"), trace=True)
    assert again.cause == found.cause
    assert again.trace


def _size(plan: Plan) -> int:
    return len(plan.faults) + sum(len(steps) for client in plan.clients for steps in client.workers)


def fails_often(seed: int, kind: str) -> Result:
    cause = "no progress: rare" if seed == 17 else "broken scenario: common" if seed % 2 else ""
    return Result("locks", Verdict(seed, cause and f"text of {seed}", cause, 0.0, {}, []), 1.0)


def test_copies_of_a_failure_are_grouped_and_do_not_end_the_search(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(progress, "FOLDER", tmp_path)
    monkeypatch.setattr(search, "run_seed", fails_often)
    result = CliRunner().invoke(app, ["many", "--seeds", "30", "--jobs", "1", "--keep", "2"])
    assert result.exit_code == 1
    assert "broken scenario: common\n  8 of the seeds: 1 3 5 7 9 11 13 15\n" in result.output
    assert "no progress: rare\n  1 of the seeds: 17\n" in result.output
    assert "18 seeds" in result.output
    assert load(tmp_path / "sim-failures/seed-17.json") == make_plan(17)


def dies_at_seed_3(seed: int, kind: str) -> Result:
    if seed == 3:
        os.kill(os.getpid(), signal.SIGKILL)
    return Result("locks", Verdict(seed, "", "", 0.0, {}, []), 1.0)


@pytest.mark.long
def test_many_reports_the_seed_and_fails_when_a_worker_crashes(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(progress, "FOLDER", tmp_path)
    monkeypatch.setattr(search, "run_seed", dies_at_seed_3)
    before = set(multiprocessing.active_children())
    result = CliRunner().invoke(app, ["many", "--seeds", "8", "--jobs", "2"])
    assert result.exit_code == 1
    assert "seed 3: the worker process was killed by signal 9" in result.output
    assert progress.Progress(0).tally.following == 3
    assert set(multiprocessing.active_children()) <= before
