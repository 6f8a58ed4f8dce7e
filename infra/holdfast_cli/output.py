"""Command output: tables and JSON on standard output, and diagnostics on standard error."""

from __future__ import annotations

import codecs
import contextlib
import datetime
import io
import json
import os
import re
import shutil
import sys
import textwrap
import warnings
from collections.abc import Iterable, Sequence
from itertools import zip_longest
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
import typer

from holdfast_common.protocol.redact import without_secrets

Json = Annotated[bool, typer.Option("--json", help="Print the full result as JSON.")]


TIME_MS_MAX: Final = 253_402_300_799_000
"""The last second of the year 9999."""
ALIGNED_CELLS_MAX: Final = 60
"""The width up to which a cell widens its whole column. A wider cell shifts only the rest of its own row."""


def prepare_output() -> None:
    """Prepare the standard streams, which may be closed or unable to encode Unicode.

    SDK warnings are printed like other diagnostics, because their source location means nothing to a CLI user.
    """
    warnings.showwarning = lambda message, *_: note(str(message))
    # No socket may get the number of a closed standard descriptor. The placeholders are not inherited.
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        pass
    os.close(descriptor)
    if sys.stderr is None:
        sys.stderr = Path(os.devnull).open("w")  # noqa: SIM115 - stays open until exit
    if sys.stdout is None:
        sys.stdout = Path(os.devnull).open("w")  # noqa: SIM115 - stays open until exit
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.errors == "strict":
        sys.stdout.reconfigure(errors="backslashreplace")


def note(text: str) -> None:
    """Print a diagnostic on standard error, with secrets redacted."""
    # The terminal may be gone. A failure to print must not abort the command.
    with contextlib.suppress(OSError):
        print(f"holdfast: {without_secrets(text)}", file=sys.stderr, flush=True)


def print_json(value: object) -> None:
    # On a stream that is not UTF-8, use JSON escapes, which every JSON parser understands.
    ascii_only = codecs.lookup(sys.stdout.encoding).name != "utf-8"
    text = json.dumps(msgspec.to_builtins(value), indent=2, ensure_ascii=ascii_only)
    # Terminals also interpret some control characters that JSON does not escape.
    print(re.sub(r"[^\n -~]", lambda match: match[0] if match[0].isprintable() else json.dumps(match[0])[1:-1], text))


def print_rows(columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    """Print a table. Cells are never truncated to the terminal's width, because a partial token or key id is
    useless."""
    from rich.cells import cell_len  # noqa: PLC0415 - slow to import, and many commands print no table
    from rich.console import Console  # noqa: PLC0415 - as above

    def pad(cell: str, width: int) -> str:
        return cell + " " * (width - cell_len(cell))

    # This avoids rich's Table, which takes seconds for ten thousand rows.
    table = [[_as_displayed(str(cell)) for cell in row] for row in (columns, *rows)]
    widths = [_column_width(map(cell_len, column)) for column in zip_longest(*table, fillvalue="")]
    header, *lines = _wrap_for_terminal("  ".join(map(pad, row, widths)).rstrip() for row in table)
    Console().out(header, style="bold", highlight=False)
    sys.stdout.writelines(f"{line}\n" for line in lines)
    sys.stdout.flush()


def _wrap_for_terminal(lines: Iterable[str]) -> Iterable[str]:
    """Wrap long lines between words, because a terminal would wrap them in the middle of a number."""
    if not sys.stdout.isatty() or not (width := shutil.get_terminal_size((0, 0)).columns):
        return lines
    wrapper = textwrap.TextWrapper(width, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False)
    return map(wrapper.fill, lines)


def _column_width(cell_widths: Iterable[int]) -> int:
    """Return the width of the widest cell, leaving out very wide cells unless most of the column is that wide."""
    widths = sorted(cell_widths)
    limit = max(ALIGNED_CELLS_MAX, widths[(len(widths) - 1) // 2] * 5 // 4)
    return max(width for width in widths if width <= limit)


def table_width(table: Sequence[Sequence[str]]) -> int:
    """Return the width of a table of ASCII cells with two spaces between its columns."""
    return sum(max(map(len, column)) + 2 for column in zip(*table, strict=True)) - 2


def fit_columns(table: list[tuple[str, ...]], optional: Sequence[str], width: int) -> list[tuple[str, ...]]:
    """Drop the columns with the ``optional`` headings, in that order, until the table is at most ``width`` wide."""
    for heading in optional:
        if heading in table[0] and table_width(table) > width:
            index = table[0].index(heading)
            table = [row[:index] + row[index + 1 :] for row in table]
    return table


def printable(text: str | bytes) -> str:
    """Replace unprintable characters, so that names and metadata from clients cannot control the terminal.

    API keys and passwords are hidden too.
    """
    decoded = text if isinstance(text, str) else text.decode(errors="replace")
    return "".join(c if c.isprintable() else "\ufffd" for c in without_secrets(decoded))


def _as_displayed(text: str) -> str:
    """Return the text exactly as the terminal will show it, so that column widths are correct."""
    return printable(text).encode(sys.stdout.encoding, "backslashreplace").decode(sys.stdout.encoding)


def format_time(when_ms: int) -> str:
    """Format a Unix time in milliseconds as ISO 8601 in UTC, to the second."""
    return datetime.datetime.fromtimestamp(when_ms / 1000, datetime.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def format_mark(kind: str, value: int) -> str:
    """Format the value of a mark. A job's is a time in its last used window, but a client can store any number."""
    if kind != "window" or value > TIME_MS_MAX:
        return str(value)
    return f"containing {format_time(value)}" if value else "unused"


def format_duration(ms: float) -> str:
    """Format a duration in milliseconds, using the largest unit that fits."""
    for unit, size_ms in (("h", 3_600_000), ("min", 60_000), ("s", 1000)):
        if ms >= size_ms:
            return f"{ms / size_ms:.1f} {unit}"
    return f"{round(ms, 2 if ms < 10 else 1) if sys.stdout.isatty() else ms:g} ms"


def pluralize(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"
