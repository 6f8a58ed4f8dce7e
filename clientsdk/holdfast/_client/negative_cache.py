"""The negative cache, which remembers locks that are not held (``docs/internals/locks.md``).

Each cache entry is a short shared hold, so the service notifies this client before it grants the lock to another
client.
"""

from __future__ import annotations

from typing import Final

from holdfast._client.info import LockInfo
from holdfast.core.base_hold import HELD
from holdfast.core.client import ClientCore
from holdfast.core.lock import Hold
from holdfast.core.runtime import Waiter, complete, fail
from holdfast.errors import HoldfastError, LockLost, LockTimeout
from holdfast_common.protocol.frames import Mode, Options, Reason
from holdfast_common.protocol.limits import CACHE_TTL_MS_MAX

CACHED_MAX: Final = 10_000
"""The maximum number of cached names. Each has its own lease in the service."""


class NegativeCache:
    """The locks that this client knows to be free. The cache never shows a lock as free once an acquire has
    completed."""

    def __init__(self, core: ClientCore) -> None:
        self._core = core
        self._entries: dict[str, _Entry] = {}
        """The entries by name, including those that the service has not granted yet."""

    def find(self, name: str) -> LockInfo | None:
        """Return the state of a lock that is cached as free, or None. Any thread may call this without a mutex.

        An entry's hold ends before its release is sent, and in a child process once the fork has been noticed.
        """
        entry = self._entries.get(name) if isinstance(name, str) else None
        if entry is None or entry.hold.in_doubt or entry.hold.until_ms <= self._core.clock():
            return None
        return entry.info

    def is_cached_free(self, name: str) -> bool:
        return self.find(name) is not None

    def request_entry(self, name: str, waiter: Waiter) -> None:
        """Request a cache entry for ``name``. Concurrent callers share one request.

        When the waiter completes, :meth:`is_cached_free` returns whether the entry was granted. It is not granted if
        the name is held or awaited, or if the cache is full.
        """
        self._core.check_open()
        self.release(name)
        if name in self._entries:
            self._entries[name].waiters.append(waiter)
        elif len(self._entries) >= CACHED_MAX:
            complete(waiter)
        else:
            entry = _Entry(self, self._core, name, waiter)
            entry.hold.acquire(entry, entry)
            # Add the entry last, so that no caller waits for a request that an interruption kept from being sent.
            self._entries[name] = entry

    def release(self, name: str) -> None:
        """Release the entry for ``name``, if one was granted."""
        entry = self._entries.get(name)
        if entry is not None and not entry.waiters:
            del self._entries[name]
            if entry.hold.state is HELD:
                # Unlike an ordinary release, this one lets a restored copy of the process take a new client number.
                entry.hold.disown()
                entry.hold.release_grant()

    def forget(self, entry: _Entry) -> None:
        if self._entries.get(entry.hold.name) is entry:
            del self._entries[entry.hold.name]


class _Entry:
    """The cache entry for one lock. It receives the result of its hold's acquire, and then the hold's notifications."""

    def __init__(self, cache: NegativeCache, core: ClientCore, name: str, waiter: Waiter) -> None:
        self._cache = cache
        self.hold = Hold(core, name, CACHE_TTL_MS_MAX, 0, Options(mode=int(Mode.CACHE)), None, False)
        self.info = LockInfo(name, 0, 0, (), 0.0, 0)
        self.waiters = [waiter]
        """The callers that wait for the entry. The list is empty once the service has responded."""

    def done(self) -> bool:
        return False

    def set_result(self, result: object, /) -> None:
        waiters, self.waiters = self.waiters, []
        for waiter in waiters:
            complete(waiter)

    def set_exception(self, exception: BaseException, /) -> None:
        assert isinstance(exception, HoldfastError)
        self._cache.forget(self)
        if isinstance(exception, LockTimeout | LockLost):
            self.set_result(None)
        else:
            for waiter in self.waiters:
                fail(waiter, exception)

    def hold_lost(self, reason: Reason, text: str) -> None:
        """Drop the cache entry. Unless it has expired, release its hold at once, because another client wants the
        lock."""
        self._cache.forget(self)
        if reason != Reason.EXPIRED:
            self.hold.release(None)
