"""Evaluate the results of a run, and summarise them in a few sentences."""

from __future__ import annotations

from collections import defaultdict
from math import ceil
from typing import Final

import msgspec

from holdfast.locust import Outcome

from .figures import Figures
from .monitor import OTHERS
from .plans import RAMP_S
from .timeline import Cell, Row, together

SETTLE_S: Final = RAMP_S
"""The time after a change in the number of users that is not counted."""
GENERATOR: Final = ("locust", "clients")
"""The name prefixes of the processes that generate the load."""
GENERATOR_SATURATED: Final = 0.9
"""The fraction of a core above which a single-threaded load generator may be the bottleneck."""
FULL: Final = 0.85
"""The fraction of all cores above which the machine counts as saturated."""


class Bounds(msgspec.Struct, frozen=True):
    """The limits within which a step is acceptable."""

    p99_ms: float = 250.0
    refused: float = 0.01
    """The highest acceptable fraction of rejected requests."""


class Step(msgspec.Struct, frozen=True):
    """The results between two changes in the number of users, without the first second."""

    users: int
    seconds: int
    done_per_s: float
    p50_ms: float | None
    p99_ms: float | None
    refused_429: float
    """The fraction of requests that were rejected with status 429."""
    refused_503: float
    failed: int
    cores: dict[str, float]
    """The mean CPU usage of each process, in cores."""

    @property
    def generator_cores(self) -> float:
        """The cores that the busiest load generator used."""
        return max((used for name, used in self.cores.items() if name.startswith(GENERATOR)), default=0.0)


class Breaking(msgspec.Struct, frozen=True):
    """The point at which a run exceeded the bounds. ``held`` is the number of steps before it."""

    held: int
    why: str


def steps_of(figures: Figures) -> list[Step]:
    """Return the results of each step that lasted long enough to be counted."""
    found = []
    ends = [*(turn.at_s for turn in figures.turns[1:]), figures.ended_s]
    for turn, end in zip(figures.turns, ends, strict=True):
        if seconds := _whole(turn.at_s + SETTLE_S, end, figures.period_s):
            found.append(_step(figures, turn.users, seconds))
    return found


def _whole(since_s: float, until_s: float, period_s: int) -> range:
    """Return the seconds of all complete periods between the two times."""
    return range(ceil(since_s / period_s) * period_s, int(until_s // period_s) * period_s)


def _step(figures: Figures, users: int, seconds: range) -> Step:
    cell = together(row for row in figures.rows if row.judged and row.second in seconds)
    used = defaultdict[str, list[float]](list)
    for each in figures.used:
        if seconds.start <= each.at_s <= seconds.stop:
            used[each.process].append(each.cores)
    asked = cell.asked or 1
    return Step(
        users,
        len(seconds),
        round(cell.done / len(seconds), 1),
        cell.quantile_ms(0.5),
        cell.quantile_ms(0.99),
        round(cell.of(Outcome.TOO_MUCH) / asked, 4),
        round(cell.of(Outcome.NOT_NOW) / asked, 4),
        cell.of(Outcome.FAILED),
        {name: round(sum(values) / len(values), 2) for name, values in used.items()},
    )


def excess(step: Step, bounds: Bounds) -> str:
    """Describe how the step exceeds the bounds. Return an empty string if it does not."""
    refused = step.refused_429 + step.refused_503
    if step.p99_ms is None:
        return "no request succeeded"
    if step.p99_ms > bounds.p99_ms:
        return f"p99 was {step.p99_ms:.0f} ms, above {bounds.p99_ms:g} ms"
    return f"{refused:.1%} of requests were rejected, above {bounds.refused:.1%}" if refused > bounds.refused else ""


def breaking_point(steps: list[Step], bounds: Bounds) -> Breaking | None:
    """Find the first of two consecutive steps that exceed the bounds, or the last step if it does.

    A single bad step between good ones may be noise.
    """
    excesses = [excess(step, bounds) for step in steps]
    for number, why in enumerate(excesses):
        if why and all(excesses[number : number + 2]):
            return Breaking(number, why)
    return None


def breaking_summary(steps: list[Step], bounds: Bounds, cores: int) -> str:
    """Summarise a run in steps. ``cores`` is the machine's core count if service and load share it, and otherwise 0."""
    broke = breaking_point(steps, bounds)
    if not steps:
        return "No step lasted long enough to be evaluated. Increase the duration."
    most = max(steps, key=lambda step: step.done_per_s)
    summit = f"Throughput peaked at {most.done_per_s:,.0f} operations/s with {most.users} users."
    if broke is None:
        last = f"No limit was reached: {_holds(steps[-1])} in the last step, with {steps[-1].users} users."
        return f"{last} {summit}{_caveat(most, cores)}"
    bad = steps[broke.held]
    held = "No step passed"
    if broke.held:
        last_good = steps[broke.held - 1]
        held = f"Step {broke.held} passed ({last_good.users} users, {_holds(last_good)})"
    return f"{held}; with {bad.users} users {broke.why}. {summit}{_caveat(bad, cores)}"


def _caveat(step: Step, cores: int) -> str:
    """Return a warning if the load generator or the machine, and not the service, may have been the bottleneck."""
    if step.generator_cores > GENERATOR_SATURATED:
        return (
            f" A load generator used {step.generator_cores:.0%} of a core at that point, so it may have been"
            " the bottleneck. Add workers or machines."
        )
    if cores and sum(step.cores.values()) > FULL * cores:
        return (
            f" All {cores} cores were busy at that point, {step.cores.get(OTHERS, 0):.2f} of them with other programs."
        )
    return ""


def _holds(step: Step) -> str:
    return f"{step.done_per_s:,.0f} operations/s, p99 {step.p99_ms or 0:.0f} ms"


def recovery_summary(figures: Figures, bounds: Bounds) -> str:
    """Summarise a spike run: how soon after the spike the results were within the bounds again."""
    _, spike, after = figures.turns
    rows = [row for row in figures.rows if row.judged]
    period_s = figures.period_s
    for second in _whole(after.at_s, figures.ended_s, period_s)[::period_s]:
        cell = together(row for row in rows if row.second == second)
        if cell.done and (cell.quantile_ms(0.99) or 0) <= bounds.p99_ms and cell.refused_share <= bounds.refused:
            back_s = second + period_s - after.at_s
            return f"The service recovered {back_s:.0f} s after the end of the spike of {spike.users} users."
    return f"The service did not recover after the spike of {spike.users} users."


def drift_summary(figures: Figures) -> str:
    """Summarise a soak run by comparing its last third with its first."""
    seconds = _whole(figures.turns[0].at_s + SETTLE_S, figures.ended_s, figures.period_s)
    third = max(len(seconds) // figures.period_s // 3, 1) * figures.period_s
    judged = [row for row in figures.rows if row.judged]
    first, last = (
        together(row for row in judged if row.second in part) for part in (seconds[:third], seconds[-third:])
    )
    return f"First third: {_made(first, third)}. Last third: {_made(last, third)}."


def _made(cell: Cell, seconds: int) -> str:
    return f"{cell.done / seconds:,.0f} operations/s, p99 {cell.quantile_ms(0.99) or 0:.0f} ms"


def verbs_of(rows: list[Row]) -> dict[str, Cell]:
    """Return the totals of each operation type, including those of the flooding tenant."""
    by_verb = defaultdict[str, list[Row]](list)
    for row in rows:
        by_verb[row.verb].append(row)
    return {verb: together(found) for verb, found in sorted(by_verb.items())}
