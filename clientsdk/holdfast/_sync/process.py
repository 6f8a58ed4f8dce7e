"""A client for threads in the life of a program: its processes fork, and end without closing anything."""

from __future__ import annotations

import sys
import threading
import time
import warnings
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol, TypeVar, cast

from holdfast._client.base_lock import BaseLock, LockLink
from holdfast._client.client import Client
from holdfast._client.info import LockInfo
from holdfast._transport import threads
from holdfast._transport.base import Connector
from holdfast._transport.blocking import BlockingCall
from holdfast._transport.exit_handlers import at_end
from holdfast._transport.forgotten import RECHECK_S, warn_of_forgotten_client
from holdfast._util.clock import boottime_ms
from holdfast._util.fork import after_fork_in_child
from holdfast.core.backend import Backend, BackendHold
from holdfast.errors import HoldfastError

LOOK_MS: Final = 1000.0
"""How often it is looked whether the thread has ended that holds a lock whose object is gone."""
EXIT_MS: Final = 2000.0
"""Longest that the end of a program waits for its clients."""

T = TypeVar("T")

_all: weakref.WeakSet[ProcessClient] = weakref.WeakSet()
_beginning = threading.RLock()
"""While a link is made: two threads of a child may make their first calls together."""


class ThreadCore(Backend, Protocol):
    """What threads ask of what is behind their link."""

    @property
    def keeps_alive(self) -> bool: ...
    @property
    def holds_locks(self) -> bool: ...
    def after(self, delay_ms: float, callback: Callable[[], None], /) -> None: ...


class ThreadLink(LockLink, Protocol):
    """The way of threads to their locks: a router's (:class:`holdfast._transport.blocking.BlockingLink`), or an
    agent's."""

    @property
    def core(self) -> ThreadCore: ...
    @property
    def is_broken(self) -> bool: ...
    @property
    def says_farewell(self) -> bool: ...
    def run(self, work: Coroutine[Any, Any, T], /) -> T: ...
    def surely(self, callback: Callable[[], object], /) -> None: ...
    def call_back(self, callback: Callable[[T], object], what: T, /) -> None: ...
    def watch(self) -> None: ...
    def listen(self, callback: Callable[[bool], object], /) -> None: ...
    def is_connected(self) -> bool: ...
    async def open(self, *, lazy: bool) -> None: ...
    async def farewell(self) -> None: ...
    async def close(self) -> None: ...
    def end(self) -> None: ...
    def forked(self) -> None: ...


def client_of(link: ThreadLink) -> Client:
    """Its calls run through ``link``. Of an agent's it uses no more than there is."""
    return Client(cast(Connector, link))


class ProcessClient:
    """In each process a client with a connection of its own, made when it is first used there."""

    def __init__(self, make: Callable[[], ThreadLink]) -> None:
        self._make = make
        self._substitute: Callable[[ProcessClient], ThreadLink] | None = None
        self.restarts = 0
        self._link: ThreadLink | None = None
        self._client: Client | None = None
        _all.add(self)

    @property
    def link(self) -> ThreadLink:
        """Locks and sessions of another are over: they are a parent's, or were lost with it."""
        found = self._link
        if found is None or found.is_broken:
            with _beginning:
                link = self._new_link() if self._link is found else None
                if link is not None and self._link is found:  # a signal handler may have made another meanwhile
                    self._client = client_of(link)
                    self._link = link  # last: other threads look at it first
                found = self._link
                assert found is not None
        return found

    def _new_link(self) -> ThreadLink:
        return self._make() if self._substitute is None else self._substitute(self)

    def restart(self, substitute: Callable[[ProcessClient], ThreadLink]) -> ThreadLink | None:
        """Begin anew on the test kit's links, as after a fork. Return the previous link, which the caller ends."""
        with _beginning:
            link, self._link, self._substitute = self._link, None, substitute
            self.restarts += 1
        return link

    @property
    def client(self) -> Client:
        _ = self.link
        assert self._client is not None
        return self._client

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """As :meth:`BlockingLink.run`."""
        return self.link.run(work)

    def iterate(self, items: AsyncIterator[T]) -> Iterator[T]:
        """Yield the items, blocking for each one."""
        link = self.link

        async def following() -> T:
            if link is not self.link:
                link.core.check_open()  # the iterator belongs to the parent of this forked child
            return await anext(items)

        while True:
            try:
                yield self.run(following())
            except StopAsyncIteration:
                return

    def close(self) -> None:
        """Give back what is held and disconnect."""
        self.run(self.client.close())

    def close_in_background(self) -> None:
        """Close without waiting. The closing begins before any later call."""
        link, client = self.link, self.client
        if not link.core.closed:
            link.surely(lambda: BlockingCall(client.close()).go_on())

    def _own_link(self) -> ThreadLink | None:
        """Return the link that this object has made in this process, and has to close."""
        return self._link

    def get_cached(self, name: str) -> LockInfo:
        """Who holds the name; "not held" may come from a cache."""
        return self.run(self.client.get(name, cache=True))

    def release(self, lock_id: str) -> bool:
        """Whether the lock of that id was held here, and its release was no matter for the service."""
        return False

    def forked(self) -> None:
        link = self._link
        if link is not None and not link.core.closed:
            link.forked()
            self._link = self._client = None

    # What nobody can release any more.

    def __del__(self) -> None:
        """Disconnect. Locks, sessions and iterators refer to this object, so the program has none of them left."""
        link = self._own_link()
        if link is None or link.core.closing or link.core.closed or not link.says_farewell or sys.is_finalizing():
            return
        _all.add(self)  # again, for forks and the end of the program: the garbage collector has removed it
        threads.start_thread_from_finalizer("holdfast closing", partial(self._close_when_idle, link))
        warn_of_forgotten_client()

    def _close_when_idle(self, link: ThreadLink) -> None:
        """Wait while a lock is held: its object may have been collected with this one, and its thread rely on it."""
        while link.core.holds_locks and not link.core.closed:
            time.sleep(RECHECK_S)
        with suppress(HoldfastError):
            link.run(link.close())

    def look_after(self, link: ThreadLink, lock: BaseLock[Any], taker: threading.Thread | None) -> None:
        """The object by which threads use ``lock`` is gone. Whoever acquired it may still count on it."""
        if link is self._link:
            link.soon(partial(self._look_after, link, lock, taker))

    def _look_after(self, link: ThreadLink, lock: BaseLock[Any], taker: threading.Thread | None) -> None:
        if not lock._remaining():
            lock.abandon()
        elif taker is not None and taker.is_alive():
            link.core.after(LOOK_MS, partial(self._look_after, link, lock, taker))
        else:
            lock.abandon()
            link.call_back(_warn_of_lost_object, lock._hold.name)

    def notice_expiry(self, link: ThreadLink, hold: BackendHold) -> None:
        """End ``hold`` at its deadline, so that it does not keep a forgotten client. A router's client does anyway."""

    def farewell(self) -> None:
        """The program ends without closing its client."""
        link = self._link
        if link is not None and not link.core.closed and link.core.keeps_alive:
            link.run(link.farewell())


def _warn_of_lost_object(name: str) -> None:
    text = f"lock {name!r} was not released by the thread that acquired it, which has ended"
    warnings.warn(text, ResourceWarning, stacklevel=2)


def _after_fork() -> None:
    global _beginning  # noqa: PLW0603 - a thread that is gone may hold the old one
    _beginning = threading.RLock()
    threads.after_fork()
    for client in list(_all):
        client.forked()


@at_end
def _farewell() -> None:
    until_ms = boottime_ms() + EXIT_MS
    for client in list(_all):
        if boottime_ms() < until_ms:
            try:
                client.farewell()
            except HoldfastError:
                pass  # it runs out


after_fork_in_child(_after_fork)
