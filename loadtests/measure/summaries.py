"""The short tables of the manual, which are made from the benchmarks' own."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from loadtests.harness.tables import Recorded, number_in
from loadtests.interfaces.loads import CYCLE, HOLDFAST, HTTP, READ, REFERENCES, SDK

COST_COLUMNS = {
    "cycles/s, 1 caller": (CYCLE, "1", "cycles/s"),
    "cycles/s, 64 callers": (CYCLE, "64", "cycles/s"),
    "reads/s, 64 callers": (READ, "64", "reads/s"),
    "CPU vs etcd: cycle": (CYCLE, "64", "vs etcd"),
    "CPU vs etcd: read": (READ, "64", "vs etcd"),
}
"""The operation, the callers and the column of the benchmark ``interfaces`` from which each column is taken."""
BULK_DETAILS = {"seconds", "slowest successful call, ms", "failed calls"}
FAULTS = {"kill -9": "is killed", "SIGSTOP": "freezes"}
OVERLOAD_GOALS: dict[str, tuple[str, Callable[[float], bool]]] = {
    "goodput / peak": ("a goodput of at least 0.7", lambda share: share >= 0.7),
    "quiet p99, ms": ("a quiet p99 below 1 s", lambda ms: ms < 1000),
    "recovery, s": ("recovery within 5 s", lambda seconds: seconds <= 5),
}


def costs(tables: Sequence[Recorded]) -> Recorded:
    """Return one row for each interface. Only the ratios, which are taken within a round, keep their ranges."""
    rows: dict[tuple[str, str], dict[str, str]] = {}
    for heading, (operation, callers, column) in COST_COLUMNS.items():
        [table] = (each for each in tables if each.title.startswith(f"Cost of a {operation}"))
        for row in table.rows:
            if row[table.columns.index("callers")] == callers:
                cell = row[table.columns.index(column)]
                rows.setdefault((row[0], row[1]), {})[heading] = (
                    cell if column == "vs etcd" else cell.partition(" (")[0]
                )
    order = sorted(rows, key=lambda key: (key[0] != HOLDFAST, key[0].lower()))
    cells = [[*key, *(rows[key].get(heading, "") for heading in COST_COLUMNS)] for key in order]
    return Recorded("Cycles and reads by interface", 2, ["service", "interface", *COST_COLUMNS], cells)


def headline(table: Recorded, etcd_version: str) -> Recorded:
    """Return three rows of :func:`costs`, without ranges, and with two significant digits."""
    names = {
        SDK: "Holdfast, the SDK's protocol",
        HTTP: "Holdfast, HTTP",
        REFERENCES[False]: f"etcd {etcd_version}, gRPC",
    }
    cells = {(service, title): rest for service, title, *rest in table.rows}
    rows = [[name, *map(_rounded, cells[each.service, each.title])] for each, name in names.items()]
    columns = [heading.replace("CPU vs etcd", "server CPU time vs etcd") for heading in COST_COLUMNS]
    return Recorded("", 1, ["service", *columns], rows)


def bulk_headline(table: Recorded) -> Recorded:
    """Return the long runs of the benchmark ``bulk`` without the columns on single calls."""
    kept = [at for at, column in enumerate(table.columns) if column not in BULK_DETAILS]
    return Recorded("", 1, [table.columns[at] for at in kept], [[row[at] for at in kept] for row in table.rows])


def _rounded(cell: str) -> str:
    """Format a rate or a ratio. A load whose samples have all failed has an empty cell."""
    if not cell:
        return ""
    value = float(f"{number_in(cell):.2g}")
    return f"{value:,.0f}" if value >= 10 else f"{value:#.2g}"


def pauses(tables: Sequence[Recorded]) -> Recorded:
    """Return one row for each service, with one client's pause after each fault of the leader."""
    [table] = tables
    at = table.columns.index("to one client: median ms")
    rows: dict[str, dict[str, str]] = {}
    for row in table.rows:
        rows.setdefault(row[0], {})[row[table.columns.index("fault")]] = f"{row[at]} ({row[at + 1]})"
    cells = [[service, *(each[fault] for fault in FAULTS)] for service, each in rows.items()]
    columns = [f"the leader {words}: ms" for words in FAULTS.values()]
    return Recorded("Longest pause of a client", 1, ["service", *columns], cells)


def restart_times(tables: Sequence[Recorded]) -> Recorded:
    """Return the time and the memory of each restart of a used node."""
    [table] = tables
    index = table.columns.index
    columns = {
        "held locks": index("held locks"),
        "groups": index("groups"),
        "seconds until ready": index("s until ready: new") + 1,  # Two columns have the heading "used".
        "peak MiB: running": index("peak MiB: running"),
        "restarting": index("restarting"),
    }
    rows = [[row[0], *(row[at] for at in columns.values())] for row in table.rows]
    return Recorded(table.title, 1, [table.columns[0], *columns], rows)


def overload_goals(table: Recorded) -> str:
    """Return a list of the goals, each with the runs that have missed it."""
    lines = []
    for column, (goal, is_met) in OVERLOAD_GOALS.items():
        at, times = table.columns.index(column), table.columns.index("load / peak")
        missed = [f"{row[0]} at {row[times]} times the peak" for row in table.rows if not is_met(number_in(row[at]))]
        verdict = f"**It is missed by {', '.join(missed)}.**" if missed else "All runs meet it."
        lines.append(f"- The goal is {goal}. {verdict}")
    return "\n".join(lines)
