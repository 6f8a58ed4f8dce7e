"""The state machines: pure functions of the state and the log entry. No clock, no randomness, no I/O, no logging."""

from __future__ import annotations

from .base import Control, EntryResult, NewerRelease, ReadBudget, build_entry
from .lock_machine import Genesis, LockMachine
from .meta import META_GROUP, MetaMachine
from .row_table import Observer
from .rows import Lock

Machine = LockMachine | MetaMachine

__all__ = [
    "META_GROUP", "Control", "EntryResult", "Genesis", "Lock", "LockMachine", "Machine", "MetaMachine", "NewerRelease",
    "Observer", "ReadBudget", "build_entry",
]  # fmt: skip
