"""The replicated state machines. Applying a log entry is a pure function of the state and the entry.

Nothing in this package reads a clock, uses randomness, does I/O or logs. The text of an error response is part of the
replicas' digest, so it must not change within a level.
"""

from __future__ import annotations

from holdfast_common.protocol.messages import META_GROUP

from .base import ReadBudget, build_entry
from .lock_machine import LockMachine
from .meta import MetaMachine
from .meta_state.text_rules import PythonUnknown
from .records import Control, EntryResult, Genesis, NewerRelease
from .table.row_table import Observer
from .table.rows import Lock

Machine = LockMachine | MetaMachine
ENVIRONMENT_ERRORS = (NewerRelease, PythonUnknown, MemoryError)
"""The errors of an entry that a newer release, a setting or more memory fixes. Any other error is a bug."""

__all__ = [
    "ENVIRONMENT_ERRORS", "META_GROUP", "Control", "EntryResult", "Genesis", "Lock", "LockMachine", "Machine",
    "MetaMachine", "NewerRelease", "Observer", "ReadBudget", "build_entry",
]  # fmt: skip
