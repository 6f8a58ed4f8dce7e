"""The negative cache: short shared holds, which tell us when anybody wants a name (``docs/internals/locks.md``)."""

from __future__ import annotations

from typing import Final

from holdfast.core.client import ClientCore
from holdfast.core.lock import Hold
from holdfast.core.runtime import Waiter, fail, settle
from holdfast.errors import HoldfastError, LockLost, LockTimeout
from holdfast.protocol.frames import Mode, Options, Reason
from holdfast.protocol.limits import CACHE_TTL_MS_MAX

CACHED_MAX: Final = 10_000
"""Names cached at once; each is a lease of its own until it runs out."""


class NegativeCache:
    """What this client knows to be held by nobody. An entry is never wrong about an acquire that has been answered."""

    def __init__(self, core: ClientCore) -> None:
        self._core = core
        self._entries: dict[str, _Entry] = {}
        """Also those that the service has not granted yet."""

    def knows(self, name: str) -> bool:
        entry = self._entries.get(name)
        return entry is not None and entry.hold.until_ms > self._core.clock() and not entry.hold.in_doubt

    def learn(self, name: str, waiter: Waiter) -> None:
        """Ask to cache that ``name`` is not held, once for all who want it meanwhile. When the waiter ends,
        :meth:`knows` says whether it was granted: not if the name is held or awaited, or the cache is full."""
        self._core.check_open()
        self.give_back(name)
        if name in self._entries:
            self._entries[name].waiters.append(waiter)
        elif len(self._entries) >= CACHED_MAX:
            settle(waiter)
        else:
            entry = _Entry(self, self._core, name, waiter)
            entry.hold.acquire(entry, entry)
            self._entries[name] = entry  # last: nobody may join what an interruption kept from being asked

    def give_back(self, name: str) -> None:
        """The entry of this name, if one was granted."""
        entry = self._entries.get(name)
        if entry is not None and not entry.waiters:
            del self._entries[name]
            entry.hold.give_up()

    def forget(self, entry: _Entry) -> None:
        if self._entries.get(entry.hold.name) is entry:
            del self._entries[entry.hold.name]


class _Entry:
    """The waiter of its hold, and then its listener."""

    def __init__(self, cache: NegativeCache, core: ClientCore, name: str, waiter: Waiter) -> None:
        self._cache = cache
        self.hold = Hold(core, name, CACHE_TTL_MS_MAX, 0, Options(mode=int(Mode.CACHE)), None, False)
        self.waiters = [waiter]
        """Empty once the service has answered."""

    def done(self) -> bool:
        return False

    def set_result(self, result: object, /) -> None:
        waiters, self.waiters = self.waiters, []
        for waiter in waiters:
            settle(waiter)

    def set_exception(self, exception: BaseException, /) -> None:
        assert isinstance(exception, HoldfastError)
        self._cache.forget(self)
        if isinstance(exception, LockTimeout | LockLost):
            self.set_result(None)
        else:
            for waiter in self.waiters:
                fail(waiter, exception)

    def hold_lost(self, reason: Reason, text: str) -> None:
        """It ran out, or somebody queues for the name: let go at once, for they wait for us."""
        self._cache.forget(self)
        if reason != Reason.EXPIRED:
            self.hold.release(None)
