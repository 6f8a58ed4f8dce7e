"""Judge the results of a soak."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from holdfast.locust import Outcome
from loadtests.locust.catalogue import VIOLATION
from loadtests.locust.figures import Figures, Used
from loadtests.locust.timeline import together
from loadtests.locust.verdict import verbs_of

from .growth import OBSERVED_S_MIN, SAMPLES_MIN, Growth, growths
from .plan import JOBS_LABEL

CLIENTS: Final = "clients 1"
"""The process that runs the SDK. Locust's own process is not judged, because it collects the results."""
INTERFACES: Final = ("sdk", "agent local", "agent", "http", "grpc")
"""The labels of the quiet users. A label precedes any shorter one with which it begins."""
GONE_S: Final = 10.0
"""The time without a sample after which a process counts as ended."""
GAP_S_MAX: Final = 60.0
"""The gap in the history that the killed node may leave."""


class History(msgspec.Struct):
    """What the cluster's history shows of a soak, for a sample of the tenants."""

    tenants: int = 0
    operations: int = 0
    gap_s: float = 0.0
    """The total length of the gaps."""
    has_replacement: bool = False


class Course(msgspec.Struct):
    """The events of a soak that Locust does not record, as stored in ``course.json``."""

    operations: int
    """The number of operations that the quiet tenants had to complete."""
    replacement: str = ""
    """The description of the node's replacement, or an empty string if it failed."""
    servers: list[str] = []
    """The servers that had to be running at the end."""
    troubles: list[str] = []
    """The errors of the cluster, such as a traceback in a log."""
    history: History = msgspec.field(default_factory=History)


class Check(NamedTuple):
    passed: bool
    text: str


def checks(figures: Figures, course: Course) -> list[Check]:
    """Return the conditions of a soak. It has passed if all of them have."""
    return [
        _operations(figures, course.operations),
        _quiet_tenants(figures),
        _noisy_tenant(figures),
        _grants(figures),
        Check(bool(course.replacement), course.replacement or "no node was replaced"),
        Check(not course.troubles, f"errors of the cluster: {'; '.join(course.troubles) or 'none'}"),
        _history(course.history),
        _resources(figures, course),
    ]


def all_growths(figures: Figures, course: Course) -> Iterator[Growth]:
    """Yield the growth of each resource of each judged process."""
    for samples in _samples(figures, course).values():
        if len(samples) >= SAMPLES_MIN:
            yield from growths(samples)


def _operations(figures: Figures, wanted: int) -> Check:
    done = Counter(dict.fromkeys(INTERFACES, 0))
    for row in figures.rows:
        if row.judged and (label := next((each for each in INTERFACES if row.verb.startswith(f"{each} ")), "")):
            done[label] += row.cell.done
    parts = ", ".join(f"{label} {count:,}" for label, count in done.items())
    text = f"{done.total():,} operations of the quiet tenants, at least {wanted:,} wanted: {parts}"
    return Check(done.total() >= wanted and all(done.values()), text)


def _quiet_tenants(figures: Figures) -> Check:
    errors = [
        f"{verb} {outcome} {cell.of(outcome):,} times"
        for verb, cell in verbs_of([row for row in figures.rows if row.judged]).items()
        for outcome in (Outcome.FAILED, Outcome.TOO_MUCH, Outcome.NOT_NOW, Outcome.BUSY)
        if cell.of(outcome) and not (outcome is Outcome.BUSY and verb.startswith(JOBS_LABEL))
    ]
    return Check(not errors, f"errors of the quiet tenants: {', '.join(errors) or 'none'}")


def _noisy_tenant(figures: Figures) -> Check:
    """Check that the noisy tenant was both served and rejected, before and after the middle of the run."""
    rows = [row for row in figures.rows if not row.judged]
    middle_s = (figures.turns[0].at_s + figures.ended_s) / 2
    halves = [together(row for row in rows if (row.second >= middle_s) is late) for late in (False, True)]
    whole = together(rows)
    failed = whole.of(Outcome.FAILED)
    text = f"the noisy tenant: {whole.of(Outcome.TOO_MUCH):,} rejected with 429, {whole.done:,} done, {failed:,} failed"
    return Check(all(half.done and half.of(Outcome.TOO_MUCH) for half in halves) and not failed, text)


def _grants(figures: Figures) -> Check:
    violations = together(row for row in figures.rows if row.verb.endswith(VIOLATION)).asked
    return Check(not violations, f"violations found by the grant checker: {violations:,}")


def _history(history: History) -> Check:
    text = (
        f"the history shows {history.operations:,} operations of {history.tenants} sampled tenants, "
        f"gaps of {history.gap_s:.0f} s, and {'the' if history.has_replacement else 'no'} replacement"
    )
    return Check(history.operations > 0 and history.gap_s <= GAP_S_MAX and history.has_replacement, text)


def _resources(figures: Figures, course: Course) -> Check:
    wrong = []
    for name, samples in _samples(figures, course).items():
        if not samples or samples[-1].at_s < figures.ended_s - GONE_S:
            wrong.append(f"{name} ended before the load did")
        elif (observed_s := samples[-1].at_s - samples[0].at_s) < OBSERVED_S_MIN:
            wrong.append(f"{name} must be observed for {OBSERVED_S_MIN:.0f} s, got {observed_s:.0f} s")
    wrong += [str(growth) for growth in all_growths(figures, course) if not growth.is_level]
    return Check(not wrong, "; ".join(wrong) or "memory, descriptors and disk of every process have levelled off")


def _samples(figures: Figures, course: Course) -> dict[str, list[Used]]:
    """Return the samples of each judged process from the time under load."""
    found = defaultdict[str, list[Used]](list)
    for each in figures.used:
        if figures.turns[0].at_s <= each.at_s <= figures.ended_s:
            found[each.process].append(each)
    return {name: found[name] for name in (*course.servers, CLIENTS)}
