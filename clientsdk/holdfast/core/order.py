"""Keeps a client's writes to one lock name in order.

A rejected or lost batch is sent again, possibly after newer batches. That is harmless for operations that identify a
grant by its token. But offers, withdrawals, proclaimed values, breaks and updates of Redis keys overwrite each other.
Such a write is therefore issued only when no earlier write can still be applied after it.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final, Protocol

from holdfast_common.protocol.operations import COMMUTATIVE

_MIXED_KINDS: Final = 0
ALONE: Final = -1
"""The kind under which a write is issued only after all earlier ones have ended, so that it keeps its place if it is
changed and retried."""


class Write(Protocol):
    """An operation of an ``ORDERED`` kind."""

    @property
    def is_abandoned(self) -> bool:
        """Whether the caller has stopped waiting, because the call was cancelled or timed out."""

    def may_pass(self, stranded: Write, /) -> bool:
        """Return whether the earlier write ``stranded`` cannot undo this one by taking effect after it."""

    def issue(self) -> None:
        """Add the operation to its channel."""


class _WriteQueue:
    """The pending writes to one lock name."""

    __slots__ = ("batch", "issued", "kind", "last", "stranded", "waiting")

    def __init__(self) -> None:
        self.issued: dict[Write, None] = {}
        """The issued writes that may still take effect."""
        self.stranded: dict[Write, None] = {}
        """The writes that were sent to a silent group that does not have the name. They can take effect if the name
        moves there, so the writes that they could then undo wait for them."""
        self.kind = _MIXED_KINDS
        """The kind of the issued writes, if they all have the same kind and their order does not matter. Otherwise
        ``_MIXED_KINDS``."""
        self.batch: object = None
        """The batch that contains all issued writes, if there is one."""
        self.last: Write | None = None
        self.waiting: OrderedDict[Write, int] = OrderedDict()
        """The writes that have not been issued yet, oldest first, with their kinds."""


class WriteOrder:
    """The ordered writes of one client to the names that one group owns, according to the client's slot table."""

    def __init__(self) -> None:
        self.queues: dict[str, _WriteQueue] = {}
        """The pending writes, by name. A name has an entry only while a write to it may still take effect."""

    def enter(self, name: str, write: Write, kind: int) -> None:
        """Queue a write until :meth:`next_to_issue` returns it."""
        self.queues.setdefault(name, _WriteQueue()).waiting[write] = kind

    def leave(self, name: str, write: Write) -> None:
        """Remove a write that got its response or will never take effect. Call :meth:`next_to_issue` afterwards."""
        queue = self.queues.get(name)
        if queue is not None:
            queue.issued.pop(write, None)
            queue.stranded.pop(write, None)
            queue.waiting.pop(write, None)

    def strand(self, name: str, write: Write) -> None:
        """Let the holder's writes pass an issued write. Call :meth:`next_to_issue` afterwards."""
        queue = self.queues[name]
        queue.issued.pop(write, None)
        queue.stranded[write] = None

    def next_to_issue(self, name: str, open_batch: object) -> Write | None:
        """Return the next write that may be issued now. ``open_batch`` is the batch that it would join, if any."""
        queue = self.queues.get(name)
        if queue is None:
            return None
        if not queue.waiting:
            if not queue.issued and not queue.stranded:
                del self.queues[name]
            return None
        write, kind = next(iter(queue.waiting.items()))
        if queue.stranded and not all(map(write.may_pass, queue.stranded)):
            return None
        if not queue.issued:
            queue.kind = kind if kind != ALONE and kind in COMMUTATIVE else _MIXED_KINDS
        elif kind != queue.kind:
            if kind == ALONE or open_batch is None or queue.batch is not open_batch:
                return None
            queue.kind = _MIXED_KINDS
        del queue.waiting[write]
        queue.issued[write] = None
        queue.last = write
        return write

    def record_batch(self, name: str, batch: object) -> None:
        """Record the batch to which a write was added. Pass None if a write has left its batch to be retried."""
        queue = self.queues[name]
        is_only = len(queue.issued) + len(queue.stranded) == 1
        queue.batch = batch if is_only or queue.batch is batch else None

    def is_waiting(self, name: str, write: Write) -> bool:
        return name in self.queues and write in self.queues[name].waiting

    def is_overtaken(self, name: str, write: Write) -> bool:
        """Return whether retrying this write would overwrite a later write that has already been issued."""
        queue = self.queues.get(name)
        return queue is not None and queue.kind == _MIXED_KINDS and queue.last is not write

    def find_issued(self, name: str, caller: object) -> Write | None:
        """Return ``caller`` if it is an issued, ordered write to this lock name, and otherwise None."""
        queue = self.queues.get(name)
        return caller if queue is not None and (caller in queue.issued or caller in queue.stranded) else None

    def has_abandoned(self, name: str) -> bool:
        """Return whether an issued write to this name may still take effect although its caller has stopped waiting."""
        queue = self.queues.get(name)
        return queue is not None and any(write.is_abandoned for write in queue.issued)
