"""Show the full results of a comparison as Markdown tables."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from rich.table import Table

from loadtests.harness.servers import Fault
from loadtests.harness.spread import Spread
from loadtests.harness.tables import figure, integer_median, numbers, span, table_of, with_span

from .measuring import Sample
from .peers.etcd import Etcd
from .peers.redis import RedisInMemory
from .peers.zookeeper import ZooKeeper
from .results import OURS, Comparison, Cycles, Ratio, acquire_p50_ms, by_peer, cpu_us, ratios, throughput
from .summaries import summaries


def tables(found: Comparison, titles: Mapping[str, str]) -> list[Table]:
    """Return all tables. ``titles`` maps the name of each peer to its display title."""
    skipped = table_of("Skipped", ["reason"])
    for line in found.left_out:
        skipped.add_row(" ".join(line.split()))
    return [
        cycles_table([cycles for cycles in found.cycles if not cycles.cell.alone], titles),
        hand_off_table(found, titles),
        fail_over_table(found, titles),
        ratio_table(ratios(found), titles),
        alone_table(found, titles),
        layout_table(found),
        *summaries(found, titles),
        skipped,
    ]


def cycles_table(cells: Sequence[Cycles], titles: Mapping[str, str]) -> Table:
    table = table_of("Cycles of acquire and release on distinct names", ["service", "client"])
    columns = ("callers", "processes", "cycles/s", "min to max", "acquire p50 ms", "p99 ms")
    numbers(table, columns, ("CPU µs: servers", "clients", "total", "other cores busy", "errors"))
    for cycles in cells:
        cell = cycles.cell
        at_once = f"{cell.concurrency:,}" + (", apart" if cell.apart else "")
        table.add_row(
            titles.get(cycles.peer, cycles.peer),
            cycles.kind,
            at_once,
            str(cell.processes),
            integer_median(cycles.spread(throughput)),
            span(cycles.spread(throughput)),
            figure(cycles.spread(acquire_p50_ms), 2),
            figure(cycles.spread(_acquire_p99_ms), 2),
            figure(cycles.spread(lambda sample: sample.servers_us), 1),
            figure(cycles.spread(lambda sample: sample.clients_us), 1),
            figure(cycles.spread(cpu_us), 1),
            figure(cycles.spread(lambda sample: sample.foreign_cores), 2),
            _errors(cycles),
        )
    return table


def alone_table(found: Comparison, titles: Mapping[str, str]) -> Table:
    title = "One process per caller; ratios to redis-py are medians over the turns"
    table = table_of(title, ["service", "client", "names"])
    numbers(table, ("work ms", "processes", "cycles/s", "min to max", "vs redis-py", "CPU µs", "vs redis-py"))
    numbers(table, ("servers' µs", "acquire p50 ms", "p99 ms", "other cores busy", "errors"))
    cells = [cycles for cycles in found.cycles if cycles.cell.alone]
    for cycles in sorted(cells, key=lambda each: (each.cell.work_ms, each.cell.once, each.cell.processes)):
        table.add_row(
            titles.get(cycles.peer, cycles.peer),
            cycles.kind.removesuffix(", a process each"),
            "used once" if cycles.cell.once else "reused",
            f"{cycles.cell.work_ms:g}",
            str(cycles.cell.processes),
            integer_median(cycles.spread(throughput)),
            span(cycles.spread(throughput)),
            figure(by_peer(found, cycles, RedisInMemory.name, throughput), 2),
            integer_median(cycles.spread(cpu_us)),
            figure(by_peer(found, cycles, RedisInMemory.name, cpu_us), 2),
            integer_median(cycles.spread(lambda sample: sample.servers_us)),
            figure(cycles.spread(acquire_p50_ms), 2),
            figure(cycles.spread(_acquire_p99_ms), 2),
            figure(cycles.spread(lambda sample: sample.foreign_cores), 2),
            _errors(cycles),
        )
    return table


def layout_table(found: Comparison) -> Table:
    """Return Holdfast's rate in each layout of single-caller processes, divided by the rates of the other services."""
    title = "Holdfast's rate as a multiple of the other services' rates, with one process per caller"
    peers = {"redis-py": RedisInMemory.name, "etcd": Etcd.name, "kazoo": ZooKeeper.name}
    table = table_of(title, ["client", "names"])
    numbers(table, ["processes"], [f"vs {name}" for name in peers], ("wake-ups per cycle", "entries per cycle"))
    cells = [cycles for cycles in found.cycles if cycles.peer == OURS and cycles.cell.alone and not cycles.cell.work_ms]
    for cycles in sorted(cells, key=lambda each: (each.kind, each.cell.once, each.cell.processes)):
        spreads = [by_peer(found, cycles, peer, throughput) for peer in peers.values()]
        table.add_row(
            cycles.kind.removesuffix(", a process each"),
            "used once" if cycles.cell.once else "reused",
            str(cycles.cell.processes),
            *(with_span(spread, 2) for spread in spreads),
            figure(cycles.spread(lambda sample: sample.wake_ups), 2),
            figure(cycles.spread(lambda sample: sample.entries), 2),
        )
    return table


def hand_off_table(found: Comparison, titles: Mapping[str, str]) -> Table:
    table = table_of("Hand-over between two clients, from the release call to the next grant", ["service", "client"])
    numbers(table, ("held ms", "hand-overs", "p50 ms", "p99 ms"))
    for each in found.hand_offs:
        if (figures := each.quantiles()) is not None:
            count = sum(map(len, each.times_s))
            row = (f"{1000 * each.hold_s:g}", f"{count:,}", f"{figures.p50:.2f}", f"{figures.p99:.2f}")
            table.add_row(titles.get(each.peer, each.peer), each.kind, *row)
    return table


def fail_over_table(found: Comparison, titles: Mapping[str, str]) -> Table:
    table = table_of("Leader failure under load: longest time without a grant", ["service", "client", "fault"])
    numbers(table, ("times", "to any client: median ms", "min to max", "to one client: median ms", "min to max"))
    for each in found.fail_overs:
        nobody = Spread.of(1000 * gap.nobody_s for gap in each.gaps)
        longest = Spread.of(1000 * gap.longest_s for gap in each.gaps)
        figures = [text for spread in (nobody, longest) for text in (integer_median(spread), span(spread))]
        table.add_row(titles.get(each.peer, each.peer), each.kind, each.fault, str(len(each.gaps)), *figures)
    return table


def ratio_table(found: Sequence[Ratio], titles: Mapping[str, str]) -> Table:
    concurrencies = sorted({concurrency for ratio in found for concurrency in ratio.throughput})
    apart = sorted({concurrency for ratio in found for concurrency in ratio.throughput_apart})
    table = table_of("Holdfast divided by each peer, as medians over the repetitions", ["service", "client"])
    numbers(table, ["throughput: best", "min to max", "vs servers only"])
    numbers(table, [f"at {each:,}" for each in concurrencies], [f"at {each:,} apart" for each in apart])
    numbers(table, [f"CPU at {each:,}" for each in concurrencies])
    numbers(table, ("acquire p50 at 1", "hand-over p50"), [f"gap after {fault}" for fault in Fault])
    for ratio in found:
        table.add_row(
            titles.get(ratio.peer, ratio.peer),
            ratio.kind,
            figure(ratio.throughput_best, 2),
            span(ratio.throughput_best, 2),
            figure(ratio.throughput_servers, 2),
            *(figure(ratio.throughput.get(each), 2) for each in concurrencies),
            *(figure(ratio.throughput_apart.get(each), 2) for each in apart),
            *(figure(ratio.cpu.get(each), 2) for each in concurrencies),
            figure(ratio.acquire_p50.get(1), 2),
            figure(ratio.hand_off_p50, 2),
            *(f"{ratio.gaps[fault]:.2f}" if fault in ratio.gaps else "" for fault in Fault),
        )
    return table


def _acquire_p99_ms(sample: Sample) -> float | None:
    return sample.acquire_ms.p99 if sample.acquire_ms else None


def _errors(cycles: Cycles) -> str:
    return str(sum(sum(sample.errors.values()) for sample in cycles.samples if sample is not None))
