"""What commands print: tables and JSON on standard output, notes on standard error."""

from __future__ import annotations

import codecs
import contextlib
import datetime
import io
import json
import os
import re
import sys
import warnings
from collections.abc import Iterable, Sequence
from itertools import zip_longest
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
from rich.cells import cell_len, set_cell_size
from rich.console import Console

Json = Annotated[bool, typer.Option("--json", help="Print everything, for programs.")]


def prepare_output() -> None:
    """Allow for closed standard streams and for a terminal without Unicode, which is then shown escapes.

    The SDK's warnings are shown like other notes: the line of code that warns means nothing to a user of a command.
    """
    warnings.showwarning = lambda message, *_: note(str(message))
    # No socket may get the number of a closed standard descriptor. The placeholders are not inherited.
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        pass
    os.close(descriptor)
    if sys.stderr is None:
        sys.stderr = Path(os.devnull).open("w")  # noqa: SIM115 - as long as the process
    if sys.stdout is None:
        sys.stdout = Path(os.devnull).open("w")  # noqa: SIM115 - as long as the process
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.errors == "strict":
        sys.stdout.reconfigure(errors="backslashreplace")


def note(text: str) -> None:
    # The terminal may be gone; what the command does matters more than saying so.
    with contextlib.suppress(OSError):
        print(f"holdfast: {text}", file=sys.stderr, flush=True)


def print_json(what: object) -> None:
    # JSON has escapes of its own, which any reader understands.
    ascii_only = codecs.lookup(sys.stdout.encoding).name != "utf-8"
    text = json.dumps(msgspec.to_builtins(what), indent=2, ensure_ascii=ascii_only)
    # Terminals also obey control characters beyond those that JSON has to escape.
    print(re.sub(r"[^\n -~]", lambda found: found[0] if found[0].isprintable() else json.dumps(found[0])[1:-1], text))


def print_rows(columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    """Never cut to the terminal's width: half a token or key id is of no use."""
    # Not with rich's Table, which takes seconds for ten thousand rows.
    table = [[_shown(str(cell)) for cell in row] for row in (columns, *rows)]
    widths = [max(map(cell_len, column)) for column in zip_longest(*table, fillvalue="")]
    head, *lines = ("  ".join(map(set_cell_size, row, widths)).rstrip() for row in table)
    Console().out(head, style="bold", highlight=False)
    sys.stdout.writelines(f"{line}\n" for line in lines)
    sys.stdout.flush()


def printable(text: str | bytes) -> str:
    """Names and metadata are whatever a client sent: no control characters reach the terminal."""
    known = text if isinstance(text, str) else text.decode(errors="replace")
    return "".join(c if c.isprintable() else "\ufffd" for c in known)


def _shown(text: str) -> str:
    """As the terminal will show it, so that columns are as wide as what stands in them."""
    return printable(text).encode(sys.stdout.encoding, "backslashreplace").decode(sys.stdout.encoding)


def day(when_ms: int) -> str:
    """UTC; ISO 8601 to the second."""
    return datetime.datetime.fromtimestamp(when_ms / 1000, datetime.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def duration(ms: float) -> str:
    """In the largest unit that fits."""
    for unit, size_ms in (("h", 3_600_000), ("min", 60_000), ("s", 1000)):
        if ms >= size_ms:
            return f"{ms / size_ms:.1f} {unit}"
    return f"{ms:g} ms"
