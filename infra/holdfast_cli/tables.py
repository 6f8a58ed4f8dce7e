"""Fits a wide table into a terminal."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterable, Sequence

from .output import fit_columns, note, print_rows


def print_fitted(columns: Sequence[str], rows: Iterable[Sequence[object]], optional: Sequence[str]) -> list[str]:
    """Print a table, and return the headings of the values that a narrow terminal has no room for.

    The ``optional`` columns are left out in that order. A pipe gets all columns.
    """
    if not sys.stdout.isatty() or not (width := shutil.get_terminal_size((0, 0)).columns):
        print_rows(columns, rows)
        return []
    table = [(*map(str, row), *[""] * (len(columns) - len(row))) for row in (columns, *rows)]
    filled = [heading for heading, *cells in zip(*table, strict=True) if set(cells) - {"", "-"}]

    def is_worth_room(heading: str) -> bool:
        """Return whether a column has values, and would fit if all other optional columns made room for it."""
        return heading in filled and heading in fit_columns(table, sorted(optional, key=heading.__eq__), width)[0]

    headings, *cells = fit_columns(table, sorted(optional, key=is_worth_room), width)
    print_rows(headings, cells)
    if omitted := [heading for heading in filled if heading not in headings]:
        note(f"'| cat' adds {', '.join(omitted)}")
    return omitted
