"""The ratios, tables and chart of a comparison, calculated from synthetic samples."""

from __future__ import annotations

from xml.etree import ElementTree

import msgspec
import pytest

from holdfast_cli.bench.report import Machine, Quantiles
from loadtests.compare.chart import svg
from loadtests.compare.load_processes import LoadFailed
from loadtests.compare.measuring import Cell, Gap, Sample, gap_of, shares
from loadtests.compare.messages import Mode, Part
from loadtests.compare.peers.base import Kind, Shape
from loadtests.compare.peers.holdfast_cluster import ALONE, BY_AGENT
from loadtests.compare.results import Comparison, FailOvers, HandOffs, ratios
from loadtests.compare.runner import Options, cells_of, single_caller_cells
from loadtests.compare.summaries import best_table, process_table, rate_table
from loadtests.compare.tables import tables
from loadtests.harness.servers import Fault
from loadtests.harness.spread import Spread
from loadtests.harness.tables import Recorded
from tests.support.optional import module, needs

TITLES = {"holdfast": "Holdfast", "etcd": "etcd & co"}


def sample(cycles_per_s: float, *, servers_us: float = 100.0, clients_us: float = 50.0, p50: float = 2.0) -> Sample:
    times = Quantiles(p50, 2 * p50, 3 * p50)
    return Sample(cycles_per_s, times, times, servers_us, clients_us, 0.0, 0.0, {})


def rows_of(found: Comparison) -> list[list[str]]:
    return [row for table in tables(found, TITLES) for row in Recorded.of(table).rows]


@pytest.fixture
def found() -> Comparison:
    made = Comparison(Machine("a processor", 2, 8.0, "Linux", "3.11"), "abc", "2026-01-01T00:00:00", 4.0, 3)
    made.cycles_of("holdfast", "SDK", Cell(1)).samples += [sample(400, p50=1.0), sample(500, p50=1.0), None]
    made.cycles_of("holdfast", "SDK", Cell(64)).samples += [sample(9000), sample(12000), sample(30000)]
    made.cycles_of("holdfast", "SDK", Cell(64, 2)).samples += [sample(10000), sample(11000), sample(15000)]
    made.cycles_of("etcd", "lock service", Cell(1)).samples += [sample(100), sample(100), sample(100)]
    made.cycles_of("etcd", "lock service", Cell(64)).samples += [
        sample(1000, servers_us=1000.0),
        None,
        sample(1500, servers_us=500.0, clients_us=100.0),
    ]
    return made


def test_ratios_are_taken_within_each_repetition(found: Comparison) -> None:
    (ratio,) = ratios(found)
    # The best results give 10,000 / 1,000, then 12,000 / 100 (etcd's better cell failed), then 30,000 / 1,500.
    assert ratio.throughput_best == Spread(20.0, 10.0, 120.0)
    assert ratio.throughput[1] == Spread(4.5, 4.0, 5.0)
    assert ratio.throughput[64] == Spread(15.0, 10.0, 20.0)
    assert ratio.acquire_p50[1] == Spread(0.5, 0.5, 0.5)
    assert ratio.throughput_apart == {}


def test_cpu_ratio_compares_the_lowest_cost_of_each_service(found: Comparison) -> None:
    (ratio,) = ratios(found)
    assert ratio.cpu[64] == Spread.of([150 / 1050, 150 / 600])


def test_ratio_of_server_costs_ignores_the_client_cpu_time_of_the_other_service(found: Comparison) -> None:
    (ratio,) = ratios(found)
    # In its cheapest cell, etcd takes 100 µs per cycle, so two cores could serve 20,000 cycles per second.
    assert ratio.throughput_servers == Spread(0.6, 0.5, 1.5)


def test_hand_off_ratio_uses_the_shortest_common_hold_time(found: Comparison) -> None:
    found.hand_offs += [
        HandOffs("holdfast", "SDK", 0.02, [[0.001, 0.002, 0.003]]),
        HandOffs("holdfast", "SDK", 0.15, [[0.008]]),
        HandOffs("etcd", "lock service", 0.02, [[0.08]]),
        HandOffs("etcd", "lock service", 0.15, [[0.004]]),
    ]
    (ratio,) = ratios(found)
    assert ratio.hand_off_p50 is not None
    assert ratio.hand_off_p50.median == pytest.approx(0.025)


def test_failover_ratio_uses_the_longest_gap_of_a_single_client(found: Comparison) -> None:
    found.fail_overs += [
        FailOvers("holdfast", "SDK", Fault.KILL, [Gap(0.01, 0.2)]),
        FailOvers("holdfast", "SDK", Fault.STOP, [Gap(0.5, 0.9)]),
        FailOvers("etcd", "any", Fault.KILL, [Gap(0.9, 1.0)]),
    ]
    (ratio,) = ratios(found)
    assert ratio.gaps == {Fault.KILL: pytest.approx(0.2)}


def test_comparison_without_holdfast_has_no_ratios(found: Comparison) -> None:
    found.cycles = [cycles for cycles in found.cycles if cycles.peer != "holdfast"]
    assert ratios(found) == []


def test_failover_gap_counts_only_intervals_that_end_after_the_fault() -> None:
    # The first worker's longest interval is before the kill. The second worker's interval spans the kill.
    gap = gap_of([[0.0, 3.0, 3.5, 4.25, 5.0], [2.5, 5.5]], fault_at=4.0, until=5.5)
    assert gap == Gap(0.75, 3.0)


@pytest.mark.parametrize("waiting", [[3.5], [6.5, 7.0]], ids=["never granted again", "first granted after the fault"])
def test_failover_gap_counts_a_wait_that_crosses_an_end_of_the_measurement(waiting: list[float]) -> None:
    assert gap_of([[3.0, 4.0, 5.0, 6.0, 7.0], waiting], fault_at=4.0, until=7.0) == Gap(1.0, 3.5)


def test_failover_without_a_later_grant_is_an_error() -> None:
    with pytest.raises(LoadFailed):
        gap_of([[0.0, 1.0], [0.5, 1.5]], fault_at=2.0, until=3.0)


@pytest.mark.parametrize(
    ("clients_max", "apart", "clients"), [(1, False, [1, 1]), (6, False, [5, 5]), (6, True, [5, 5]), (1, True, [5, 5])]
)
def test_workers_are_spread_over_processes_and_clients(clients_max: int, apart: bool, clients: list[int]) -> None:
    kind = Kind("any", "any", clients_max=clients_max)
    parts = shares(Part(Mode.CYCLE, "any", threads=False, target={}, run="r"), kind, Cell(10, 2, apart))
    assert [(part.first_worker, part.workers) for part in parts] == [(0, 5), (5, 5)]
    assert [part.clients for part in parts] == clients


def test_loads_respect_the_worker_limit_and_the_minimum_per_process() -> None:
    options = Options(concurrency=(1, 64, 256, 1024), processes=(1, 2))
    cells = list(cells_of(Kind("any", "any", workers_max=256), options))
    assert cells == [
        Cell(1),
        Cell(64),
        Cell(64, 1, apart=True),
        Cell(64, 2),
        Cell(64, 2, apart=True),
        Cell(256),
        Cell(256, 2),
    ]
    program = Kind("any", "any", shape=Shape.PROGRAM)
    assert list(cells_of(program, options)) == [Cell(1), Cell(64), Cell(64, apart=True), Cell(256), Cell(1024)]


def test_processes_with_a_single_caller_are_compared_only_with_each_other(found: Comparison) -> None:
    cells = list(single_caller_cells(Options(alone=(1, 8))))
    assert set(cells) == {
        Cell(number, number, alone=True, once=once, work_ms=work_ms)
        for number in (1, 8)
        for once in (False, True)
        for work_ms in (0, 10)
    }
    others = ratios(found)
    for times, cell in enumerate(cells, 1):
        found.cycles_of("holdfast", "direct", cell).samples.append(sample(300 * times, servers_us=400.0))
        found.cycles_of("holdfast", "agent", cell).samples.append(sample(1200 * times, servers_us=25.0))
        found.cycles_of("redis", "blocking", cell).samples.append(sample(600 * times))
    assert ratios(found) == others
    rows = rows_of(found)
    for kind, expected in ("direct", ("0.50", "3.00")), ("agent", ("2.00", "0.50")):
        assert [(row[7], row[9]) for row in rows if row[:2] == ["Holdfast", kind]] == [expected] * len(cells)


def test_tables_name_the_services_and_show_medians(found: Comparison) -> None:
    found.left_out.append("ZooKeeper: servers missing: apt install zookeeper")
    rows = rows_of(found)
    (row,) = [row for row in rows if row[:4] == ["Holdfast", "SDK", "64", "1"]]
    assert row[4:6] == ["12,000", "9,000 to 30,000"]
    assert found.left_out in rows


def test_summaries_take_the_better_number_of_processes_in_each_repetition(found: Comparison) -> None:
    assert Recorded.of(rate_table(found, TITLES)).rows == [
        ["Holdfast", "SDK", "450", "12,000"],
        ["etcd & co", "lock service", "100", "1,250"],
    ]


def test_rates_of_single_caller_processes_are_shown_side_by_side(found: Comparison) -> None:
    for peer, kind, rate in (("holdfast", ALONE.name, 1), ("holdfast", BY_AGENT.name, 2), ("redis", "blocking", 3)):
        found.cycles_of(peer, kind, Cell(8, 8, alone=True)).samples.append(sample(rate))
    assert Recorded.of(process_table(found)).rows == [["reused", "8", "2 (2 to 2)", "1 (1 to 1)", "3 (3 to 3)"]]


@needs(module("matplotlib"))
def test_chart_is_valid_svg_with_the_longest_bar_first(found: Comparison) -> None:
    best = Recorded.of(best_table(found, TITLES))
    assert [row[0] for row in best.rows] == ["Holdfast", "etcd & co"]
    drawn = ElementTree.fromstring(svg(best, "a machine"))
    words = [element.text or "" for element in drawn.iter("{http://www.w3.org/2000/svg}text")]
    assert "etcd & co · lock service" in words
    assert "12,000" in words


def test_comparison_survives_a_json_round_trip(found: Comparison) -> None:
    again = msgspec.json.decode(msgspec.json.encode(found), type=Comparison)
    assert again == found
