"""Result tables that are readable in a terminal, are valid Markdown, and can be recorded as data."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Mapping

import msgspec
from rich.box import MARKDOWN
from rich.console import Console
from rich.table import Table

from .spread import Spread

RECORD_VARIABLE = "LOADTESTS_RECORD"
"""The environment variable that names a file to which :func:`show` appends each table as a line of JSON."""
FILE_WIDTH = 400
"""The console width when output is not a terminal. It is wide enough that no table row wraps."""


class Recorded(msgspec.Struct, frozen=True):
    """A table as data. The first ``labels`` columns hold text, and the others hold numbers."""

    title: str
    labels: int
    columns: list[str]
    rows: list[list[str]]

    @classmethod
    def of(cls, table: Table) -> Recorded:
        labels = sum(column.justify == "left" for column in table.columns)
        rows = zip(*(map(str, column.cells) for column in table.columns), strict=True)
        return cls(str(table.title), labels, [str(column.header) for column in table.columns], [*map(list, rows)])

    def numbers(self, column: str) -> list[float]:
        """Return the values of the first column with this heading, without their ranges."""
        at = self.columns.index(column)
        return [number_in(row[at]) for row in self.rows]

    def markdown(self) -> str:
        rule = "|" + "---|" * self.labels + "---:|" * (len(self.columns) - self.labels)
        heading, *rows = (f"| {' | '.join(cells)} |" for cells in (self.columns, *self.rows))
        return "\n".join([heading, rule, *rows])


def number_in(cell: str) -> float:
    """Return the value of a numeric cell, without its range."""
    return float(cell.partition(" (")[0].replace(",", ""))


def show(*tables: Table, stderr: bool = False) -> None:
    """Print the tables that have rows, and record them if ``make measure`` has started this process."""
    stream = sys.stderr if stderr else sys.stdout
    console = Console(file=stream, width=None if stream.isatty() else FILE_WIDTH, markup=False)
    for table in tables:
        if table.row_count:
            console.print(table)
            if path := os.environ.get(RECORD_VARIABLE):
                with open(path, "ab") as file:
                    file.write(msgspec.json.encode(Recorded.of(table)) + b"\n")


def table_of(title: str, columns: Iterable[str]) -> Table:
    """Create a table with the given text columns. Add numeric columns with :func:`numbers`."""
    table = Table(title=title, box=MARKDOWN, title_justify="left", title_style="bold")
    for column in columns:
        table.add_column(column, no_wrap=True)
    return table


def numbers(table: Table, *columns: Iterable[str]) -> None:
    for column in (column for group in columns for column in group):
        table.add_column(column, justify="right", no_wrap=True)


def facts(title: str, results: Mapping[str, str]) -> Table:
    """Create a table with one row for each measurement, for results that have different units."""
    table = table_of(title, ["measurement"])
    numbers(table, ["result"])
    for row in results.items():
        table.add_row(*row)
    return table


def integer_median(spread: Spread | None) -> str:
    """Format the median as an integer. Return an empty string if there is no result."""
    return "" if spread is None else f"{spread.median:,.0f}"


def figure(spread: Spread | None, digits: int) -> str:
    return "" if spread is None else f"{spread.median:,.{digits}f}"


def span(spread: Spread | None, digits: int = 0) -> str:
    return "" if spread is None else f"{spread.min:,.{digits}f} to {spread.max:,.{digits}f}"


def with_span(spread: Spread | None, digits: int = 0) -> str:
    """Format the median, followed by the range in parentheses."""
    return "" if spread is None else f"{figure(spread, digits)} ({span(spread, digits)})"


def columns_with_spans(samples: Iterable[Iterable[float]], digits: Iterable[int]) -> list[str]:
    """Format the median and the range of each column of the samples, with that column's number of decimals."""
    columns = zip(*samples, strict=True)
    return [with_span(Spread.of(column), decimals) for column, decimals in zip(columns, digits, strict=True)]
