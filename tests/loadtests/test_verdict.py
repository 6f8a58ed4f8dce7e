"""How the breaking point of a Locust run is found, and how the report summarises the run."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from holdfast.locust import Outcome
from loadtests.locust import report, verdict
from loadtests.locust.figures import Figures, Used
from loadtests.locust.plans import Turn
from loadtests.locust.timeline import Row, Timeline
from loadtests.locust.verdict import Bounds, Breaking, Step
from tests.support.optional import module, needs

BOUNDS = Bounds(p99_ms=100.0, refused=0.01)
MOST_20 = "Throughput peaked at 400 operations/s with 20 users."


def step(users: int, p99_ms: float | None = 10.0, refused: float = 0.0, cores: dict[str, float] | None = None) -> Step:
    return Step(users, 5, users * 20.0, 5.0, p99_ms, refused, 0.0, 0, cores or {})


def test_load_within_the_bounds_has_no_breaking_point() -> None:
    steps = [step(10), step(20, 100.0, 0.01)]
    assert verdict.breaking_point(steps, BOUNDS) is None
    words = verdict.breaking_summary(steps, BOUNDS, 2)
    assert words == f"No limit was reached: 400 operations/s, p99 100 ms in the last step, with 20 users. {MOST_20}"


def test_breaking_point_follows_the_last_acceptable_step() -> None:
    steps = [step(10), step(20), step(30, 150.0), step(40, 900.0)]
    assert verdict.breaking_point(steps, BOUNDS) == Breaking(2, "p99 was 150 ms, above 100 ms")
    words = verdict.breaking_summary(steps, BOUNDS, 2)
    held = "Step 2 passed (20 users, 400 operations/s, p99 10 ms); with 30 users p99 was 150 ms, above 100 ms."
    assert words == f"{held} Throughput peaked at 800 operations/s with 40 users."


def test_too_many_rejections_are_a_breaking_point() -> None:
    broke = verdict.breaking_point([step(10), step(20, refused=0.05)], BOUNDS)
    assert broke == Breaking(1, "5.0% of requests were rejected, above 1.0%")


def test_single_bad_step_between_good_ones_is_ignored() -> None:
    assert verdict.breaking_point([step(10), step(20, 500.0), step(30), step(40)], BOUNDS) is None


def test_first_step_without_successful_requests_is_a_breaking_point() -> None:
    steps = [step(10, None), step(20, None)]
    assert verdict.breaking_point(steps, BOUNDS) == Breaking(0, "no request succeeded")
    assert (
        verdict.breaking_summary(steps, BOUNDS, 0) == f"No step passed; with 10 users no request succeeded. {MOST_20}"
    )


@pytest.mark.parametrize(
    ("cores", "doubt"),
    [
        ({"locust 1": 0.97, "router": 0.3}, "97% of a core at that point, so it may have been the bottleneck"),
        ({"clients 2": 0.95}, "may have been the bottleneck"),
        ({"locust 1": 0.4, "router": 0.6, "others": 0.95}, "All 2 cores were busy at that point, 0.95 of them"),
    ],
)
def test_summary_warns_if_the_load_generator_or_machine_was_saturated(cores: dict[str, float], doubt: str) -> None:
    assert doubt in verdict.breaking_summary([step(10), step(20, 500.0, cores=cores)], BOUNDS, 2)


def test_summary_without_steps_asks_for_a_longer_run() -> None:
    assert "lasted long enough" in verdict.breaking_summary([], BOUNDS, 2)


def run_of(shape: str, *turns: tuple[int, float]) -> Figures:
    """Return the results of a run with one ten-second stage for each pair of user count and latency."""
    timeline, made, used = Timeline(), [], []
    for number, (users, took_ms) in enumerate(turns):
        made.append(Turn(1000.0 + 10 * number, users))
        for second in range(1000 + 10 * number, 1010 + 10 * number):
            used.append(Used(second + 0.5, "router", users / 100))
            for _ in range(users):
                timeline.note(second, "acquire", True, Outcome.DONE, took_ms)
            timeline.note(second, "acquire", True, Outcome.TOO_MUCH, 1.0)
            timeline.note(second, "flood acquire", False, Outcome.TOO_MUCH, 1.0)
    ended_s = 1000.0 + 10 * len(turns)
    return Figures("hot", "sdk", shape, timeline.rows(), made, made, ended_s, 1, used, {"cores": 2}, "abc")


def test_step_results_exclude_the_first_second_and_the_flooding_tenant() -> None:
    first, second = verdict.steps_of(run_of("steps", (10, 5.0), (30, 50.0)))
    assert (first.users, first.seconds, first.done_per_s, first.refused_429) == (10, 9, 10.0, round(1 / 11, 4))
    assert (second.users, second.done_per_s, second.cores) == (30, 30.0, {"router": 0.3})
    assert second.p99_ms == pytest.approx(50.0, rel=0.03)


def test_spike_summary_reports_the_recovery_time() -> None:
    figures = run_of("spike", (1, 5.0), (30, 500.0), (3, 5.0))
    assert verdict.recovery_summary(figures, Bounds(100.0, 0.5)).startswith(
        "The service recovered 1 s after the end of the spike of 30 users"
    )
    assert verdict.recovery_summary(figures, Bounds(1.0, 0.5)).startswith("The service did not recover")


def test_soak_summary_compares_the_first_and_last_thirds() -> None:
    words = verdict.drift_summary(run_of("soak", (10, 5.0), (10, 5.0), (10, 50.0)))
    assert words == "First third: 10 operations/s, p99 5 ms. Last third: 10 operations/s, p99 51 ms."


def test_report_contains_verdict_steps_and_operations(tmp_path: Path) -> None:
    figures = run_of("steps", (10, 5.0), (30, 50.0))
    (tmp_path / report.FIGURES).write_bytes(msgspec.json.encode(figures))
    made = report.make(tmp_path, Bounds(100.0, 0.2))
    assert made.failed == 0
    text = (tmp_path / "report.md").read_text()
    assert made.verdict in text
    assert "| 30 | 9 | 30 |" in text
    assert "| flood acquire | 0 | 0 | 20 | 0 | 0 |" in text
    assert msgspec.json.decode((tmp_path / "report.json").read_bytes(), type=report.Report) == made


@needs(module("matplotlib"))
def test_report_includes_a_chart_if_matplotlib_is_installed(tmp_path: Path) -> None:
    figures = run_of("steps", (10, 5.0), (30, 50.0))
    (tmp_path / report.FIGURES).write_bytes(msgspec.json.encode(figures))
    report.make(tmp_path, BOUNDS)
    assert "<svg" in (tmp_path / report.CHART).read_text()


def test_results_are_the_same_when_requests_are_counted_in_longer_periods() -> None:
    figures = run_of("soak", (10, 5.0), (10, 5.0), (10, 50.0))
    timeline = Timeline(5)
    timeline.add(Row(row.second // 5 * 5, row.verb, row.judged, row.cell) for row in figures.rows)
    figures.rows, figures.period_s = timeline.rows(), 5
    assert [(step.seconds, step.done_per_s) for step in verdict.steps_of(figures)] == [(5, 10.0)] * 3
    words = verdict.drift_summary(figures)
    assert words == "First third: 10 operations/s, p99 5 ms. Last third: 10 operations/s, p99 51 ms."
