"""Snapshots of the lock table: the public names of their format, their writer and their reader."""

from .snapshots.format import (
    CLIENTS,
    GLOBALS,
    HISTORY,
    LOCKS,
    MOVES,
    REQUEST_IDS,
    SESSIONS,
    UNFREED,
    VERSION,
    VERSION_OF_LEVEL_1,
    ClientRow,
    GlobalsRow,
    Head,
    HistoryRow,
    HoldRow,
    LeaseRow,
    LockRow,
    MarkRow,
    Row,
    SessionRow,
    TenantRow,
    UnfreedRow,
    WaiterRow,
    check_level,
    check_version,
)
from .snapshots.reader import read
from .snapshots.writer import Export, canonical

__all__ = [
    "CLIENTS", "GLOBALS", "HISTORY", "LOCKS", "MOVES",
    "REQUEST_IDS", "SESSIONS", "UNFREED", "VERSION", "VERSION_OF_LEVEL_1",
    "ClientRow", "Export", "GlobalsRow", "Head", "HistoryRow", "HoldRow", "LeaseRow", "LockRow", "MarkRow", "Row",
    "SessionRow", "TenantRow", "UnfreedRow", "WaiterRow", "canonical", "check_level", "check_version", "read",
]  # fmt: skip
