"""A short run of ``make bench``, its option checks, and the counts that it reports per cycle."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import msgspec
import pytest

from holdfast.cluster import ClusterStatus
from holdfast.cluster.status import GroupStatus, NodeStatus, RouterStatus
from holdfast_cli.bench import Mode, Report
from holdfast_cli.bench.processes import IoCounters
from holdfast_cli.bench.work import ServerCounters
from loadtests import bench
from loadtests.harness import flames

OPTIONS = "--concurrency 1 8 --contended 2 --repetitions 2 --seconds 0.3"


@pytest.mark.usefixtures("cold")
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the CPU time of other processes")
@pytest.mark.long
def test_bench_saves_every_repetition_and_prints_medians(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bench, "FLAME_CONCURRENCY", 1)
    kept, flames = tmp_path / "kept" / "bench.json", tmp_path / "flames"
    # Only root may trace processes that are not its own children.
    bench.main([*OPTIONS.split(), "--json", str(kept), *(["--flame", str(flames)] if os.geteuid() == 0 else [])])
    shown = capsys.readouterr().out
    reports = msgspec.json.decode(kept.read_bytes(), type=list[Report])
    loads = [(report.spec.mode, report.spec.concurrency) for report in reports]
    assert loads == 2 * [(Mode.CYCLE, 1), (Mode.CYCLE, 8), (Mode.CONTENDED, 2)], (
        "each repetition runs all loads in turn"
    )
    assert all(report.cycles and report.errors == {} and report.work is not None for report in reports)
    alone = [report.work for report in reports if report.spec == reports[0].spec]
    assert all(work is not None and 0.7 < (work.operations_per_entry or 0) < 1.3 for work in alone)
    assert shown.count("\n|       8 |") == 2, "one row for the cycles, and one for their work"
    assert "hand-over p50" in shown
    if os.geteuid() == 0:
        drawn = sorted(flames.iterdir())
        assert [each.name for each in drawn] == ["node-1.svg", "node-2.svg", "node-3.svg", "router.svg"]
        assert all("<svg" in each.read_text() for each in drawn)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--repetitions", "0"], "--repetitions and --processes must be at least 1"),
        (["--processes", "-1"], "--repetitions and --processes must be at least 1"),
        (["--concurrency", "0"], "concurrency must be between 1 and 100000, got 0"),
        (["--seconds", "0"], "seconds must be between 0.1 and 3600, got 0"),
    ],
)
def test_invalid_bench_option_is_rejected_before_the_cluster_starts(
    words: list[str], said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        bench.parse_options(words)
    assert said in capsys.readouterr().err


def test_flame_option_without_py_spy_explains_how_to_install_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(flames, "PY_SPY", tmp_path / "py-spy")
    with pytest.raises(SystemExit):
        bench.parse_options(["--flame", str(tmp_path)])
    assert "pip install py-spy" in capsys.readouterr().err


def counts(at: float, *, pid: int = 7, up: bool = True, commit: int = 0, messages: int = 0) -> ServerCounters | None:
    groups = [GroupStatus(group, "leader", 1, 1, ready=True, commit=commit) for group in (0, 1)]
    nodes = [
        NodeStatus(number, up, pid=pid + number, received=messages, syncs=commit, groups=groups) for number in (1, 2)
    ]
    counted = ServerCounters.from_status(ClusterStatus(RouterStatus("", 5, messages), nodes, whole=True), None)
    return None if counted is None else msgspec.structs.replace(counted, at=at, io=IoCounters(4 * commit, 100 * commit))


def test_server_counters_are_divided_by_the_number_of_lock_cycles_measured() -> None:
    before, after = counts(10.0, commit=50, messages=1000), counts(12.0, commit=150, messages=1300)
    assert before is not None
    assert after is not None
    work = before.work_until(after, 1000.0)
    # The window has 2,000 cycles, and 100 entries in the only shard group on each of two nodes.
    assert work is not None
    assert (work.operations_per_entry, work.syncs, work.messages) == (40.0, 0.1, 0.45)
    assert (work.calls, work.written_bytes) == (0.2, 5.0)
    assert before.work_until(after, 0.0) is None


def test_server_counters_are_omitted_if_a_node_was_down_or_restarted() -> None:
    before = counts(10.0, commit=50, messages=1000)
    assert before is not None
    assert counts(12.0, up=False) is None, "a node did not respond"
    restarted, reconnected = counts(12.0, pid=8, commit=150, messages=1300), counts(12.0, commit=150, messages=900)
    assert restarted is not None
    assert reconnected is not None
    assert before.work_until(restarted, 1000.0) is None
    assert before.work_until(reconnected, 1000.0) is None
