"""A workload that adds elements to a set under a lock, like Jepsen's lock workloads.

A client reads the set, works for a while, and writes the set back with one more element. The set is in a store outside
the lock service, which knows nothing about leases.

A *guarded* set rejects any read or write whose fencing token is lower than the highest that it has seen. Reads must
count too, or a stale holder could still write between its successor's read and write.
"""

from __future__ import annotations

import json
import sqlite3
from enum import StrEnum
from pathlib import Path

BUSY_S = 60.0
"""The timeout for a busy database. It is long because a process that is paused in a transaction blocks all others."""


class Set(StrEnum):
    GUARDED = "guarded"
    UNGUARDED = "unguarded"


class StaleToken(Exception):
    """The set has already been accessed with a higher token."""


class SetStore:
    """A file that stores the sets and is shared by many processes."""

    def __init__(self, path: Path) -> None:
        self._database = sqlite3.connect(path, timeout=BUSY_S, isolation_level=None)
        self._database.execute(
            "CREATE TABLE IF NOT EXISTS sets (name TEXT PRIMARY KEY, highest INTEGER NOT NULL, members TEXT NOT NULL)"
        )

    def read(self, name: Set, token: int) -> list[str]:
        """Return the set's elements, or raise :class:`StaleToken`."""
        return self._visit(name, token, None)

    def write(self, name: Set, token: int, members: list[str]) -> None:
        """Replace the set. Raises :class:`StaleToken`."""
        self._visit(name, token, members)

    def members(self, name: Set) -> list[str]:
        row = self._database.execute("SELECT members FROM sets WHERE name = ?", (name,)).fetchone()
        return list(json.loads(row[0])) if row else []

    def close(self) -> None:
        self._database.close()

    def _visit(self, name: Set, token: int, members: list[str] | None) -> list[str]:
        self._database.execute("BEGIN IMMEDIATE")
        try:
            row = self._database.execute("SELECT highest, members FROM sets WHERE name = ?", (name,)).fetchone()
            highest, found = row if row else (0, "[]")
            if name == Set.GUARDED and token < highest:
                raise StaleToken(f"token {token} is lower than {highest}")
            kept = found if members is None else json.dumps(members)
            self._database.execute("REPLACE INTO sets VALUES (?, ?, ?)", (name, max(token, highest), kept))
        except BaseException:
            self._database.execute("ROLLBACK")
            raise
        self._database.execute("COMMIT")
        return list(json.loads(kept))
