"""The short tables of a comparison, which the README and the benchmarks page show."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from rich.table import Table

from loadtests.harness.servers import Fault
from loadtests.harness.spread import Spread
from loadtests.harness.tables import facts, figure, integer_median, numbers, table_of, with_span

from .measuring import Sample
from .peers.etcd import LOCK_SERVICE, Etcd
from .peers.holdfast_cluster import ALONE, BY_AGENT, SDK
from .peers.redis import REDIS_PY, RedisInMemory
from .peers.zookeeper import KAZOO_LOCK, ZooKeeper
from .results import OURS, Comparison, Cycles, acquire_p50_ms, best_of, cpu_us, shaped, throughput

BEST = "Lock cycles per second at the best concurrency of each client"
"""The title of the table from which the chart is drawn."""
RIVALS = {
    "etcd, 3 members": (Etcd.name, LOCK_SERVICE.name),
    "ZooKeeper, 3 servers (kazoo)": (ZooKeeper.name, KAZOO_LOCK.name),
    "Redis, 1 server in memory (redis-py)": (RedisInMemory.name, REDIS_PY.name),
}
"""The peer and the kind of client in each column of the headline table, besides Holdfast."""

Load = tuple[int, bool]
"""A number of callers, and whether each has its own connection."""


def summaries(found: Comparison, titles: Mapping[str, str]) -> list[Table]:
    return [
        rate_table(found, titles),
        cost_table(found, titles),
        best_table(found, titles),
        headline_table(found),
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


def headline_table(found: Comparison) -> Table:
    """Return Holdfast's rates and its gap after a kill, beside those of the best-known services."""
    columns, clients = {"Holdfast, 3 nodes": (OURS, SDK.name), **RIVALS}, _by_client(found)
    table = table_of("Lock cycles (acquire and release) per second, and failover", [""])
    numbers(table, columns)
    for callers, apart in _loads(found):
        connections = "each with its own connection" if apart else "sharing connections"
        rates = (integer_median(_best(clients.get(key, []), (callers, apart), throughput)) for key in columns.values())
        table.add_row("1 caller" if callers == 1 else f"{callers:,} callers, {connections}", *rates)
    if kills := {each.peer: each.gaps for each in found.fail_overs if each.fault is Fault.KILL}:
        gaps = (Spread.of(1000 * gap.longest_s for gap in kills.get(peer, [])) for peer, _ in columns.values())
        table.add_row("a client's longest wait after a leader is killed, ms", *map(integer_median, gaps))
    return table


def process_table(found: Comparison) -> Table:
    """Return the rates of single-caller processes that do no work under the lock."""
    columns = {"Holdfast through an agent": (OURS, BY_AGENT.name), "Holdfast direct": (OURS, ALONE.name)}
    table = table_of("Lock cycles per second with one process per caller", ["names"])
    numbers(table, ["processes"], columns, RIVALS)
    every = [cycles for cycles in found.cycles if cycles.cell.alone and not cycles.cell.work_ms]
    for cell in sorted({cycles.cell for cycles in every}, key=lambda cell: (cell.once, cell.processes)):
        cells = [cycles for cycles in every if cycles.cell == cell]
        sides = [[each for each in cells if (each.peer, each.kind) == key] for key in columns.values()]
        sides += [[each for each in cells if each.peer == peer] for peer, _ in RIVALS.values()]
        rates = (integer_median(Spread.of(best_of(side, throughput))) for side in sides)
        table.add_row("used once" if cell.once else "reused", str(cell.processes), *rates)
    return table


def conditions_table(found: Comparison, titles: Mapping[str, str]) -> Table:
    """Return the versions of the servers and libraries, and the figures that show whether the run is reliable."""
    samples = [sample for cycles in found.cycles for sample in cycles.samples if sample is not None]
    return facts(
        "Versions and conditions",
        {
            **{titles.get(peer, peer): version for peer, version in found.servers.items()},
            **{f"Python package {name}": version for name, version in found.libraries.items()},
            "failed calls": f"{sum(sum(sample.errors.values()) for sample in samples):,}",
            "cores that other programs used": with_span(Spread.of(sample.foreign_cores for sample in samples), 2),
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
