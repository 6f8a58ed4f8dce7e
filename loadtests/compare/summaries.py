"""The short tables of a comparison, which summarise its full results."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from rich.table import Table

from loadtests.harness.spread import Spread
from loadtests.harness.tables import facts, figure, integer_median, numbers, table_of, with_span

from .measuring import Sample
from .peers.etcd import Etcd
from .peers.holdfast_cluster import ALONE, BY_AGENT
from .peers.redis import RedisInMemory
from .peers.zookeeper import ZooKeeper
from .results import OURS, Comparison, Cycles, acquire_p50_ms, best_of, cpu_us, shaped, throughput

BEST = "Lock cycles per second at the best concurrency of each client"
"""The title of the table from which the chart is drawn."""
PROCESS_COLUMNS = {
    f"{Etcd.title} (grpcio)": Etcd.name,
    f"{ZooKeeper.title} (kazoo)": ZooKeeper.name,
    "Redis, 1 server in memory (redis-py)": RedisInMemory.name,
}
"""The other services in the table of single-caller processes, by heading."""

Load = tuple[int, bool]
"""A number of callers, and whether each has its own connection."""


def summaries(found: Comparison, titles: Mapping[str, str]) -> list[Table]:
    return [
        rate_table(found, titles),
        cost_table(found, titles),
        best_table(found, titles),
        process_table(found),
        conditions_table(found, titles),
    ]


def rate_table(found: Comparison, titles: Mapping[str, str]) -> Table:
    loads = _loads(found)
    table = table_of("Cycles per second by number of callers", ["service", "client"])
    numbers(table, (f"{callers:,} apart" if apart else f"{callers:,}" for callers, apart in loads))
    for (peer, kind), cells in _by_client(found).items():
        table.add_row(titles.get(peer, peer), kind, *(integer_median(_best(cells, load, throughput)) for load in loads))
    return table


def cost_table(found: Comparison, titles: Mapping[str, str]) -> Table:
    loads = [(callers, apart) for callers, apart in _loads(found) if not apart]
    table = table_of("Median acquire latency and CPU time per cycle by number of callers", ["service", "client"])
    numbers(table, (f"{what} at {callers:,}" for what in ("ms", "CPU µs") for callers, _ in loads))
    for (peer, kind), cells in _by_client(found).items():
        latencies = (figure(_best(cells, load, acquire_p50_ms, least=True), 2) for load in loads)
        costs = (integer_median(_best(cells, load, cpu_us, least=True)) for load in loads)
        table.add_row(titles.get(peer, peer), kind, *latencies, *costs)
    return table


def best_table(found: Comparison, titles: Mapping[str, str]) -> Table:
    """Return the best throughput of each service and client, highest first."""
    table = table_of(BEST, ["service", "client"])
    numbers(table, ("median", "min", "max"))
    best = {
        key: spread for key, cells in _by_client(found).items() if (spread := Spread.of(best_of(cells, throughput)))
    }
    for (peer, kind), spread in sorted(best.items(), key=lambda item: -item[1].median):
        table.add_row(
            titles.get(peer, peer), kind, *(f"{each:,.0f}" for each in (spread.median, spread.min, spread.max))
        )
    return table


def process_table(found: Comparison) -> Table:
    """Return the rates of single-caller processes that do no work under the lock."""
    columns = {"Holdfast through an agent": (OURS, BY_AGENT.name), "Holdfast direct": (OURS, ALONE.name)}
    table = table_of("Lock cycles per second with one process per caller", ["names"])
    every = [cycles for cycles in found.cycles if cycles.cell.alone and not cycles.cell.work_ms]
    others = {title: peer for title, peer in PROCESS_COLUMNS.items() if any(cycles.peer == peer for cycles in every)}
    numbers(table, ["processes"], columns, others)
    for cell in sorted({cycles.cell for cycles in every}, key=lambda cell: (cell.once, cell.processes)):
        cells = [cycles for cycles in every if cycles.cell == cell]
        sides = [[each for each in cells if (each.peer, each.kind) == key] for key in columns.values()]
        sides += [[each for each in cells if each.peer == peer] for peer in others.values()]
        rates = (with_span(Spread.of(best_of(side, throughput))) for side in sides)
        table.add_row("used once" if cell.once else "reused", str(cell.processes), *rates)
    return table


def conditions_table(found: Comparison, titles: Mapping[str, str]) -> Table:
    """Return the versions of the servers and libraries, and the figures that show whether the run is reliable."""
    samples = [sample for cycles in found.cycles for sample in cycles.samples if sample is not None]
    during_cycles = {
        "failed calls": f"{sum(sum(sample.errors.values()) for sample in samples):,}",
        "cores that other programs used": with_span(Spread.of(sample.foreign_cores for sample in samples), 2),
    }
    return facts(
        "Versions and conditions",
        {
            **{titles.get(peer, peer): version for peer, version in found.servers.items()},
            **{f"Python package {name}": version for name, version in found.libraries.items()},
            **(during_cycles if samples else {}),
            "skipped measurements": str(len(found.left_out)),
        },
    )


def _by_client(found: Comparison) -> dict[tuple[str, str], list[Cycles]]:
    """Group the results by peer and kind of client, without those of single-caller processes."""
    clients: dict[tuple[str, str], list[Cycles]] = {}
    for cycles in found.cycles:
        if not cycles.cell.alone:
            clients.setdefault((cycles.peer, cycles.kind), []).append(cycles)
    return clients


def _loads(found: Comparison) -> list[Load]:
    return sorted({(each.cell.concurrency, each.cell.apart) for each in found.cycles if not each.cell.alone})


def _best(
    cells: Sequence[Cycles], load: Load, value: Callable[[Sample], float | None], *, least: bool = False
) -> Spread | None:
    """Summarise the repetitions of a load. Each counts with its best number of client processes."""
    return Spread.of(best_of(shaped(cells, *load), value, least=least))
