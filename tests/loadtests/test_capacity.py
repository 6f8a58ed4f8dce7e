"""The capacity model of docs/operations/capacity.md."""

from __future__ import annotations

import math
import random
import re
import shlex
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from holdfast.cluster import Shape
from holdfast_cli.bench import Mode, Report, Spec
from holdfast_cli.bench.report import CpuCost, Machine
from holdfast_cli.bench.work import ServerWork
from holdfast_common.protocol.limits import NODES_MAX, POOL_FIRST_GROUPS_MAX
from loadtests.bench import CYCLES
from loadtests.capacity import __main__ as command
from loadtests.capacity import check, fitting, tables
from loadtests.capacity.layouts import DEPLOYED, WORTH_A_CLUSTER, Layout, Links, Plan, Planner
from loadtests.capacity.model import REPLICAS, Clients, Model, Prices, Timing, batches_per_call, gathered
from loadtests.harness.tables import Recorded
from loadtests.measure import pages
from loadtests.measure.results import ROOT, Results
from loadtests.steady.cases import PUBLISHED, Case, Interface
from loadtests.steady.results import BURST_COLUMNS, Measured

US = 1e-6
ROUTER = Prices(operation=2 * US, batch=60 * US, request=200 * US, second=0.01)
MODEL = Model(
    Timing(0.0015, 0.2, 0.4),
    generator=Prices(operation=5 * US, batch=50 * US),
    routers=dict.fromkeys(Interface, ROUTER) | {Interface.HTTP: ROUTER._replace(operation=400 * US, batch=0)},
    replica=Prices(operation=15 * US, batch=12 * US, entry=100 * US, sync=150 * US, second=0.02),
    leader=Prices(batch=20 * US, request=80 * US, entry=200 * US),
)
PLANNER = Planner(MODEL, Links(), Links())


def measured(shape: Shape, case: Case) -> Measured:
    """Return the measurement that matches ``MODEL`` exactly."""
    sent = case._replace(at_once=1) if case.is_split else case
    found, rate = MODEL.on_one_machine(shape, sent, cores=2), case.operations_per_s
    sizes = [found.work.operations / each for each in found.work[1:]]
    leader = found.nodes / REPLICAS + MODEL.leader.cores(found.work, 2 / 3) if shape.groups == 1 else 0.0
    used_us = [cores / rate / US for cores in (found.clients, 0.0, found.routers, found.nodes, leader)]
    return Measured(case, shape.groups, *sizes, rate / found.syncs / REPLICAS, *used_us)


def test_fit_to_the_published_loads_recovers_a_model_for_other_layouts() -> None:
    fitted = fitting.fit(tuple(measured(shape, case) for shape, cases in PUBLISHED.items() for case in cases), 2)
    for shape, case in (*check.LAYOUTS.items(), (Shape(groups=2), Case(500, interface=Interface.HTTP))):
        ours, true = (each.on_one_machine(shape, case, cores=2) for each in (fitted, MODEL))
        assert (ours.routers, ours.nodes) == pytest.approx((true.routers, true.nodes), rel=0.05)


def test_split_load_sets_the_price_of_a_batch_for_nodes_but_not_for_routers() -> None:
    rows = [measured(shape, case) for shape, cases in PUBLISHED.items() for case in cases]
    changed = [row._replace(routers_us=1.0, nodes_us=row.nodes_us + 30) if row.case.is_split else row for row in rows]
    usual, dearer = (fitting.fit(tuple(each), 2) for each in (rows, changed))
    assert dearer.replica.batch > usual.replica.batch > 0
    assert dearer.routers == usual.routers


def test_founded_cluster_grows_to_one_node_for_every_replica() -> None:
    layout, rate = PLANNER._replace(groups=2).fastest(3)
    assert (layout.pools, layout.groups, layout.nodes) == (1, 2, 2)
    assert rate > PLANNER.rate_of(DEPLOYED)


def test_bursts_move_the_price_of_a_request_out_of_that_of_an_entry() -> None:
    def row(requests: int, entries: int) -> list[str]:
        follower_us = 500 + 10 * requests + 250 * entries
        return [*map(str, (requests, entries, follower_us + 120 * requests + 200 * entries, 2 * follower_us))]

    bursts = Recorded("", 0, list(BURST_COLUMNS), [row(1, 1), row(4, 1), row(16, 2)])
    priced = fitting.with_request_prices(MODEL, bursts)
    assert (priced.replica.request, priced.replica.entry) == pytest.approx((10 * US, 90 * US))
    assert (priced.leader.request, priced.leader.entry) == pytest.approx((120 * US, 160 * US))


def test_deploys_groups_carry_more_on_three_machines_than_further_groups() -> None:
    planner = tables.planner_of(Results.load())
    deployed, *others = (planner._replace(groups=groups).fastest(3)[1] for groups in tables.GROUP_COUNTS)
    assert deployed >= max(others)


def test_fitted_prices_are_never_negative() -> None:
    assert fitting.least_squares([([1, 1], 2.0), ([1, 2], 1.0)])[1] == 0


def test_call_is_split_into_a_batch_for_each_of_its_groups() -> None:
    assert [round(batches_per_call(10, groups), 1) for groups in (1, 2, 40)] == [1, 2, 8.9]


@pytest.mark.parametrize("arrivals_per_s", [20, 200, 2000])
def test_gathered_rate_matches_a_simulated_sender(arrivals_per_s: int) -> None:
    chance, now, sent_at, messages = random.Random(0), 0.0, -1.0, 0
    for _ in range(20_000):
        now += chance.expovariate(arrivals_per_s)
        if now > sent_at:
            sent_at, messages = max(now, sent_at + 0.005), messages + 1
    assert gathered(arrivals_per_s, 0.005) == pytest.approx(messages / now, rel=0.03)


def test_agents_fill_their_batches_only_in_small_pools() -> None:
    small, large = (MODEL.work(tables.AGENTS, 5000 * groups, groups, 3, 0.8) for groups in (2, 200))
    assert small.operations / small.batches > 5
    assert large.operations / large.batches < 1.1


def test_reserve_covers_the_lost_leaders_and_clients_but_no_further_follower() -> None:
    def busiest(**prices: object) -> float:
        free = MODEL._replace(routers={Interface.SDK: Prices()}, replica=Prices(), leader=Prices())
        return max(Planner(free._replace(**prices), Links(), Links()).usage(Layout(3, 1, 1, 1, 6), 6000))

    each = Prices(operation=100 * US)
    assert busiest(replica=each) == pytest.approx(0.6)
    assert busiest(leader=each) == busiest(routers={Interface.SDK: each}) == pytest.approx(0.3)


def test_busy_limits_a_cluster_that_has_all_its_machines() -> None:
    free = MODEL._replace(routers={Interface.SDK: Prices(operation=110 * US)}, replica=Prices(), leader=Prices())
    rates = [Planner(free, Links(), Links(), Plan(busy=busy)).rate_of(DEPLOYED) for busy in (0.4, 0.7)]
    assert rates == [10_000, 14_000]  # Three routers at 0.4 of a core, and two at 0.8.


def test_further_pools_have_no_more_groups_than_a_new_pool_may() -> None:
    layout, _ = PLANNER._replace(plan=Plan(growth=200, pools_max=2), clients=Clients(at_once=1000)).fastest(3)
    assert layout.pools == 1 or layout.groups <= POOL_FIRST_GROUPS_MAX


def test_planner_understates_no_measured_router_of_several_groups() -> None:
    results = Results.load()
    prices = tables.planner_of(results).model.routers[Interface.SDK]
    for row in (row for row in fitting.measured_of(results) if row.groups > 1):
        idle_s = prices.second * row.case.routers / row.case.operations_per_s
        planned_s = prices.operation + prices.batch / row.per_batch + prices.request / row.per_request + idle_s
        assert planned_s / US >= row.routers_us - 0.01


def test_smallest_layout_carries_its_load_and_has_groups_to_grow() -> None:
    layout, clusters = PLANNER.smallest(5e5)
    assert clusters == 1
    assert max(PLANNER.usage(layout, 5e5)) <= Plan().busy
    assert layout.nodes + layout.routers < Plan().cores
    assert layout.pools * layout.groups >= Plan().growth * layout.machines * layout.nodes
    assert PLANNER.fastest(layout.machines - 1)[1] < 5e5


def test_tiny_load_gets_three_machines_with_one_node_and_router_each() -> None:
    assert PLANNER.smallest(10) == (Layout(3, 1, 1, 1, 2), 1)


def test_small_pools_carry_more_calls_than_one_pool() -> None:
    any_pools = PLANNER._replace(clients=Clients(at_once=10))
    one_pool = any_pools._replace(plan=Plan(pools_max=1))
    assert one_pool.fastest(3)[0].pools == 1
    assert any_pools.fastest(3)[1] > 1.2 * one_pool.fastest(3)[1]


def test_load_beyond_the_limits_of_a_cluster_is_divided_among_several() -> None:
    layout, clusters = PLANNER.smallest(1e7)
    assert clusters > 1
    assert layout.machines * layout.nodes <= NODES_MAX
    assert max(PLANNER.usage(layout, 1e7 / clusters)) <= Plan().busy


def test_further_cluster_is_planned_if_it_saves_many_machines() -> None:
    planner = tables.planner_of(Results.load())._replace(clients=Clients(at_once=10))
    (third, thirds), (whole, clusters) = planner.smallest(1e6), planner.smallest(3e6)
    assert clusters * whole.machines <= WORTH_A_CLUSTER * 3 * thirds * third.machines


def test_idle_costs_are_extended_by_their_slopes_in_nodes_and_routers() -> None:
    rows = [[*map(str, (nodes, routers, 1 + nodes + 2 * routers))] for nodes in (3, 6) for routers in (1, 4)]
    links = Links.of(Recorded("", 0, ["nodes", "routers", "router"], rows), "router")
    assert links.cores(Layout(5, 4, 1, 1, 20)) == pytest.approx(0.3)


def test_published_predictions_are_those_of_the_present_model() -> None:
    """A model that has changed since its check must be checked again, on new layouts."""
    results = Results.load()
    published = results.benchmarks[fitting.CHECK].table(check.TITLE).numbers(check.PREDICTED)
    assert published == pytest.approx([sum(check.predict(results, *each)) for each in check.LAYOUTS.items()], abs=1)
    assert PUBLISHED.keys().isdisjoint(check.LAYOUTS)


@pytest.mark.parametrize(
    "file",
    [
        "docs/operations/capacity.md",
        "docs/operations/deploy.md",
        "docs/operations/kubernetes.md",
        "infra/helm/holdfast/values.yaml",
        "infra/helm/holdfast/templates/NOTES.txt",
    ],
)
def test_pages_and_chart_give_the_same_advice_as_init(file: str) -> None:
    text = re.sub(r"[\s#*]+", " ", (ROOT / file).read_text())
    assert re.search("two (groups )?for every machine", text)


def test_first_layout_is_the_cluster_that_the_manual_founds() -> None:
    for page in ("deploy", "kubernetes"):
        text = (ROOT / f"docs/operations/{page}.md").read_text()
        assert re.findall(r"holdfast init .*--groups (\d+)", text) == [str(DEPLOYED.groups)]


def test_deploy_page_runs_the_processes_of_the_best_layout_for_three_machines() -> None:
    layout, _ = tables.planner_of(Results.load())._replace(groups=DEPLOYED.groups).fastest(REPLICAS)
    counts = re.findall(r"`processes = (\d+)` under", (ROOT / "docs/operations/deploy.md").read_text())
    assert list(map(int, counts)) == [layout.nodes, layout.routers]


def bench_file(folder: Path, callers: float, router_us: float, nodes_us: float) -> str:
    cost = CpuCost(10.0, router_us, nodes_us, 10 + router_us + nodes_us)
    report = Report(
        Spec(Mode.CYCLE, 1.0, int(callers), 1), 10, 10.0, None, None, None, cost, ServerWork(1.0, 0.5, 1.0, 1.0, 500.0),
        {}, 3, 2, Machine("a processor", 2, 4.0, "Linux", "3.11"), "abc", "today",
    )  # fmt: skip
    (file := folder / "bench.json").write_bytes(msgspec.json.encode([report]))
    return str(file)


def test_bench_scales_the_costs_to_its_machine(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    saved = Results.load().benchmarks[fitting.BENCH].table(CYCLES)
    callers, router_us, nodes_us = (saved.numbers(column)[0] for column in ("callers", "router", "nodes"))
    machines = []
    for words in ([], ["--bench", bench_file(tmp_path, callers, 3 * router_us, 2 * nodes_us)]):
        command.main(["--operations-per-s", "3e5", *words])
        printed = capsys.readouterr().out
        machines.append(math.prod(map(int, printed.splitlines()[2].split("|")[3].split("clusters of"))))
    assert "routers by 3.00, and nodes by 2.00" in printed
    assert machines[1] >= 1.8 * machines[0]


def test_bench_without_a_saved_concurrency_level_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="one client process with one of"):
        command.main(["--bench", bench_file(tmp_path, 7, 1.0, 1.0)])


def test_keep_stores_the_results_of_bench_which_then_scale_no_other_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    page, file = tmp_path / "page.md", tmp_path / "results.json"
    page.write_text("<!-- results: bench -->\nold\n<!-- end -->\n")
    Results.load().save(file)
    monkeypatch.setattr(command, "FILE", file)
    monkeypatch.setattr(pages, "outdated", lambda _: [page])
    words = ["--operations-per-s", "1e3", "--bench", bench_file(tmp_path, 1, 300.0, 1100.0)]
    command.main([*words, "--keep"])
    assert "commit abc, 2 cores of a processor" in page.read_text()
    assert fitting.measured_of(Results.load(file)) == fitting.measured_of(Results.load())
    with pytest.raises(SystemExit, match="of one processor"):
        command.main(words)


def test_plan_follows_its_options(capsys: pytest.CaptureFixture[str]) -> None:
    words = "--unbatched --busy 1 --cores 1 --bytes-each 80"
    command.main([*words.split(), "--process-mb", "100", "--hold-s", "1", "--operations-per-s", "1e3"])
    assert "| 1,000 | 3 |" in capsys.readouterr().out


@pytest.mark.parametrize(
    "words",
    [
        "--operations-per-s 0",
        "--operations-per-s 1e12",
        "--busy 0.001",
        "--hold-s nan",
        "--busy 2",
        "--growth 0.3",
        "--groups 0",
        "--bench /no",
        "--interface http --at-once 2",
    ],
)
def test_invalid_capacity_option_exits_with_an_error(words: str) -> None:
    with pytest.raises(SystemExit) as ended:
        command.main(words.split())
    assert ended.value.code not in (0, None)


def test_commands_on_the_capacity_page_run_and_mark_their_results(capsys: pytest.CaptureFixture[str]) -> None:
    page = (ROOT / "docs/operations/capacity.md").read_text()
    lines = re.findall(r"(?m)^\.venv/bin/python -m loadtests\.capacity (.*)$", page)
    for line in lines:
        command.main(shlex.split(line))
    assert capsys.readouterr().out.count("Extrapolated.") == len(lines) > 0


@pytest.mark.parametrize(
    ("name", "file"),
    [
        ("load-levels", "docs/operations/capacity.md"),
        ("batches", "docs/operations/capacity.md"),
        ("million", "loadtests/RESULTS.md"),
    ],
)
def test_each_command_below_a_table_prints_its_row(name: str, file: str, capsys: pytest.CaptureFixture[str]) -> None:
    page = (ROOT / file).read_text()
    [block] = (each[0] for each in pages.BLOCK.finditer(page) if each["name"] == name)
    _, *rows = re.findall(r"(?m)^\| .*", block)
    for row, line in zip(rows, re.findall(r"loadtests\.capacity (.*)", block), strict=True):
        command.main(line.split())
        assert capsys.readouterr().out.splitlines()[2].split("|")[2:6] == row.split("|")[2:6]


def test_planner_needs_none_of_the_packages_for_tests() -> None:
    missing = dict.fromkeys(("psutil", "httpx", "pytest", "matplotlib", "numpy", "locust"))
    program = f"import sys; sys.modules.update({missing}); import loadtests.capacity.__main__"
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True, timeout=60)
