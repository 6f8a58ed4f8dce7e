"""Snapshots of the lock table: the public names of their format, their writer and their reader."""

from .snapshot_format import (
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
from .snapshot_reader import read
from .snapshot_writer import Export, canonical

__all__ = [
    "CLIENTS", "GLOBALS", "HISTORY", "LOCKS", "MOVES",
    "REQUEST_IDS", "SESSIONS", "UNFREED", "VERSION", "VERSION_OF_LEVEL_1",
    "ClientRow", "Export", "GlobalsRow", "Head", "HistoryRow", "HoldRow", "LeaseRow", "LockRow", "MarkRow", "Row",
    "SessionRow", "TenantRow", "UnfreedRow", "WaiterRow", "canonical", "check_level", "check_version", "read",
]  # fmt: skip
