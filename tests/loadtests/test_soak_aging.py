"""The verdict of the aging soak on constructed results, and a short real run."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from loadtests.locust.run import ROOT
from loadtests.soak.aging.turnover import USES
from loadtests.soak.aging.verdict import RESULTS, Results, Round, Usage, checks

Curve = Callable[[int], float]


def results_of(
    process: str = "router", resource: str = "memory", curve: Curve = lambda _: 9, rate: int = 50
) -> Results:
    """Return a run with ``rate`` connections per second, in which ``curve`` maps their number to the resource."""
    rounds = [
        Round(
            count / rate,
            {"sdk hold": count // 10, "http hold": count - count // 10},
            {process: msgspec.structs.replace(Usage(100, 50, 5), **{resource: curve(count)})},
        )
        for count in range(5000, 200_001, 5000)
    ]
    return Results(200_000, rounds, {"http hold": 9}, {"http hold": "a timeout"}, leader_changes=20, exports=100)


def failures(results: Results) -> str:
    return "\n".join(check.text for check in checks(results) if not check.passed)


LEVEL: dict[str, tuple[str, str, Curve]] = {
    "cache that fills in the first half": ("router", "memory", lambda count: min(count, 100_000) / 100),
    "sawtooth": ("router", "memory", lambda count: 100 + count % 15_000 / 2000),
    "threads that come and go": ("node 1", "threads", lambda count: 3 + count % 3),
}
GROWING: dict[str, tuple[str, str, Curve]] = {
    "120 bytes for each connection": ("router", "memory", lambda count: 4000 + count * 120 / 2**20),
    "leak that begins late": ("agent", "memory", lambda count: max(count - 170_000, 0) / 1000),
    "leak into memory that was free": ("router", "live", lambda count: 80 + count / 5000),
    "fragmentation": ("node 1", "pinned", lambda count: 100 + count / 2000),
    "leak below scattered peaks": ("router", "memory", lambda count: count / 3000 + count % 15_000 / 1000),
    "one export in each round": ("node 2", "memory", lambda count: 3 * count / 5000),
    "one descriptor in each round": ("router", "descriptors", lambda count: count // 5000),
    "one thread in each round": ("recorder 1", "threads", lambda count: count // 5000),
}


@pytest.mark.parametrize("rate", [10, 1000])
@pytest.mark.parametrize("name", [*LEVEL, *GROWING])
def test_only_growing_curves_fail_at_any_speed(name: str, rate: int) -> None:
    process, resource, curve = (LEVEL | GROWING)[name]
    found = failures(results_of(process, resource, curve, rate))
    assert found.partition(" rose by ")[0] == (f"{process}: {resource}" if name in GROWING else "")


@pytest.mark.parametrize(("rate", "passes"), [(1000, True), (50, False)])
def test_node_may_grow_for_clients_only_until_it_forgets_them(rate: int, passes: bool) -> None:
    assert (failures(results_of("node 1", "memory", lambda count: 1.5 * count / 10_000, rate)) == "") is passes


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"rounds": []}, "0 connections were served"),
        ({"connections": 300_000}, "at least 300,000 wanted"),
        ({"failed": {"http hold": 1801}}, "http hold failed 1,801 times, last with a timeout"),
        ({"leader_changes": 0}, "0 forced changes"),
        ({"exports": 0}, "0 accepted exports"),
        ({"troubles": ["router.log has a traceback"]}, "router.log has a traceback"),
    ],
)
def test_incomplete_run_fails(fields: dict[str, object], why: str) -> None:
    assert why in failures(msgspec.structs.replace(results_of(), **fields))


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.timeout(600)
def test_short_run_serves_every_use_and_fails_for_its_length(tmp_path: Path) -> None:
    for words in (["--connections", "600", "--out"], ["--again"]):
        command = [sys.executable, "-m", "loadtests.soak", *words, str(tmp_path)]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
        assert done.returncode == 1
        assert "600 connections were served, at least 200,000 wanted" in done.stdout, done.stdout + done.stderr
    results = msgspec.json.decode((tmp_path / RESULTS).read_bytes(), type=Results)
    assert results.troubles == []
    assert results.rounds[-1].served.keys() == set(map(" ".join, USES))
    assert {"router", "node 3", "recorder 3", "agent"} <= results.rounds[-1].used.keys()
    assert all(
        0 < each.live < each.memory and 0 < each.pinned < each.memory and each.types
        for each in results.rounds[-1].used.values()
    )
