"""Merges the reports of all groups for a watch of a prefix without a tag.

Each group reports only the names that it has, but the reports of two groups arrive in any order. The watch therefore
accepts a name only from the group that has last reported it. If another group reports it, or the name may have moved,
the watch reads it by name, which reaches whichever group has it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from typing import Any, Final

import msgspec

from holdfast.errors import HoldfastError, OutcomeUnknown, Overloaded, Unavailable
from holdfast_common.protocol.errors import Throttled
from holdfast_common.protocol.frames import Kind, LockView, Status
from holdfast_common.protocol.stable_state import stable_state

from .call import LocatingRead
from .client import ClientCore
from .refusals import refusal
from .runtime import RETRY_MS_MAX

ARRIVAL_MS: Final = 500.0
"""The time that a group gets to report a name that may have moved to it, which saves a read for each such name."""
_DIGEST_BYTES: Final = 16
# Copying a hasher is faster than creating one.
_HASHER: Final = blake2b(digest_size=_DIGEST_BYTES)
_MOVABLE_HASHER: Final = blake2b(digest_size=_DIGEST_BYTES + 1)


def digest_of(view: LockView) -> bytes:
    """Return the hash that a watch stores for a reported lock. It is longer than ``_DIGEST_BYTES`` if the lock has
    something that can move to another group: marks, a checkpoint, or a Redis key."""
    is_movable = bool(view.marks or view.checkpoint) or (bool(view.holders) and view.holders[0].key_type != 0)
    hasher = (_MOVABLE_HASHER if is_movable else _HASHER).copy()
    hasher.update(stable_state(view))
    return hasher.digest()


FREE_DIGEST: Final = digest_of(LockView("", 0, 0, []))


def read_pause_ms(core: ClientCore, error: BaseException) -> float | None:
    """Return the pause before a read is repeated, or None if the error is final."""
    if not isinstance(error, Unavailable | OutcomeUnknown | Overloaded | Throttled):
        return None
    return getattr(error, "retry_after_ms", 0) + RETRY_MS_MAX * core.rng.random()


class Source:
    """The reports of one group."""

    def __init__(self, group: int) -> None:
        self.group = group
        self.digests: dict[str, bytes] = {}
        """The digest of the last reported state of each lock. A prefix watch drops a lock from here once it is free
        again."""
        self.has_been_read = False
        """Whether a read of all the group's watched locks has finished."""
        self.unconfirmed: set[str] = set()
        """The locks of the group's initial state that are reported only when they have been read by name."""

    @property
    def has_initial_state(self) -> bool:
        return self.has_been_read and not self.unconfirmed

    def report(self, view: LockView) -> None:
        """Pass a lock's state on to the watcher, unless it is the one that was last reported."""
        raise NotImplementedError

    def note_free(self, name: str) -> None:
        """Note that some group has shown a lock as free, so that the current read may return an older state."""
        raise NotImplementedError

    def supersede_scan(self, name: str) -> None:
        """Ignore what the current read, if there is one, returns for a lock."""
        raise NotImplementedError


class Merge:
    """Decides which group's report of a lock is the latest. ``on_error`` gets the final error of a read."""

    def __init__(self, core: ClientCore, on_error: Callable[[HoldfastError], None]) -> None:
        self.core = core
        self.on_error: Callable[[HoldfastError], None] | None = on_error
        """The callback for an error, or None once the watch has ended."""
        self.sources: list[Source] = []
        self._lookups: dict[str, _Lookup] = {}
        self._contested: dict[str, Source] = {}
        """The names that two groups have reported in the same state, each with the first. Until that group says that
        the name has left it, it is unknown which report is the later."""
        self._departed: set[str] = set()
        """The names that their reporters have given up, and that no group has reported since."""

    def close(self) -> None:
        """Stop reading, and break the reference cycles."""
        self.on_error, self.sources = None, []
        self._lookups.clear()

    def on_view(self, source: Source, view: LockView, *, is_trusted: bool) -> None:
        """Handle a group's view of a lock. One that ``is_trusted`` is later than all that other groups have sent."""
        name = view.name
        is_free = not view.holders and not view.marks and digest_of(view) == FREE_DIGEST
        if is_free:
            for other in self.sources:
                other.note_free(name)
        if name in self._lookups:
            self._lookups[name].views[source] = view
        else:
            if is_trusted and self._reporter_of(name) is None:
                # An outdated redirect would make the watch believe late reports of the name's earlier group.
                self.core.expect(name, self.core.group(source.group))
            self._accept(source, view, is_trusted=is_trusted or is_free)
        if not source.has_been_read and name in self._lookups:
            source.unconfirmed.add(name)

    def _accept(self, source: Source, view: LockView, *, is_trusted: bool) -> None:
        name = view.name
        reporter = source if name in source.digests else self._reporter_of(name)
        if reporter is None:
            is_latest = is_trusted or self.core.group_of(name).number == source.group
        else:
            is_latest = reporter is source and name not in self._contested
        if is_latest:
            self._departed.discard(name)
            source.report(view)
        elif reporter is None or digest_of(view) != reporter.digests[name]:
            self.look_up(name)
        elif reporter is not source:
            source.digests[name] = reporter.digests.pop(name)
            if name in self._departed:
                self._departed.remove(name)
            else:
                self._contested[name] = reporter

    def _reporter_of(self, name: str) -> Source | None:
        for source in self.sources:
            if name in source.digests:
                return source
        return None

    def on_missing(self, source: Source, name: str, *, has_left: bool) -> None:
        """Handle a lock that a group does not list, or has given up. Unless it could move as it was, it is free."""
        digest = source.digests.get(name)
        if has_left and self._contested.get(name) is source:
            del self._contested[name]
        if name in self._lookups:
            self._lookups[name].is_outdated = True
        elif digest is not None and len(digest) > _DIGEST_BYTES:
            if has_left:
                self._departed.add(name)
            self.core.after(ARRIVAL_MS, partial(self._look_up_unless_arrived, source, name, digest))
        elif digest is not None and (has_left or self.core.owner_of(name).number != source.group):
            self.look_up(name)  # While reports were lost, the lock may have got a mark and taken it to another group.
        elif digest is not None:
            self.on_view(source, LockView(name, 0, 0, []), is_trusted=False)

    def on_gap(self, source: Source) -> None:
        """Handle the news that reports of a group may have been lost. Its earlier ones no longer beat a lookup."""
        for lookup in self._lookups.values():
            lookup.views.pop(source, None)
            lookup.is_outdated = True

    def _look_up_unless_arrived(self, source: Source, name: str, digest: bytes) -> None:
        if source.digests.get(name) is digest and not self.core.closing:
            self.look_up(name)

    def look_up(self, name: str) -> None:
        if name in self._lookups:
            self._lookups[name].is_outdated = True
        elif self.on_error is not None:
            self._lookups[name] = _Lookup(self, name)
            self._lookups[name].issue()

    def on_lookup(self, view: LockView, group: int) -> None:
        """Report a lock that was read by name. As in a scan, what its group has sent during the read wins."""
        name = view.name
        lookup = self._lookups.pop(name, None)
        if lookup is None:
            return
        reporter = self._reporter_of(name)
        source = next((each for each in self.sources if each.group == group), self.sources[0])
        if reporter is not None:
            source.digests[name] = reporter.digests.pop(name)
        self._contested.pop(name, None)
        self._departed.discard(name)
        for each in self.sources:  # The list of a group that had the name before may still be on its way.
            each.supersede_scan(name)
            each.unconfirmed.discard(name)
        source.report(lookup.views.pop(source, view))
        if lookup.views or lookup.is_outdated:
            self.look_up(name)


class _Lookup:
    """The read of one lock by its name, and its waiter."""

    def __init__(self, merge: Merge, name: str) -> None:
        self._merge, self._name = merge, name
        self.views: dict[Source, LockView] = {}
        """The latest state that each group has sent during the read."""
        self.is_outdated = False
        """Whether the lock may have moved again during the read."""

    def issue(self) -> None:
        if self._merge.on_error is not None:
            LocatingRead(self._merge.core, self, int(Kind.GET), self._name)

    def done(self) -> bool:
        return False

    def set_result(self, result: tuple[int, int, Any], /) -> None:
        status, group, detail = result
        if status == Status.OK:
            self._merge.on_lookup(msgspec.convert(detail, LockView), group)
        else:
            self.set_exception(refusal(status, detail, self._name, None))

    def set_exception(self, exception: BaseException, /) -> None:
        if (pause_ms := read_pause_ms(self._merge.core, exception)) is not None:
            self._merge.core.after(pause_ms, self.issue)
        elif isinstance(exception, HoldfastError) and self._merge.on_error is not None:
            self._merge.on_error(exception)
