"""Keeps a client's writes to one lock name in order.

A rejected or lost batch is sent again, possibly after newer batches. That is harmless for operations that identify a
grant by its token. But offers, withdrawals, proclaimed values, breaks and updates of Redis keys overwrite each other.
Such a write is therefore issued only when no earlier write can still be applied after it.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final, Protocol

from holdfast.protocol.frames import Kind

_REPEATABLE: Final = bytes([Kind.MARK, Kind.WITHDRAW, Kind.UNMARK])
"""The operation kinds for which the order of two writes of the same kind does not matter."""
ORDERED: Final = _REPEATABLE + bytes([Kind.PROCLAIM, Kind.FORCE, Kind.UPDATE])
_MIXED: Final = 0


class Write(Protocol):
    """An operation of an ``ORDERED`` kind."""

    @property
    def is_abandoned(self) -> bool:
        """Whether the caller has stopped waiting, because the call was cancelled or timed out."""

    def issue(self) -> None:
        """Add the operation to its channel."""


class _Line:
    """The pending writes to one lock name."""

    __slots__ = ("batch", "issued", "kind", "last", "waiting")

    def __init__(self) -> None:
        self.issued: dict[Write, None] = {}
        """The issued writes that may still take effect."""
        self.kind = _MIXED
        """The kind of the issued writes, if they all have the same kind and their order does not matter. Otherwise
        ``_MIXED``."""
        self.batch: object = None
        """The batch that contains all issued writes, if there is one."""
        self.last: Write | None = None
        self.waiting: OrderedDict[Write, int] = OrderedDict()
        """The writes that have not been issued yet, oldest first, with their kinds."""


class WriteOrder:
    """The ordered writes of one client to the names that one group owns, according to the client's slot table."""

    def __init__(self) -> None:
        self.lines: dict[str, _Line] = {}
        """The pending writes, by name. A name has an entry only while a write to it may still take effect."""

    def enter(self, name: str, write: Write, kind: int) -> None:
        """Queue a write until :meth:`next_to_issue` returns it."""
        self.lines.setdefault(name, _Line()).waiting[write] = kind

    def leave(self, name: str, write: Write) -> None:
        """Remove a write that got its response or will never take effect. Call :meth:`next_to_issue` afterwards."""
        line = self.lines.get(name)
        if line is not None:
            line.issued.pop(write, None)
            line.waiting.pop(write, None)

    def next_to_issue(self, name: str, open_batch: object) -> Write | None:
        """Return the next write that may be issued now. ``open_batch`` is the batch that it would join, if any."""
        line = self.lines.get(name)
        if line is None:
            return None
        if not line.waiting:
            if not line.issued:
                del self.lines[name]
            return None
        write, kind = next(iter(line.waiting.items()))
        if not line.issued:
            line.kind = kind if kind in _REPEATABLE else _MIXED
        elif kind != line.kind:
            if open_batch is None or line.batch is not open_batch:
                return None
            line.kind = _MIXED
        del line.waiting[write]
        line.issued[write] = None
        line.last = write
        return write

    def joined(self, name: str, batch: object) -> None:
        """Record the batch to which a write was added. Pass None if a write has left its batch to be retried."""
        line = self.lines[name]
        line.batch = batch if len(line.issued) == 1 or line.batch is batch else None

    def is_waiting(self, name: str, write: Write) -> bool:
        return name in self.lines and write in self.lines[name].waiting

    def is_overtaken(self, name: str, write: Write) -> bool:
        """Return whether retrying this write would overwrite a later write that has already been issued."""
        line = self.lines.get(name)
        return line is not None and line.kind == _MIXED and line.last is not write

    def issued(self, name: str, caller: object) -> Write | None:
        """Return ``caller`` if it is an issued, ordered write to this lock name, and otherwise None."""
        line = self.lines.get(name)
        return caller if line is not None and caller in line.issued else None

    def has_abandoned(self, name: str) -> bool:
        """Return whether a write to this lock name may still take effect although its caller has stopped waiting."""
        line = self.lines.get(name)
        return line is not None and any(write.is_abandoned for write in line.issued)
