"""Generate the tables and the chart of the manual from the result file: ``python -m loadtests.measure.pages``.

A page has a block between ``<!-- results: NAME -->`` and ``<!-- end -->`` for the tables of a benchmark.
``<!-- results: NAME: TITLE; TITLE -->`` selects tables by the starts of their titles. While the file lacks a benchmark,
its blocks keep their text, which names the release and the machine that it came from.

To add a benchmark, print its tables with ``harness.tables.show``, list it in `benchmarks`, and put an empty block into
a page. A test fails if a block differs from what the file gives.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Collection, Sequence
from itertools import compress
from pathlib import Path

import msgspec

from loadtests.capacity import tables as capacity
from loadtests.capacity.fitting import CHECK, LINKS, STEADY
from loadtests.capacity.layouts import Planner
from loadtests.compare.chart import svg
from loadtests.compare.summaries import BEST, HEADLINE_TITLE
from loadtests.floods.results import TITLE as FLOODS_TITLE
from loadtests.harness.tables import Recorded

from .benchmarks import BENCHMARKS
from .results import ROOT, Results

PAGES = [
    ROOT / page
    for page in (
        "README.md",
        "docs/reference/benchmarks.md",
        "docs/reference/benchmark-methods.md",
        "docs/operations/capacity.md",
        "tests/chaos/README.md",
    )
]
CHART = ROOT / "docs" / "images" / "compare.svg"
CHARTED = "compare"
BLOCK = re.compile(
    r"(?P<marker><!-- results: (?P<name>[\w-]+)(?:: (?P<titles>.+?))? -->\n)(?s:.*?)(?=<!-- end -->)",
)
OMITTED_COLUMNS = {
    "floods": {"served/s", "refused/s", "router cores"},  # These describe the flood, not the quiet tenant.
    "interfaces": {"client CPU µs", "log entries"},  # The manual compares what the servers need.
    "pools": {"busy cores", "by other programs"},  # These describe the machine, not the cluster.
    "restore": {"the last old holder has stopped"},  # This is the input of a check, not a cost.
    "steady": {"per sync", "clients", "rejected"},  # Only the capacity model and the checks need these.
    "telemetry": {"old", "new"},  # The two sides take short turns, so only their ratio is meaningful.
}
"""The columns that only the result file has, by benchmark."""
SELECTED_ROWS = {"telemetry": {"cycles/s", "CPU µs per cycle", "acquire p99 µs"}}
"""The first cells of the rows that the manual shows, by benchmark. Other benchmarks show all their rows."""
HEADLINE_INTERFACES = {
    ("Holdfast", "SDK protocol"): "Holdfast, the Python SDK's protocol",
    ("Holdfast", "Redis protocol"): "Holdfast, Redis protocol",
    ("Holdfast", "HTTP"): "Holdfast, HTTP",
    ("Holdfast", "short hold, Go client"): "Holdfast, HTTP with the shipped Go client",
    ("Holdfast", "gRPC"): "Holdfast, gRPC",
    ("etcd", "gRPC"): "etcd, gRPC",
}
"""The services and interfaces whose rates the README shows, each with the title of its row."""


def setup_text(results: Results) -> str:
    setup, machine = results.setup, results.setup.machine
    rows = [
        ["Holdfast", f"release {setup.version}, commit {setup.commit}, source digest {setup.source}"],
        ["processor", f"{machine.cores} cores of {machine.processor}"],
        ["memory", f"{machine.memory_gib:g} GiB"],
        ["software", f"{machine.system}, Python {machine.python}"],
    ]
    table = Recorded("", 2, ["part", "description"], rows).markdown()
    others = ", ".join(f"`{name}`" for name in BENCHMARKS if name not in results.current)
    if not others:
        return f"{table}\n\nAll benchmarks ran with this source on this machine."
    return (
        f"{table}\n\nThe benchmarks ran with this source on this machine, except for {others}.\n"
        "Each table names its commit and machine. Do not compare results of different releases or machines."
    )


def interface_rates_text(results: Results) -> str:
    """Return the cycle rates of the main interfaces, with one column for each number of callers."""
    table = results.benchmarks["interfaces"].table("Cost of a cycle")
    at = table.columns.index("cycles/s")
    rates = {tuple(row[:3]): row[at] for row in table.rows}
    loads = list(dict.fromkeys(callers for _, _, callers in rates))
    columns = ["1 caller" if callers == "1" else f"{callers} callers, own connections" for callers in loads]
    rows = [[title, *(rates[*key, callers] for callers in loads)] for key, title in HEADLINE_INTERFACES.items()]
    shown = Recorded("", 1, ["cycles per second", *columns], rows)
    return f"{shown.markdown()}\n\n*Benchmark `interfaces`. {results.label('interfaces')}*"


def prices_text(results: Results) -> str:
    return f"{capacity.price_table(results)}\n\n*Fitted. {results.label(STEADY)}*"


def extrapolated(table: Callable[[Results], str], *further: str) -> tuple[Collection[str], Callable[[Results], str]]:
    needed = STEADY, LINKS, *further
    return needed, lambda results: f"{table(results)}\n\n*Extrapolated. {results.label(*needed)}*"


def planned(table: Callable[[Planner], str]) -> tuple[Collection[str], Callable[[Results], str]]:
    return extrapolated(lambda results: table(capacity.planner_of(results)))


def commands_text(results: Results) -> str:
    """Return the command of each result in the file, and the listed command of every other benchmark."""
    commands = {name: each.command for source in (BENCHMARKS, results.benchmarks) for name, each in source.items()}
    rows = [[f"`{name}`", f"`python -m {command}`"] for name, command in commands.items()]
    return Recorded("", 2, ["benchmark", "command"], rows).markdown()


DERIVED: dict[str, tuple[Collection[str], Callable[[Results], str]]] = {
    "setup": ((), setup_text),
    "commands": ((), commands_text),
    "interface-rates": (["interfaces"], interface_rates_text),
    "growth": planned(capacity.growth_table),
    "evidence": ([STEADY, CHECK], capacity.evidence_text),
    "million": extrapolated(capacity.million_table, capacity.FLEET, capacity.AGENT),
    "clients": planned(capacity.client_table),
    "alternatives": planned(capacity.alternative_table),
    "idle": extrapolated(capacity.idle_table),
    "prices": ([STEADY], prices_text),
}
"""The blocks that are not a benchmark's own tables. Each has the benchmarks that it needs, and a function."""


def first_result(cells: Sequence[str]) -> str:
    return next(filter(None, cells), "")


def highest_result(cells: Sequence[str]) -> str:
    return max(cells, key=lambda cell: float(cell.replace(",", "")))


MERGED_ROWS = {
    HEADLINE_TITLE: ("client", first_result),  # The lean client comes first, and has the rates but no failovers.
    FLOODS_TITLE: ("interface", highest_result),
}
"""The tables that the manual shortens, by title. Each has the arguments for :func:`merged`."""


def merged(table: Recorded, label: str, choose: Callable[[Sequence[str]], str]) -> Recorded:
    """Merge the rows whose labels differ only in the column ``label``. ``choose`` selects one of a column's cells."""
    kept, labels = [column != label for column in table.columns], table.labels - 1
    groups: dict[tuple[str, ...], list[list[str]]] = {}
    for row in table.rows:
        cells = list(compress(row, kept))
        groups.setdefault(tuple(cells[:labels]), []).append(cells[labels:])
    rows = [[*key, *map(choose, zip(*results, strict=True))] for key, results in groups.items()]
    return Recorded(table.title, labels, list(compress(table.columns, kept)), rows)


def excerpt(name: str, table: Recorded) -> Recorded:
    """Return the rows and columns that the manual shows of a table of the benchmark ``name``."""
    if table.title in MERGED_ROWS:
        table = merged(table, *MERGED_ROWS[table.title])
    shown = [column not in OMITTED_COLUMNS.get(name, ()) for column in table.columns]
    rows = [row for row in table.rows if name not in SELECTED_ROWS or row[0] in SELECTED_ROWS[name]]
    return msgspec.structs.replace(
        table, columns=list(compress(table.columns, shown)), rows=[list(compress(row, shown)) for row in rows]
    )


def tables_text(results: Results, name: str, titles: str | None) -> str:
    result = results.benchmarks[name]
    tables = [result.table(title) for title in titles.split("; ")] if titles else result.tables
    parts = [f"**{table.title}**\n\n{excerpt(name, table).markdown()}" for table in tables]
    failed = " **This run failed one of the benchmark's checks.**" if result.exit_code else ""
    return "\n\n".join([*parts, f"*Benchmark `{name}`. {results.label(name)}*{failed}"])


def page_with(page: str, results: Results) -> str:
    """Return the page with all blocks generated for which there are results."""

    def generated(block: re.Match[str]) -> str:
        name = block["name"]
        if name not in BENCHMARKS and name not in DERIVED:
            raise LookupError(f"a block must name one of {', '.join([*BENCHMARKS, *DERIVED])}, got {name}")
        needed, text = DERIVED.get(name, ([name], lambda results: tables_text(results, name, block["titles"])))
        return f"{block['marker']}{text(results)}\n" if results.benchmarks.keys() >= set(needed) else block[0]

    return BLOCK.sub(generated, page)


def chart_stamp(results: Results) -> str:
    """Return a comment that identifies the chart's data, so that the chart can be checked without matplotlib."""
    data = msgspec.json.encode([results.benchmarks[CHARTED].table(BEST), results.label(CHARTED)])
    return f"<!-- data: {hashlib.sha256(data).hexdigest()[:16]} -->\n"


def outdated(results: Results) -> list[Path]:
    """Return the files that differ from what the results give."""
    found = [page for page in PAGES if page.read_text() != page_with(page.read_text(), results)]
    if CHARTED in results.benchmarks and not CHART.read_text().endswith(chart_stamp(results)):
        found.append(CHART)
    return found


def update(results: Results) -> None:
    for path in outdated(results):
        if path == CHART:
            path.write_text(svg(results.benchmarks[CHARTED].table(BEST), results.label(CHARTED)) + chart_stamp(results))
        else:
            path.write_text(page_with(path.read_text(), results))
        print(f"updated {path}")


if __name__ == "__main__":
    update(Results.load())
