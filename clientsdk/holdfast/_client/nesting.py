"""The bookkeeping of reentrant locks without a session, for both asyncio and threads.

The outermost acquire takes an ordinary lock, so the service and the agent see nothing special. Each acquire or block is
a *level* of that grant, and the end of the last level releases it.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Any, Final, Self

from holdfast._util.blocks import Block
from holdfast.errors import AlreadyHeld, InvalidArgument, NotHeld
from holdfast.protocol.frames import Mode

from .base_lock import BaseLock, LostCallback


@dataclass(eq=False)
class Grant:
    """An ordinary held lock, with the levels that rely on it."""

    lock: Any
    owner: Hashable
    levels: list[Level] = field(default_factory=list)
    mutex: threading.RLock = field(default_factory=threading.RLock)
    """The mutex for ``levels``, because another thread may release while the owner nests."""

    @property
    def has_block(self) -> bool:
        return any(level.is_block for level in self.levels)

    def collect_callbacks(self) -> None:
        """Subscribe the callbacks of each lock object that has a level, once per object."""
        lists = {id(level.callbacks): level.callbacks for level in self.levels}
        self.lock._callbacks = [callback for callbacks in lists.values() for callback in callbacks]


@dataclass(eq=False)
class Level:
    """One acquire or block. It does not refer to its grant, so that a dropped lock is noticed at once."""

    callbacks: list[LostCallback]
    is_block: bool = False
    generator: int = 0
    """The id of the frame of the generator that has entered the block. Another task or thread may resume it."""
    statement: Block | None = None


_grants: Final[weakref.WeakValueDictionary[Hashable, Grant]] = weakref.WeakValueDictionary()
"""The grants by client, name and hash of the owner. A reference to a task could keep a dropped lock alive."""


class Nesting(BaseLock[Any]):
    """A lock object that its owner may acquire again. It holds nothing itself, and describes the caller's grant."""

    _callbacks: list[LostCallback]

    @classmethod
    def wrap(cls, template: BaseLock[Any], client: object) -> Self:
        """Create a reentrant lock of ``client``. Each outermost acquire takes a copy of the lock ``template``."""
        hold = template._hold
        lock = cls(template._transport, hold.name, hold.ttl_ms, template._wait_ms, hold.options, None, hold.renews)
        lock._set_up(template, client)
        return lock

    def _set_up(self, template: Any, client: object) -> None:
        self._template: Any = template
        self._latest: Any = template
        """The ordinary lock that the properties describe while this object has no grant."""
        self._scope = client
        self._levels: dict[Level, Grant] = {}
        self._callbacks = []

    def _current_owner(self) -> Hashable:
        """Return the identity of the calling task, thread or job of a pool thread."""
        raise NotImplementedError

    def _inherits(self, grant: Grant) -> bool:
        """Return whether the caller may be a helper of the grant's owner."""
        return False

    def _for_caller(self) -> Any:
        levels = self._own_levels() or list(self._levels.copy().items())
        return levels[-1][1].lock if levels else self._latest._for_caller()

    def _own_levels(self) -> list[tuple[Level, Grant]]:
        return self._filter_own_levels(list(self._levels.copy().items()))

    def _filter_own_levels(self, levels: list[tuple[Level, Grant]]) -> list[tuple[Level, Grant]]:
        owner = self._current_owner()
        own = [entry for entry in levels if entry[1].owner == owner]
        return own or [entry for entry in levels if self._inherits(entry[1])]

    def _add_callback(self, callback: LostCallback) -> None:
        self._callbacks.append(callback)
        for grant in self._levels.copy().values():
            grant.collect_callbacks()

    def __repr__(self) -> str:
        return repr(self._for_caller())

    # Adding levels.

    def _grant_of(self, owner: Hashable) -> Grant | None:
        return _grants.get((self._scope, self.name, hash(owner)))

    def _register(self, grant: Grant, owner: Hashable) -> None:
        _grants[self._scope, self.name, hash(owner)] = grant

    def _nest(self, level: Level, owner: Hashable) -> Grant | None:
        """Add the level to the owner's grant and return that. Return None if the owner must acquire the lock."""
        grant = self._grant_of(owner)
        if grant is None or grant.owner != owner:
            return None
        if not grant.lock._remaining() and not grant.lock._is_valid:
            # The test kit may have restarted the client since an acquire that was never released.
            if not grant.levels or (grant.lock._hold.core.closed and not grant.has_block):
                return None
            raise grant.lock._not_held_error()
        with grant.mutex:
            if not grant.levels:
                return None
            if _is_shared(grant.lock) and not _is_shared(self):
                raise AlreadyHeld(f"the caller holds {self.name!r} as a shared lock: acquire it exclusively first")
            self._add_level(level, grant)
        return grant

    def _new_lock(self) -> Any:
        """Return an ordinary lock for an outermost acquire."""
        latest, lock = self._latest, self._template._for_caller()._clone()
        lock._callbacks = list(self._callbacks)
        if latest.idle and latest._lost is not None:  # The program has obtained ``lost`` before this acquire.
            lock._lost, latest._lost, lock._is_new, self._latest = latest._lost, None, False, lock
        return lock

    def _record_grant(self, level: Level, lock: BaseLock[Any], owner: Hashable) -> Grant:
        """Record the grant of an outermost acquire."""
        grant = Grant(lock, owner)
        self._add_level(level, grant)
        self._register(grant, owner)
        return grant

    def _add_level(self, level: Level, grant: Grant) -> None:
        self._levels[level] = grant
        grant.levels.append(level)
        grant.collect_callbacks()

    def _adopt(self, level: Level, owner: Hashable) -> Grant | None:
        """Let the first block on the result of ``try_lock`` or ``hand_over`` replace the level of that call."""
        for first, grant in self._levels.copy().items() if self.handed_out else ():
            with grant.mutex:
                is_free = grant.owner == owner or grant.levels == [first]
                if self.handed_out and is_free and grant.lock._is_valid:
                    self.handed_out, grant.owner = False, owner
                    self._register(grant, owner)
                    self._add_level(level, grant)
                    self._remove_level(first)
                    return grant
        return None

    def _hand_over(self, handle: Self) -> Self:
        level, grant = self._level_to_release()
        if len(grant.levels) > 1:
            raise InvalidArgument(f"lock {self.name!r} is nested: release the inner levels before handing it over")
        lock = grant.lock._hand_over(grant.lock)
        self._remove_level(level)
        self._latest = self._template
        other = self.wrap(self._template._clone(), self._scope)
        other._callbacks, other.handed_out = self._callbacks, True
        other._add_level(level, Grant(lock, None))
        return other

    # Removing levels.

    def _choose_level(self, levels: list[tuple[Level, Grant]]) -> tuple[Level, Grant]:
        """Return the caller's latest level, or else the latest one of the oldest grant."""
        if not levels:
            raise NotHeld(f"lock {self.name!r} is not held")
        if own := self._filter_own_levels(levels):
            return own[-1]
        if len({grant for _, grant in levels if grant.lock._is_valid}) > 1:
            raise NotHeld(f"the lock object for {self.name!r} has several grants: release the result of hand_over()")
        return [entry for entry in levels if entry[1] is levels[0][1]][-1]

    def _level_to_release(self) -> tuple[Level, Grant]:
        levels = self._own_levels() or list(self._levels.copy().items())
        levels = [(level, grant) for level, grant in levels if level in grant.levels]
        return self._choose_level([entry for entry in levels if not entry[0].is_block] or levels)

    def _level_to_exit(self, generator: int) -> tuple[Level, Grant]:
        blocks = [entry for entry in self._levels.copy().items() if entry[0].is_block]
        return self._choose_level([entry for entry in blocks if entry[0].generator == generator] or blocks)

    def _remove_level(self, level: Level, *, is_release: bool = False) -> bool:
        """End a level, and return whether it was the last one. A block that is released early stays until its exit."""
        grant = self._levels.get(level) if is_release and level.is_block else self._levels.pop(level, None)
        if grant is None:
            return False
        with grant.mutex:
            if not self._levels:
                self.handed_out = False
            if level not in grant.levels:
                return False
            grant.levels.remove(level)
            if grant.levels:
                grant.collect_callbacks()
            else:
                self._latest = grant.lock
            return not grant.levels


def _is_shared(lock: BaseLock[Any]) -> bool:
    return lock._hold.options is not None and lock._hold.options.mode == Mode.SHARED
