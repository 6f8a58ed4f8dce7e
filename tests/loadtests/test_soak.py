"""The verdict of the soak on constructed results, and a short real soak."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from holdfast.locust import Outcome
from loadtests.locust.figures import Figures, Used
from loadtests.locust.plans import Turn
from loadtests.locust.timeline import Cell, Row
from loadtests.soak import __main__ as soak
from loadtests.soak.growth import MIB, growths
from loadtests.soak.verdict import INTERFACES, Course, History, checks

SECONDS = 1800
Curve = Callable[[int], float]


def samples(name: str, field: str = "memory", curve: Curve = lambda _: MIB, until: int = SECONDS) -> list[Used]:
    return [Used(second, name, 0.1, **{field: int(curve(second))}) for second in range(0, until, 5)]


def row(verb: str, outcome: Outcome, count: int = 1, *, second: int = 10) -> Row:
    return Row(second, verb, not verb.startswith("flood"), Cell({outcome: count}))


def good() -> tuple[Figures, Course]:
    rows = [row(f"{label} acquire", Outcome.DONE, 100) for label in INTERFACES]
    rows += [row("sdk jobs acquire", Outcome.BUSY)]
    rows += [row("flood acquire", each, second=at) for each in (Outcome.DONE, Outcome.TOO_MUCH) for at in (10, 1700)]
    used = [*samples("router"), *samples("clients 1"), *samples("killed node", until=300)]
    used += samples("locust 1", curve=lambda second: second * MIB)
    figures = Figures("", "", "soak", rows, [Turn(0, 200)], [], SECONDS, used=used)
    return figures, Course(
        100 * len(INTERFACES), "node 4 replaced node 1", ["router"], history=History(20, 900, 20, True)
    )


def failures(figures: Figures, course: Course) -> str:
    return "\n".join(check.text for check in checks(figures, course) if not check.passed)


def sawtooth(period_s: int, phase_s: int = 0) -> Curve:
    return lambda second: (30 + 40 * ((second + phase_s) % period_s) / period_s) * MIB


LEVEL: dict[str, tuple[str, Curve]] = {
    "constant": ("memory", lambda _: 500 * MIB),
    "cache that fills for 18 minutes": ("memory", lambda second: min(second, 1080) * MIB / 5),
    "short spike at the end": ("files", lambda second: (100 if second > 1760 else 10) * MIB),
    "connections that come and go": ("descriptors", lambda second: 200 + second % 7),
    **{
        f"sawtooth of {period} s from {phase} s": ("journal", sawtooth(period, phase))
        for period in (70, 280, 550)
        for phase in (0, 200)
    },
}
GROWING: dict[str, tuple[str, Curve]] = {
    "ten bytes for each operation in a large process": ("memory", lambda second: 4000 * MIB + second * 17_000),
    "leak that begins late": ("memory", lambda second: (100 + max(second - 1500, 0) / 10) * MIB),
    "leak behind an earlier spike": ("memory", lambda second: (900 if 700 < second < 740 else second / 10) * MIB),
    "one descriptor every two minutes": ("descriptors", lambda second: 200 + second // 120),
    "journal that never shrinks": ("journal", lambda second: second * 100_000),
    "sawtooth that climbs": ("journal", lambda second: sawtooth(280)(second) + second * 50_000),
    "a log line for every 50 operations": ("files", lambda second: second * 5000),
}


@pytest.mark.parametrize("name", [*LEVEL, *GROWING])
def test_only_bounded_curves_count_as_level(name: str) -> None:
    (growth,) = growths(samples("router", *(LEVEL | GROWING)[name]))
    assert growth.is_level == (name in LEVEL), growth


def test_good_soak_passes_although_locust_grows_and_the_killed_node_has_ended() -> None:
    assert failures(*good()) == ""


@pytest.mark.parametrize(
    ("added", "why"),
    [
        (row("http acquire", Outcome.FAILED), "quiet tenants: http acquire failed 1"),
        (row("sdk acquire", Outcome.TOO_MUCH), "quiet tenants: sdk acquire refused 429 1"),
        (row("agent release", Outcome.NOT_NOW), "quiet tenants: agent release refused 503 1"),
        (row("sdk acquire", Outcome.BUSY), "quiet tenants: sdk acquire busy 1"),
        (row("sdk jobs acquire", Outcome.FAILED), "quiet tenants: sdk jobs acquire failed 1"),
        (row("scenario", Outcome.FAILED), "quiet tenants: scenario failed 1"),
        (row("flood release", Outcome.FAILED), "2 done, 1 failed"),
        (row("flood promise", Outcome.FAILED), "grant checker: 1"),
        (row("sdk promise", Outcome.FAILED), "grant checker: 1"),
    ],
)
def test_one_error_fails_the_soak(added: Row, why: str) -> None:
    figures, course = good()
    figures.rows.append(added)
    assert why in failures(figures, course)


@pytest.mark.parametrize("outcome", [Outcome.DONE, Outcome.TOO_MUCH])
def test_noisy_tenant_must_be_served_and_rejected_until_the_end(outcome: Outcome) -> None:
    figures, course = good()
    figures.rows.remove(row("flood acquire", outcome, second=1700))
    assert "the noisy tenant" in failures(figures, course)


def test_only_completed_operations_of_quiet_tenants_count() -> None:
    figures, course = good()
    course.operations += 1
    assert "500 operations of the quiet tenants, at least 501" in failures(figures, course)


def test_unused_interface_fails_the_soak() -> None:
    figures, course = good()
    figures.rows[INTERFACES.index("grpc")].verb = "sdk acquire"
    assert "grpc 0" in failures(figures, course)


def test_missing_replacement_and_errors_of_the_cluster_fail_the_soak() -> None:
    figures, course = good()
    course.replacement, course.troubles = "", ["router.log has a traceback"]
    assert failures(figures, course) == "no node was replaced\nerrors of the cluster: router.log has a traceback"


@pytest.mark.parametrize(
    ("history", "why"),
    [
        (History(20, 0, 20, True), "shows 0 operations"),
        (History(20, 900, 70, True), "gaps of 70 s"),
        (History(20, 900, 20, False), "no replacement"),
    ],
)
def test_incomplete_history_fails_the_soak(history: History, why: str) -> None:
    figures, course = good()
    course.history = history
    assert why in failures(figures, course)


@pytest.mark.parametrize(
    ("used", "why"),
    [
        (samples("agent", curve=lambda second: second * MIB), "agent: memory rose from 1,140.0 to 1,740.0 MiB"),
        (samples("agent", until=1500), "agent ended before the load did"),
        ([], "agent ended before the load did"),
        (samples("agent")[-100:], "agent must be observed for 1200 s, got 495 s"),
    ],
)
def test_process_that_grows_or_is_not_observed_fails_the_soak(used: list[Used], why: str) -> None:
    figures, course = good()
    figures.used += used
    course.servers.append("agent")
    assert failures(figures, course) == why


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.timeout(300)
def test_short_soak_fails_only_because_it_is_short(tmp_path: Path) -> None:
    soak.run(soak.parse_options(["--seconds", "75", "--rate", "1.5", "--operations", "1000"]), tmp_path)
    assert not soak.judge(tmp_path)
    figures = Figures.read(tmp_path / "figures.json")
    *others, resources = checks(figures, msgspec.json.decode((tmp_path / "course.json").read_bytes(), type=Course))
    assert [check for check in others if not check.passed] == []
    assert "node 4 must be observed" in resources.text
    assert "recorder 4 must be observed" in resources.text
    last = next(each for each in reversed(figures.used) if each.process == "node 4")
    assert min(last.memory, last.descriptors, last.journal, last.files) > 0
