"""The capacity model of docs/operations/capacity.md."""

from __future__ import annotations

import shlex
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from holdfast.bench import Mode, Report, Spec
from holdfast.bench.report import CpuPerCycle, Machine
from holdfast.bench.work import ServerWork
from loadtests import capacity
from loadtests.capacity import Cost, Costs, Plan, Point
from loadtests.capacity import __main__ as command
from loadtests.harness.tables import Recorded
from loadtests.measure import pages
from loadtests.measure.results import ROOT, Result, Results

COSTS = Costs(Cost(7, 70), Cost(0.6, 140), Cost(6, 750))


def point(at_once: int) -> Point:
    """Return a measurement that matches ``COSTS`` exactly. Its costs are per cycle, which is two operations."""
    together = at_once / 4
    client, router, nodes = (2 * cost.of(together) for cost in (COSTS.client, COSTS.router, COSTS.nodes))
    return Point(together, client, router, nodes)


MEASURED = [point(at_once) for at_once in (4, 64, 1024)]


def test_fitted_model_separates_the_cost_per_operation_from_the_cost_per_log_entry() -> None:
    found = capacity.costs_of(MEASURED)
    for tier, made in ((found.client, COSTS.client), (found.router, COSTS.router), (found.nodes, COSTS.nodes)):
        assert tier.each == pytest.approx(made.each)
        assert tier.batch == pytest.approx(made.batch)
        assert tier.of(10) == pytest.approx(made.each + made.batch / 10)


def test_fleet_has_enough_cores_for_its_operations() -> None:
    plan = Plan(per_section=10, per_frame=70, per_entry=75, busy=0.5, cores=8, gather_ms=100, bytes_each=100)
    fleet = capacity.fleet(COSTS, plan, 1e6)
    assert fleet.nodes == 32, "16 us each, of cores that are half busy"
    assert fleet.routers == 6, "2.6 us each"
    assert (fleet.groups, fleet.pools, fleet.machines) == (32, 1, 5)
    assert fleet.client_cores == 14
    assert fleet.syncs_per_machine_s == pytest.approx(1e6 / 75 * 3 / 5)
    assert fleet.memory_gb_per_machine == pytest.approx((38 * 0.3 + 10.5) / 5), "5 million locks on three replicas"


def test_pool_size_is_limited_by_the_time_to_gather_a_batch_for_one_shard_group() -> None:
    plan = Plan()
    most = capacity.largest_pool(COSTS, plan)
    assert capacity.fleet(COSTS, plan, 0.95 * most).pools == 1
    assert capacity.fleet(COSTS, plan, 9.5 * most).pools == 10
    assert "| 65 in 2 clusters |" in capacity.fleet_table(COSTS, plan, [64.5 * most])
    slower = capacity.largest_pool(COSTS, msgspec.structs.replace(plan, gather_ms=2 * plan.gather_ms))
    assert slower == pytest.approx(2 * most)


def test_rate_of_three_machines_is_the_highest_that_needs_no_fourth() -> None:
    rate = capacity.rate_of_three_machines(COSTS, Plan())
    assert [capacity.fleet(COSTS, Plan(), each).machines for each in (rate, 1.1 * rate)] == [3, 4]


def test_idle_costs_are_extended_by_their_slopes_in_nodes_and_routers(monkeypatch: pytest.MonkeyPatch) -> None:
    columns = ["nodes", "routers", "% of a core: meta leader", "other node", "router"]
    rows = [[*map(str, (n, r, n + 2 * r, n, r))] for n in (3, 6) for r in (1, 4)]
    results = Results(Results.load().setup, {"links": Result("", 0, [Recorded("", 0, columns, rows)])})
    monkeypatch.setattr(capacity, "points_of", lambda _: MEASURED)
    of = capacity.fleet(COSTS, Plan(), 2e6)
    assert capacity.idle_table(results).endswith(f"| {of.nodes + 2 * of.routers} | {of.nodes} | {of.routers} |")


def test_smallest_fleet_has_three_nodes_and_two_routers() -> None:
    fleet = capacity.fleet(COSTS, Plan(), 10.0)
    assert (fleet.nodes, fleet.routers, fleet.machines) == (3, 2, 3)


def report(at_once: int, total_us: float, processes: int = 1) -> Report:
    work = ServerWork(at_once / 4, 0.5, 1.0, 1.0, 500.0)
    cost = CpuPerCycle(10.0, 5.0, total_us, 15 + total_us)
    return Report(
        Spec(Mode.CYCLE, 1.0, at_once, processes), 10, 10.0, None, None, None, cost, work, {}, 3, 2,
        Machine("a processor", 2, 4.0, "Linux", "3.11"), "abc", "today",
    )  # fmt: skip


def test_model_is_fitted_to_the_medians_of_one_client_process(tmp_path: Path) -> None:
    bench = tmp_path / "bench.json"
    reports = [report(4, 100.0), report(4, 3000.0), report(4, 1100.0), report(64, 50.0), report(64, 1.0, processes=2)]
    bench.write_bytes(msgspec.json.encode(reports))
    assert capacity.points_of(capacity.bench_results(bench)) == [
        Point(1.0, 10.0, 5.0, 1100.0),
        Point(16.0, 10.0, 5.0, 50.0),
    ]


def test_keep_makes_the_results_of_bench_the_default_and_updates_the_page(tmp_path, monkeypatch, capsys) -> None:
    bench, page = tmp_path / "bench.json", tmp_path / "page.md"
    bench.write_bytes(msgspec.json.encode([report(4, 1100.0), report(64, 50.0)]))
    page.write_text("<!-- results: costs -->\nold\n<!-- end -->\n")
    monkeypatch.setattr(command, "FILE", tmp_path / "results.json")
    monkeypatch.setattr(pages, "PAGES", [page])
    command.main(["--bench", str(bench), "--keep"])
    kept = capsys.readouterr().out
    command.main([])
    assert kept.startswith(capsys.readouterr().out)
    assert "commit abc, 2 cores of a processor" in page.read_text()


def test_leader_of_a_group_has_a_third_of_the_cost_of_three_nodes() -> None:
    assert "| leader of one group | 310,000 |" in capacity.core_table(MEASURED), "3 / (6 + 750 / 200) per microsecond"


@pytest.mark.parametrize("words", ["--operations-per-s 0", "--busy 2", "--bench /nowhere"])
def test_invalid_capacity_option_exits_with_an_error(words: str) -> None:
    with pytest.raises(SystemExit) as ended:
        command.main(words.split())
    assert ended.value.code not in (0, None)


def test_bench_results_with_one_concurrency_level_are_rejected(tmp_path: Path) -> None:
    path = tmp_path / "bench.json"
    path.write_bytes(msgspec.json.encode([report(4, 100.0)]))
    with pytest.raises(SystemExit, match="at least 2 concurrency levels"):
        command.main(["--bench", str(path)])


def test_first_command_on_the_capacity_page_runs() -> None:
    line = next(
        line
        for line in (ROOT / "docs/operations/capacity.md").read_text().splitlines()
        if line.startswith(".venv/bin/python -m")
    )
    words = [sys.executable, *shlex.split(line)[1:]]
    done = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, timeout=50, check=False)
    assert done.returncode == 0, done.stderr
    assert "| 1,000,000 |" in done.stdout
