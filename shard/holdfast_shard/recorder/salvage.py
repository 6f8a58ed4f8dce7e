"""Moves the intact rows of a damaged file into its replacement."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from holdfast_common.protocol.frames import DECODE_ERRORS, encode
from holdfast_common.protocol.history import Record, RecordKind, Write
from holdfast_common.protocol.limits import TOKEN_MAX

from . import integrity
from .copies import Copy, parse_copy
from .integrity import Damaged, Row
from .schema import INSERTS
from .writer import Writer

STEP_S: Final = 0.5
"""The time for which a recorder salvages rows before it responds to its node again."""
UNCOPIED_MS: Final = 300_000
"""The age up to which a usage reading may not have reached another recorder."""

_UNREADABLE: Final = (sqlite3.Error, UnicodeDecodeError)


class Salvage:
    """Keeps all that it can of an only copy.

    Of any other, it keeps the records with a checksum but no marks, so that the courier copies everything again.
    """

    def __init__(self, path: Path, now_ms: int, *, is_sole_copy: bool) -> None:
        self._now_ms = now_ms
        self.is_sole_copy = is_sole_copy
        self._db = sqlite3.connect(f"{path.absolute().as_uri()}?immutable=1", uri=True)
        self._db.text_factory = lambda text: text.decode(errors="replace")
        self._db.execute("PRAGMA writable_schema = ON")  # SQLite then skips the definitions that it cannot parse.
        tables = ("records", "spans", "points", "floors", "writers") if is_sole_copy else ("records",)
        self._rows = ((table, row) for table in tables for row in self._scan(table))

    def _scan(self, table: str) -> Iterator[Row]:
        """Yield the rows before the first unreadable one. An index then leads to the other records."""
        with suppress(*_UNREADABLE):
            yield from self._db.execute(f"SELECT * FROM {table} NOT INDEXED")
            return
        if table == "records":
            with suppress(*_UNREADABLE):
                for rowid in self._db.execute("SELECT rowid FROM records INDEXED BY records_by_time"):
                    with suppress(*_UNREADABLE):
                        yield from self._db.execute("SELECT * FROM records WHERE rowid = ?", rowid)

    def advance(self, writer: Writer) -> bool:
        """Store the next rows, and return whether they were the last. The caller commits."""
        deadline_s = time.monotonic() + STEP_S
        for table, row in self._rows:
            if table not in INSERTS:
                if len(row) == 2 and all(isinstance(value, int) and 0 <= value <= TOKEN_MAX for value in row):
                    writer.db.execute(f"INSERT OR REPLACE INTO {table} VALUES (?, ?)", row)
            elif self._is_intact(table, row) and integrity.insert(writer.db, table, row) and not self.is_sole_copy:
                kind, at_ms, tenant, created_ms, name, key, body = row[2:]
                if kind == RecordKind.USAGE and at_ms > self._now_ms - UNCOPIED_MS:
                    # Only a row with a mark is copied, and a repeated reading changes no figure.
                    writer.write([Write([], [Record(kind, tenant, at_ms, body, name, key)], {tenant: created_ms})])
            if time.monotonic() > deadline_s:
                return False
        return True

    def _is_intact(self, table: str, row: Row) -> bool:
        try:
            parse_copy(encode(Copy(0, 0, 0, {}, **{table: [row]})))
            return integrity.verify(self._db, row) or self.is_sole_copy
        except sqlite3.Error:  # The damage is in the checksums.
            return self.is_sole_copy
        except (Damaged, *DECODE_ERRORS):
            return False

    def close(self) -> None:
        self._rows.close()
        self._db.close()
