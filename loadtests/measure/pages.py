"""Generate the tables of the manual from the result file: ``python -m loadtests.measure.pages``.

A page has a block between ``<!-- results: NAME -->`` and ``<!-- end -->`` for the tables of a benchmark.
``<!-- results: NAME: TITLE; TITLE -->`` selects tables by the starts of their titles. While the file lacks a benchmark,
its blocks keep their text, which names the release and the machine that it came from.

To add a benchmark, print its tables with ``harness.tables.show``, list it in `benchmarks`, and put an empty block into
loadtests/RESULTS.md. A test fails if a block differs from what the file gives.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from itertools import compress
from pathlib import Path

import msgspec

from loadtests.bulk.tables import LONG_TITLE
from loadtests.capacity import tables as capacity
from loadtests.capacity.fitting import CHECK, PLANNER_NEEDS, REQUESTS, STEADY
from loadtests.capacity.layouts import Planner
from loadtests.floods.results import TITLE as FLOODS_TITLE
from loadtests.harness.tables import Recorded, number_in
from loadtests.interfaces.loads import ETCD
from loadtests.interfaces.tables import CONDITIONS_TITLE, HEADLINE_SAMPLES

from . import summaries
from .benchmarks import BENCHMARKS
from .results import ROOT, Results

PAGES = [
    ROOT / page
    for page in (
        "README.md",
        "docs/reference/benchmarks.md",
        "loadtests/RESULTS.md",
        "loadtests/METHODS.md",
        "docs/operations/capacity.md",
        "tests/chaos/README.md",
    )
]
BLOCK = re.compile(
    r"(?P<marker><!-- results: (?P<name>[\w-]+)(?:: (?P<titles>.+?))? -->\n)(?s:.*?)(?=<!-- end -->)",
)
OMITTED_COLUMNS = {
    "distance": {"round trips", "sent / size"},  # These are quotients of other columns.
    "elastic": {"rate", "quiet cycles"},  # The text has the rate, and the method has the quiet turns.
    "failover": {"grants"},  # This mostly shows how long a round lasts.
    "floods": {"served/s", "refused/s", "router cores"},  # These describe the flood, not the quiet tenant.
    # The manual compares what the servers need. The rate of renewals is the offered load.
    "interfaces": {"router's part", "client CPU µs", "log entries", "renewals/s"},
    "links": {"busy cores"},
    "memory": {"busy cores"},
    "nodes": {"mean node, µs"},  # This is a quotient of other columns.
    "overload": {"clients"},  # The text says that they obey.
    "pools": {"busy cores", "by other programs"},  # These describe the machine, not the cluster.
    "restore": {"marks", "the last old holder has stopped"},  # These are inputs of checks, not costs.
    "steady": {"per sync", "clients", "rejected"},  # Only the capacity model and the checks need these.
    "telemetry": {"old", "new"},  # The two sides take short turns, so only their ratio is meaningful.
}
"""The columns that only the result file has, by benchmark."""
SELECTED_ROWS = {
    "elastic": ("rate", {"100"}),  # The lower rate repeats the same changes.
    "memory": ("operations", {"0", "500,000", "2,000,000"}),
    "telemetry": ("figure", {"cycles/s", "CPU µs per cycle", "acquire p99 µs"}),
}
"""A column, and its cells in the rows that the manual shows, by benchmark. Other benchmarks show all their rows."""
NOTES = {
    ("aging", "7b59dfef7807"): "Other tests ran beside it.",
    ("soak", "f1bde6fd6fa8"): "Other tests ran beside it at a low priority.",
    ("keepalives", "5be8ada7fda7"): "It predates the wider tick, so its clients shared fewer log entries than today's.",
    ("overload", "5be8ada7fda7"): "The quiet tenant then ran in the load's process, so its p99 over gRPC includes the "
    "backlog of that process, which the benchmark no longer measures.",
    ("memory", "f1bde6fd6fa8"): "Other tests ran beside it.",
}
"""Remarks that hold for only one result, by benchmark and commit. They leave the pages with that result."""
COMMIT = re.compile(r"[0-9a-f]{8}")
"""The label of a row that has measured another build for comparison. The pages show only the build of the run."""


def setup_text(results: Results) -> str:
    setup, machine = results.setup, results.setup.machine
    return (
        f"The machine has {setup.processor} and {machine.memory_gib:g} GiB of memory, and runs {machine.system} and "
        f"Python {machine.python}.\nEach table names its commit, the time of a disk sync if that was recorded, and its "
        "processor if that differs."
    )


def speed_text(results: Results) -> str:
    """Return the README's table, which repeats three rows of the benchmark ``interfaces``."""
    result = results.benchmarks["interfaces"]
    conditions = {row[0]: row[1] for row in result.table(CONDITIONS_TITLE).rows}
    table = summaries.headline(summaries.costs(result.tables), conditions[ETCD])
    subject = f"Medians of {conditions[HEADLINE_SAMPLES]}"
    return f"{table.markdown()}\n\n{caption(results, 'interfaces', subject)}"


def bulk_speed_text(results: Results) -> str:
    """Return the README's table of the long runs of the benchmark ``bulk``."""
    table = summaries.bulk_headline(results.benchmarks["bulk"].table(LONG_TITLE))
    return f"{table.markdown()}\n\n{caption(results, 'bulk', 'One run each')}"


def caption(results: Results, name: str, subject: str = "") -> str:
    setup = results.setup_of(name)
    syncs = "" if setup.sync_ms is None else f", with disk syncs of {setup.sync_ms:.2g} ms"
    parts = (
        f"*{subject or f'Benchmark `{name}`'}{syncs}. {results.label(name)}*",
        "**This run failed one of the benchmark's checks.**" if results.benchmarks[name].exit_code else "",
        NOTES.get((name, setup.commit)),
    )
    return " ".join(filter(None, parts))


def summary(
    name: str, title: str, table_of: Callable[[Sequence[Recorded]], Recorded]
) -> tuple[Collection[str], Callable[[Results], str]]:
    """Return a block with one table, made from the benchmark's tables whose titles start with ``title``."""

    def text(results: Results) -> str:
        table = table_of(
            [excerpt(name, each) for each in results.benchmarks[name].tables if each.title.startswith(title)]
        )
        return f"**{table.title}**\n\n{table.markdown()}\n\n{caption(results, name)}"

    return [name], text


def overload_text(results: Results) -> str:
    goals = summaries.overload_goals(results.benchmarks["overload"].table("Overload"))
    return f"{tables_text(results, 'overload')}\n\n{goals}"


def features_text(results: Results) -> str:
    """Return the whole section, so that the page has no heading without a result."""
    introduction = (
        "Each feature is compared with a simpler one, or with a smaller input ([method](METHODS.md#features))."
    )
    return f"## Features\n\n{introduction}\n\n{tables_text(results, 'features')}"


def failures_text(results: Results) -> str:
    """Return the benchmarks that have failed a check, including those whose tables are on other pages."""
    lines = []
    for name, result in results.benchmarks.items():
        if result.exit_code:
            checks = [row[1] for table in result.tables for row in table.rows if row[0] == "FAIL"]
            lines.append(f"**The benchmark `{name}` failed a check**" + (f" ({'; '.join(checks)})." if checks else "."))
    return "\n".join(lines) or "No benchmark has failed one of its checks."


def prices_text(results: Results) -> str:
    return f"{capacity.price_table(results)}\n\n*Fitted. {results.label(STEADY, REQUESTS)}*"


def extrapolated(table: Callable[[Results], str], *further: str) -> tuple[Collection[str], Callable[[Results], str]]:
    needed = *PLANNER_NEEDS, *further
    return needed, lambda results: f"{table(results)}\n\n*Extrapolated. {results.label(*needed)}*"


def planned(table: Callable[[Planner], str]) -> tuple[Collection[str], Callable[[Results], str]]:
    return extrapolated(lambda results: table(capacity.planner_of(results)))


def commands_text(results: Results) -> str:
    """Return the command of each result in the file, and the listed command of every other benchmark."""
    commands = {name: each.command for source in (BENCHMARKS, results.benchmarks) for name, each in source.items()}
    rows = [[f"`{name}`", f"`{command}`"] for name, command in commands.items()]
    return Recorded("", 2, ["benchmark", "arguments of `python -m`"], rows).markdown()


DERIVED: dict[str, tuple[Collection[str], Callable[[Results], str]]] = {
    "setup": ((), setup_text),
    "commands": ((), commands_text),
    "failures": ((), failures_text),
    "costs": summary("interfaces", "Cost of a", summaries.costs),
    "pauses": summary("compare", "Leader failure", summaries.pauses),
    "restart-times": summary("restart", "Worst restart", summaries.restart_times),
    "overload": (["overload"], overload_text),
    "features": (["features"], features_text),
    "speed": (["interfaces"], speed_text),
    "bulk-speed": (["bulk"], bulk_speed_text),
    "batches": planned(capacity.batch_table),
    "load-levels": planned(capacity.growth_table),
    "group-counts": planned(capacity.group_table),
    "evidence": ([STEADY, CHECK], capacity.evidence_text),
    "million": extrapolated(capacity.million_table, capacity.FLEET, capacity.AGENT),
    "clients": planned(capacity.client_table),
    "alternatives": planned(capacity.alternative_table),
    "prices": ([STEADY, REQUESTS], prices_text),
}
"""The blocks that are more than a benchmark's own tables. Each has the benchmarks that it needs, and a function."""


def merged(table: Recorded, label: str) -> Recorded:
    """Merge the rows whose labels differ only in the column ``label``, and keep the highest result of each column."""
    kept, labels = [column != label for column in table.columns], table.labels - 1
    groups: dict[tuple[str, ...], list[list[str]]] = {}
    for row in table.rows:
        cells = list(compress(row, kept))
        groups.setdefault(tuple(cells[:labels]), []).append(cells[labels:])
    rows = [
        [*key, *(max(column, key=number_in) for column in zip(*results, strict=True))]
        for key, results in groups.items()
    ]
    return Recorded(table.title, labels, list(compress(table.columns, kept)), rows)


def excerpt(name: str, table: Recorded) -> Recorded:
    """Return the rows and columns that the manual shows of a table of the benchmark ``name``."""
    if table.title == FLOODS_TITLE:
        table = merged(table, "interface")
    shown = [column not in OMITTED_COLUMNS.get(name, ()) for column in table.columns]
    rows = [row for row in table.rows if not COMMIT.fullmatch(row[0])]
    if name in SELECTED_ROWS:
        column, cells = SELECTED_ROWS[name]
        rows = [row for row in rows if row[table.columns.index(column)] in cells]
    return msgspec.structs.replace(
        table, columns=list(compress(table.columns, shown)), rows=[list(compress(row, shown)) for row in rows]
    )


def tables_text(results: Results, name: str, titles: str | None = None) -> str:
    result = results.benchmarks[name]
    tables = [result.table(title) for title in titles.split("; ")] if titles else result.tables
    parts = [f"**{table.title}**\n\n{excerpt(name, table).markdown()}" for table in tables]
    return "\n\n".join([*parts, caption(results, name)])


def page_with(page: str, results: Results) -> str:
    """Return the page with all blocks generated for which there are results."""

    def generated(block: re.Match[str]) -> str:
        name = block["name"]
        if name not in BENCHMARKS and name not in DERIVED:
            raise LookupError(f"a block must name one of {', '.join([*BENCHMARKS, *DERIVED])}, got {name}")
        needed, text = DERIVED.get(name, ([name], lambda results: tables_text(results, name, block["titles"])))
        return f"{block['marker']}{text(results)}\n" if results.benchmarks.keys() >= set(needed) else block[0]

    page = BLOCK.sub(generated, page)
    names_the_machine = "<!-- results: setup -->" in page
    return page.replace(f", {results.setup.processor}.*", ".*") if names_the_machine else page


def outdated(results: Results) -> list[Path]:
    """Return the files that differ from what the results give."""
    return [page for page in PAGES if page.read_text() != page_with(page.read_text(), results)]


def update(results: Results) -> None:
    for path in outdated(results):
        path.write_text(page_with(path.read_text(), results))
        print(f"updated {path}")


if __name__ == "__main__":
    update(Results.load())
