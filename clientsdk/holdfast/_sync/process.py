"""Ties the client for threads to the life of a process, which may fork, or exit without closing its clients."""

from __future__ import annotations

import sys
import threading
import time
import warnings
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Generator
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol, TypeVar, cast

from holdfast._client.base_lock import BaseLock, LockLink
from holdfast._client.client import Client
from holdfast._client.info import LockInfo
from holdfast._transport import threads
from holdfast._transport.base import Connector
from holdfast._transport.exit_handlers import at_end
from holdfast._transport.forgotten import RECHECK_S, warn_of_forgotten_client
from holdfast._transport.origins import Origin
from holdfast._transport.threaded.call import BlockingCall
from holdfast._util.clock import boottime_ms
from holdfast._util.fork import after_fork_in_child
from holdfast.core.agent import AgentCore
from holdfast.core.backend import Backend, BackendHold
from holdfast.errors import HoldfastError

LOOK_MS: Final = 1000.0
"""The interval at which the client checks whether the thread that holds a dropped lock object has ended."""
EXIT_MS: Final = 2000.0
"""The longest time for which an exiting program waits for its clients to release their locks."""

T = TypeVar("T")

_all: weakref.WeakSet[ProcessClient] = weakref.WeakSet()
_beginning = threading.RLock()
"""The mutex for creating the transport. Two threads of a forked child may make their first calls at the same time."""


class ThreadCore(Backend, Protocol):
    """The part of a link's core that the client for threads uses."""

    @property
    def keeps_alive(self) -> bool: ...
    @property
    def holds_locks(self) -> bool: ...
    def after(self, delay_ms: float, callback: Callable[[], None], /) -> None: ...


class ThreadLink(LockLink, Protocol):
    """The transport through which threads hold locks, either to a router (``BlockingLink``) or to an agent."""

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
    """Return an asyncio client whose calls run through ``link``. An agent's link supports only some of these calls."""
    return Client(cast(Connector, link))


class ProcessClient:
    """Provides each process with its own client and connection, which are created on first use in that process."""

    origin: Origin | None = None
    """The ``connect`` call that created this object."""

    def __init__(self, make: Callable[[], ThreadLink]) -> None:
        self._make = make
        self._substitute: Callable[[ProcessClient], ThreadLink] | None = None
        self.restarts = 0
        self._link: ThreadLink | None = None
        self._client: Client | None = None
        _all.add(self)

    @property
    def link(self) -> ThreadLink:
        """The transport of this process. Locks and sessions of earlier transports belong to the parent process or were
        lost."""
        found = self._link
        if found is None or found.is_broken:
            with _beginning:
                link = self._new_link() if self._link is found else None
                if link is not None and self._link is found:  # a signal handler may have created one meanwhile
                    self._client = client_of(link)
                    self._link = link  # set last, because other threads read it without the mutex
                found = self._link
                assert found is not None
        return found

    @property
    def is_closed(self) -> bool:
        """Whether the client of this process has been closed. Unlike ``link``, this never creates a link."""
        return self._link is not None and self._link.core.closing

    def _new_link(self) -> ThreadLink:
        return self._make() if self._substitute is None else self._substitute(self)

    def restart(self, substitute: Callable[[ProcessClient], ThreadLink]) -> ThreadLink | None:
        """Switch to the test kit's links, as after a fork. Return the previous link, which the caller must close."""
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
        """Run a coroutine on this process's link, and block until it returns."""
        return self.link.run(work)

    def iterate(self, items: AsyncIterator[T]) -> Generator[T, None, None]:
        """Yield the items, blocking for each one."""
        link = self.link

        async def following() -> T:
            if link is not self.link:
                link.core.check_open()  # the iterator belongs to the parent of this forked child
            return await anext(items)

        while True:
            try:
                yield (self.link if link.core.closed else link).run(following())
            except StopAsyncIteration:
                return

    def close(self) -> None:
        """Release all locks and disconnect."""
        self.run(self.client.close())

    def close_in_background(self) -> None:
        """Close without waiting. The closing begins before any later call."""
        link, client = self.link, self.client
        if not link.core.closed:
            link.surely(lambda: BlockingCall(client.close()).go_on())

    def _own_link(self) -> ThreadLink | None:
        """Return the transport that this object created in this process and is responsible for closing."""
        return self._link

    @property
    def agent_core(self) -> AgentCore | None:
        """The back end of the locks that an agent holds for this process, if there is one."""
        return None

    def get_cached(self, name: str) -> LockInfo:
        """Return the state of a lock. The result "not held" may come from a cache."""
        return self.run(self.client.get(name, cache=True))

    def release(self, lock_id: str) -> bool:
        """Release a lock that this process holds through the agent. Return False if the caller must ask a router
        instead."""
        return False

    def forked(self) -> None:
        link = self._link
        if link is not None and not link.core.closed:
            link.forked()
            self._link = self._client = None

    # Clean-up of clients and locks that the program has dropped.

    def __del__(self) -> None:
        """Disconnect. Locks, sessions and iterators all refer to this object, so none of them can still exist."""
        link = self._own_link()
        if link is None or link.core.closing or link.core.closed or not link.says_farewell or sys.is_finalizing():
            return
        _all.add(self)  # again, for forks and the end of the program: the garbage collector has removed it
        threads.start_thread_from_finalizer("holdfast closing", partial(self._close_when_idle, link))
        warn_of_forgotten_client()

    def _close_when_idle(self, link: ThreadLink) -> None:
        """Close the link once it holds no locks. A thread may still rely on a lock whose object was garbage
        collected."""
        while link.core.holds_locks and not link.core.closed:
            time.sleep(RECHECK_S)
        with suppress(HoldfastError):
            link.run(link.close())

    def look_after(self, link: ThreadLink, lock: BaseLock[Any], owner: threading.Thread | None) -> None:
        """Release a lock whose object was dropped, once the thread ``owner`` has ended and can no longer rely on it."""
        if link is self._link:
            link.soon(partial(self._look_after, link, lock, owner))

    def _look_after(self, link: ThreadLink, lock: BaseLock[Any], owner: threading.Thread | None) -> None:
        if not lock._remaining():
            lock.abandon()
        elif owner is not None and owner.is_alive():
            link.core.after(LOOK_MS, partial(self._look_after, link, lock, owner))
        else:
            lock.abandon()
            link.call_back(_warn_of_lost_object, lock._hold.name)

    def notice_expiry(self, link: ThreadLink, hold: BackendHold) -> None:
        """End ``hold`` at its deadline, so that it cannot keep an unclosed client open. Only the agent transport needs
        this."""

    def farewell(self) -> None:
        """Release the locks of a client that is still open when the program exits."""
        link = self._link
        if link is not None and not link.core.closed and link.core.keeps_alive:
            link.run(link.farewell())


def _warn_of_lost_object(name: str) -> None:
    text = f"lock {name!r} was not released by the thread that acquired it, which has ended"
    warnings.warn(text, ResourceWarning, stacklevel=2)


def _after_fork() -> None:
    global _beginning  # noqa: PLW0603 - a thread of the parent may hold the old mutex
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
                pass  # the leases will expire


after_fork_in_child(_after_fork)
