"""Watches on lock names. A watch reports the current state of a name once per change, and may skip intermediate states.

The service pushes the names that have changed. It sends *fresh* whenever the client may have missed a change: at the
start, and after a change of leader, router or slot table. The client then reads all watched names again, with
linearizable reads.

A watch accepts the state of a name only from the group that owns it according to the client's slot table. In any other
group, the name looks free.
"""

from __future__ import annotations

from collections import OrderedDict
from functools import partial
from hashlib import blake2b
from typing import Any, Final

import msgspec

from holdfast.errors import HoldfastError, OutcomeUnknown, Overloaded, Unavailable
from holdfast.protocol.errors import Code, Throttled
from holdfast.protocol.frames import Kind, LockPage, LockView, Options, Status, encode
from holdfast.protocol.limits import LIST_PAGE_MAX, WATCHED_NAMES_MAX
from holdfast.protocol.messages import Msg, Refusal, WatchRequest, decode_watched

from .call import Call
from .client import ClientCore
from .refusals import refusal
from .runtime import RETRY_MS_MAX, Waiter, fail, settle

_AGAIN: Final = frozenset({Code.MOVED, Code.NO_SUCH_GROUP, Code.OVERLOADED, Code.UNAVAILABLE, Code.THROTTLED})
"""The transient error codes, after which the watch is retried."""

CROWDED_RETRY_MS: Final = 1000
UNREAD_BYTES_MAX: Final = 64 << 20
"""The limit on a router's memory for changes that one tenant's watchers have not read yet."""
_ROW_BYTES: Final = 320
_DIGEST_BYTES: Final = 16


def _size_of(view: LockView) -> int:
    return _ROW_BYTES + len(view.name) + sum(_ROW_BYTES + len(row.metadata) + len(row.caller) for row in view.holders)


def _end_slowest(core: ClientCore) -> None:
    """Recount the unread changes, and end the watches with the largest backlog until a quarter of the memory is
    free."""
    watches = [watch for watch in core.watches if isinstance(watch, Watch)]
    sizes = {watch: sum(_size_of(view) for view in watch.changed.values()) for watch in watches}
    core.unread_bytes = sum(sizes.values())
    for watch in sorted(watches, key=lambda each: -sizes[each]):
        if 4 * core.unread_bytes <= 3 * UNREAD_BYTES_MAX:
            return
        core.unread_bytes -= sizes[watch]
        watch.changed.clear()
        text = "this tenant's watchers have too many unread changes: read faster, or watch longer prefixes"
        watch.end(Overloaded(text, CROWDED_RETRY_MS))


def _digest(view: LockView) -> bytes:
    """Return a digest of a lock's state, for detecting changes.

    Ages and remaining times are left out, because they change constantly. A watch stores one digest for each lock that
    it has reported. The digest of a lock with marks is longer than ``_DIGEST_BYTES``.
    """
    holders = [
        (row.token, row.mode, row.permits, row.session, row.metadata, row.why, row.leaving, row.count, row.delegated)
        for row in view.holders
    ]
    marks = [(mark.kind, mark.value) for mark in view.marks]
    state = encode([view.capacity, view.waiters, view.closed_ms > 0, view.held, holders, marks])
    return blake2b(state, digest_size=_DIGEST_BYTES + bool(marks)).digest()


_FREE: Final = _digest(LockView("", 0, 0, []))


class Watch:
    """A watch on one name or, with ``prefix``, on all names that start with ``target``.

    Call :meth:`take` while :attr:`changed` has entries, and :meth:`wait` when it is empty.
    """

    def __init__(self, core: ClientCore, target: str, *, prefix: bool, patient: bool = True) -> None:
        """Start the watch. If ``patient`` is set, retry when the service is overloaded.

        A router's watches are not patient, and the memory for their unread changes is limited.
        """
        self.core = core
        self.target = target
        self.prefix = prefix
        self.patient = patient
        self.changed: OrderedDict[str, LockView] = OrderedDict()
        """The latest state of each lock that has changed since it was last reported."""
        self._error: HoldfastError | None = None
        self._waiter: Waiter | None = None
        self._parts: list[_Part] = []
        core.watches[self] = None
        self.place()

    @property
    def lives(self) -> bool:
        return self in self.core.watches

    @property
    def unread_groups(self) -> list[int]:
        """The groups whose initial state has not been read yet."""
        return [part.group for part in self._parts if not part.is_read]

    def groups(self) -> list[int]:
        """Return the groups that own the watched names."""
        return [part.group for part in self._parts]

    def take(self) -> LockView:
        """Remove and return the oldest entry of :attr:`changed`."""
        return self.changed.popitem(last=False)[1]

    def wait(self, waiter: Waiter) -> None:
        """Complete the waiter when :attr:`changed` is not empty or the watch has ended. Fail it if the watch failed."""
        self._waiter = waiter
        self._wake()

    def place(self) -> None:
        """Subscribe to each group that owns watched names. This runs at the start and whenever slots have moved."""
        if not self.core.ready:
            return  # This method is called again when the slot table arrives.
        groups = self.core.all_groups() if self.prefix else [self.core.group_of(self.target)]
        known = {part.group: part for part in self._parts}
        parts = {group.number: known.get(group.number) or _Part(self, group.number) for group in groups}
        self._parts = list(parts.values())
        for part in known.values():
            part.pass_on_moved(parts)
            if part.group not in parts:
                part.leave()
        for part in self._parts:
            part.catch_up()

    def connected(self) -> None:
        """Subscribe again over a new connection, whose router does not know this watch."""
        for part in self._parts:
            part.ask()

    def end(self, error: HoldfastError | None = None) -> None:
        """Stop watching. If ``error`` is given, current and future waiters fail with it."""
        self._error = self._error or error
        self.core.watches.pop(self, None)
        parts, self._parts = self._parts, []
        for part in parts:
            part.leave()
        self._wake()

    def note(self, view: LockView) -> None:
        self.changed[view.name] = view
        if not self.patient:
            self.core.unread_bytes += _size_of(view)
            if self.core.unread_bytes > UNREAD_BYTES_MAX:
                _end_slowest(self.core)
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and self.changed:
            settle(self._waiter)
        elif self._waiter is not None and self._error is not None:
            fail(self._waiter, self._error)
        elif self._waiter is not None and not self.lives:
            settle(self._waiter)


class _Part:
    """The part of a watch that covers one group."""

    def __init__(self, watch: Watch, group: int) -> None:
        self._watch = watch
        self._core = watch.core
        self.group = group
        self.is_read = False
        self._request = 0
        self._reported: dict[str, bytes] = {}
        """The digest of the last reported state of each lock. A prefix watch drops a lock from here once it is free
        again."""
        self._pushed: set[str] = set()
        """The locks for which a change was pushed since the current read started. The read may return older states for
        them."""
        self._reading: _Reading | None = None
        self._is_behind = False
        """Whether the group must be read again after the next slot table, because names may have moved to it."""
        self._has_left = False
        self.ask()

    def ask(self) -> None:
        # The router may be the same as before, so cancel the old subscription first.
        self.end()
        if self._core.connected:
            body = encode(WatchRequest(self._watch.target, self._watch.prefix))
            self._request = self._core.watching(self, self.group, body)
        else:
            self._core.flush_soon()  # This ends the pause before the client reconnects.

    def end(self) -> None:
        if self._request and self._core.connected:
            body = encode(WatchRequest(self._watch.target, self._watch.prefix, on=False))
            self._core.driver.send(Msg.WATCH, self.group, self._request, body)
        self._forget()

    def leave(self) -> None:
        """Unsubscribe from this shard group, and forget the locks that were reported from it."""
        self.end()
        self._has_left = True
        self._core.watched_names -= len(self._reported)
        self._reported.clear()

    def pass_on_moved(self, parts: dict[int, _Part]) -> None:
        """Give the digests of the locks that now belong to other groups to the ``parts`` of those groups."""
        for name in [name for name in self._reported if not self._owns(name)]:
            owner = parts[self._core.group_of(name).number]
            owner._reported[name] = self._reported.pop(name)
            owner._is_behind = True

    def catch_up(self) -> None:
        """Read the group again if it has gained reported locks, or has shown locks before the table gave them to it."""
        is_behind, self._is_behind = self._is_behind, False
        if is_behind and (self.is_read or self._reading is not None):
            self._read()

    def _owns(self, name: str) -> bool:
        return self._core.group_of(name).number == self.group

    def _forget(self) -> None:
        self._core.stop_watching(self._request)
        self._request = 0
        self._reading = None

    # Messages from the router.

    def answered(self, request: int, body: bytes) -> None:
        """Handle a WATCHED message. Raise one of ``UNREADABLE`` if it is invalid."""
        pushed = decode_watched(body)
        if pushed.refusal is not None:
            self.refused(request, pushed.refusal)
            return
        if pushed.fresh:
            self._read()
        for view in pushed.views:
            if self._reading is not None:
                self._pushed.add(view.name)
                if not (self._reading.cursor or self._reading.unlisted):
                    self._reading.held_back[view.name] = view
                    continue
            self._see(view)

    def refused(self, request: int, refused: Refusal) -> None:
        self._forget()
        if refused.code in _AGAIN and (self._watch.patient or refused.code != Code.OVERLOADED):
            pause_ms = refused.retry_after_ms + RETRY_MS_MAX * (1 + self._core.rng.random())
            self._core.after(pause_ms, self._again)
        else:
            self._watch.end(refused.error())

    def _again(self) -> None:
        if not self._has_left and not self._request:
            self.ask()

    # Reading all watched names.

    def _read(self) -> None:
        """Start a new read of all watched names. Results of earlier reads are ignored from now on."""
        self._pushed.clear()
        self._reading = _Reading(self, "" if self._watch.prefix else None)
        self._issue(self._reading)

    def _issue(self, reading: _Reading) -> None:
        """Request the watched name, or the next page of the watched prefix."""
        if reading is not self._reading:
            return
        target = self._watch.target
        if reading.cursor is None:
            Call(self._core, reading, int(Kind.GET), target)
        else:
            options = Options(cursor=reading.cursor, limit=LIST_PAGE_MAX)
            Call(self._core, reading, int(Kind.LIST), target, 0, options, self._core.group(self.group))

    def read_one(self, reading: _Reading, view: LockView) -> None:
        if reading is self._reading:
            self._found(reading, [view])
            self.is_read = True
            self._reading = None

    def read_page(self, reading: _Reading, page: LockPage) -> None:
        if reading is not self._reading:
            return
        reading.seen.update(view.name for view in page.locks)
        self._found(reading, page.locks)
        reading.cursor = page.cursor
        if page.cursor:
            self._issue(reading)
        else:
            self._handle_unlisted(reading)

    def _handle_unlisted(self, reading: _Reading) -> None:
        """Report the locks that were reported earlier but are no longer listed.

        Such a lock has become free. But if it had marks, it may instead have moved with them, ahead of the new slot
        table. It is then read by its name, from whichever group has it.
        """
        for name in [name for name in self._reported if name not in reading.seen and name not in self._pushed]:
            if len(self._reported.get(name, b"")) > _DIGEST_BYTES:
                reading.unlisted.add(name)
                self._look_up(reading, name)
            else:
                self._see(LockView(name, 0, 0, []))
        self.is_read = True
        if not reading.unlisted:
            self._reading = None

    def _look_up(self, reading: _Reading, name: str) -> None:
        if reading is self._reading:
            Call(self._core, _Lookup(self, reading, name), int(Kind.GET), name)

    def looked_up(self, reading: _Reading, view: LockView) -> None:
        if reading is self._reading:
            self._found(reading, [view])
            reading.unlisted.discard(view.name)
            if not reading.unlisted:
                self._reading = None

    def _found(self, reading: _Reading, views: list[LockView]) -> None:
        held_back, reading.held_back = reading.held_back, {}
        for view in held_back.values():
            self._see(view)
        for view in views:
            if view.name not in self._pushed:
                self._see(view)

    def failed(self, reading: _Reading, error: BaseException, name: str = "") -> None:
        """Retry a request of the read, or end the watch. ``name`` is given if an unlisted lock was being looked up."""
        if reading is not self._reading:
            return
        if isinstance(error, Unavailable | OutcomeUnknown | Overloaded | Throttled):
            pause_ms = getattr(error, "retry_after_ms", 0) + RETRY_MS_MAX * self._core.rng.random()
            self._core.after(pause_ms, partial(self._look_up, reading, name) if name else partial(self._issue, reading))
        elif isinstance(error, HoldfastError):
            self._watch.end(error)

    def _see(self, view: LockView) -> None:
        if self._watch.prefix and not self._owns(view.name):
            self._is_behind = True
            return
        digest = _digest(view)
        before = self._reported.get(view.name, _FREE if self._watch.prefix else None)
        if digest == before or not self._watch.lives:
            return
        if digest == _FREE and self._watch.prefix:
            del self._reported[view.name]
            self._core.watched_names -= 1
        elif view.name in self._reported or self._remember():
            self._reported[view.name] = digest
        else:
            return
        self._watch.note(view)

    def _remember(self) -> bool:
        """Count one more tracked name and return True. If the limit is reached, end the watch and return False."""
        if self._core.watched_names < WATCHED_NAMES_MAX:
            self._core.watched_names += 1
            return True
        text = f"too many watched names (limit: {WATCHED_NAMES_MAX}): watch longer prefixes or single names"
        self._watch.end(Overloaded(text, CROWDED_RETRY_MS))
        return False


class _Reading:
    """One read of all watched locks in one shard group. This object is the waiter for each request of that read."""

    def __init__(self, part: _Part, cursor: str | None) -> None:
        self._part = part
        self.cursor = cursor
        """The cursor of the next page, or None when watching a single name."""
        self.seen: set[str] = set()
        self.unlisted: set[str] = set()
        """The locks that the last page has left in doubt, and that are being read by name."""
        self.held_back: dict[str, LockView] = {}
        """The latest lock states that were pushed before the read got its first response.

        They are not reported yet. Until that response, this router may lag behind the previous router, so the watcher
        could see an older state after a newer one.
        """

    def done(self) -> bool:
        return False

    def set_result(self, result: tuple[int, int, Any], /) -> None:
        status, _, detail = result
        if status != Status.OK:
            self._part.failed(self, refusal(status, detail, "", None))
        elif self.cursor is None:
            self._part.read_one(self, msgspec.convert(detail, LockView))
        else:
            self._part.read_page(self, msgspec.convert(detail, LockPage))

    def set_exception(self, exception: BaseException, /) -> None:
        self._part.failed(self, exception)


class _Lookup:
    """The waiter for the read of one lock that a listing has left out."""

    def __init__(self, part: _Part, reading: _Reading, name: str) -> None:
        self._part, self._reading, self._name = part, reading, name

    def done(self) -> bool:
        return False

    def set_result(self, result: tuple[int, int, Any], /) -> None:
        status, _, detail = result
        if status == Status.OK:
            self._part.looked_up(self._reading, msgspec.convert(detail, LockView))
        else:
            self.set_exception(refusal(status, detail, self._name, None))

    def set_exception(self, exception: BaseException, /) -> None:
        self._part.failed(self._reading, exception, self._name)
