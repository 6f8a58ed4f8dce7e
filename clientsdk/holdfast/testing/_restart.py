"""Disconnects a client and restarts it with new transports, as happens after a fork."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import weakref
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final, TypeVar

from holdfast._client.client import Client
from holdfast._client.deadlocks import watch_deadlocks
from holdfast._steps.claims import History
from holdfast._sync.process import ProcessClient, ThreadLink
from holdfast._transport import confinement
from holdfast._transport.aio import Link
from holdfast._transport.confinement import NO_KEY, NOWHERE
from holdfast._transport.origins import Origin, Way
from holdfast._transport.reporting import add_reporter
from holdfast._transport.threaded.transport import BlockingLink
from holdfast.errors import HoldfastError

from ._parking import ParkedTaskClient, ParkedThreadClient, renews_locks
from .links import running_loop
from .world import SimulatedLink

LOOP_WAIT_S: Final = 5.0
"""The time that a restart waits for the event loop of another thread."""

T = TypeVar("T")

LinkMaker = Callable[[type[Link | BlockingLink], Origin], Any]
"""A factory that returns a link of the given class for a client."""


def real_links(way: Way) -> LinkMaker:
    """Return a factory for transports that connect with the settings in ``way``."""
    return lambda kind, _: kind(*way)


class Restarter:
    """Restarts one client so that it uses another cluster. This object does not keep the client alive."""

    def __init__(self, origin: Origin) -> None:
        self._origin = origin
        self._make: LinkMaker | None = None
        self._is_guarded = self._connects = self._is_sealed = False
        self._parked: ParkedTaskClient | ParkedThreadClient | None = None
        self._parked_links: list[Any] = []
        self._histories: weakref.WeakSet[History] = weakref.WeakSet()
        """The state that the client's claims have accumulated. A claim created at import time keeps its first
        history."""
        self._listeners: list[Callable[[bool], object]] = []
        """The ``on_connection`` callbacks of a client for threads."""
        self._link = next(iter(self._parts(Link)), None)
        """The current link of an asyncio client."""
        self._link_class = Link if self._link is None else type(self._link)
        """The class that ``connect`` chose for the client's own address. It depends on ``held_by``."""

    def _parts(self, kind: type[T]) -> list[T]:
        return list(dict.fromkeys(part for known in self._origin.parts if isinstance(part := known(), kind)))

    def _links(self) -> list[Any]:
        processes = self._parts(ProcessClient)
        found = [self._link, *(process._link for process in processes)]
        found += [getattr(process, "_agent", None) for process in processes]
        return [link for link in dict.fromkeys(found) if link is not None and link not in self._parked_links]

    @property
    def is_closed(self) -> bool:
        links = self._links()
        return bool(links) and all(link.core.closed for link in links)

    def close(self) -> None:
        """Leave the client closed until the next restart."""
        self._make = partial(_closed_link, (NOWHERE, NO_KEY, self._origin.way[2], None))
        for link in self._links():
            _end(link)

    def park(self) -> None:
        """Keep the present links open if they renew locks. They return when the client restarts at its own address."""
        links, processes = self._links(), self._parts(ProcessClient)
        if not any(map(renews_locks, links)):
            return
        if processes:
            self._keep_listeners(processes)
            self._parked = ParkedThreadClient(processes, links)
        elif clients := self._parts(Client):
            self._parked = ParkedTaskClient(clients[0], self._current_link())
        self._parked_links = links

    def restart(
        self, make: LinkMaker | None, *, is_guarded: bool = False, connects: bool = False, is_sealed: bool = False
    ) -> None:
        """Restart the client on links from ``make``, or at its own address if that is None.

        ``is_guarded`` means that threads of an earlier test are still running, so each call checks its thread. With
        ``connects``, a synchronous client waits for its connection on first use, so that ``connected`` is true.
        ``is_sealed`` means that no test's service is active, so that only a fixture's teardown can close the client.
        """
        self._is_sealed = is_sealed
        links, self._make, self._is_guarded, self._connects = self._links(), make, is_guarded, connects
        processes = self._parts(ProcessClient)
        self._keep_listeners(processes)
        clients = self._parts(Client) + [process._client for process in processes if process._client is not None]
        self._histories.update(client._claimed for client in clients)
        links += [process.restart(self._new_thread_link) for process in processes]
        for link in dict.fromkeys(links):
            if link is not None:
                _end(link)
        for history in self._histories:
            History.__init__(history)
        for client in self._parts(Client):
            self._replace_task_link(client)
        if make is None:
            self._unpark()

    def _unpark(self) -> None:
        parked, links = self._parked, self._parked_links
        if parked is None:
            return
        self._parked, self._parked_links = None, []
        if not parked.restore():
            for link in links:
                _end(link)
        elif isinstance(parked, ParkedTaskClient):
            (self._link,) = links
        else:
            self._listeners = []  # The restored links still have them.
            for link in links if self._is_guarded else ():
                _guarded(link, self._origin.way)

    def _close_parked_with(self, link: Any) -> None:
        """Let a fixture's teardown release the parked locks. A test that closes the client must leave them held."""
        if self._is_sealed and (parked := self._parked) is not None:

            async def close() -> None:
                await parked.close()
                await type(link).close(link)

            link.close = close

    # Threads.

    def _keep_listeners(self, processes: list[ProcessClient]) -> None:
        if processes and (holder := processes[-1]._link) is not None:
            self._listeners = _callbacks_of(holder)

    def connect_to_simulation(self) -> None:
        """Connect now, so that faults affect the client even before its first call."""
        for process in self._parts(ProcessClient):
            if isinstance(link := process.link, SimulatedLink):
                link.start()

    def _new_thread_link(self, process: ProcessClient) -> ThreadLink:
        origin, make = self._origin, self._make
        service, holder = (part() for part in origin.parts)
        link: ThreadLink
        if make is None:
            link = _guarded(process._make(), origin.way) if self._is_guarded else process._make()
        elif process is holder and service is not None and service is not holder:
            link = service.link  # instead of the agent
        else:
            link = router = make(BlockingLink, origin)
            self._close_parked_with(router)
            router.describe(origin.process())
            add_reporter(router, origin.telemetry, defers=True)
            watch_deadlocks(router, origin.on_deadlock)
        while process is holder and self._listeners:
            link.listen(self._listeners.pop(0))
        if self._connects:
            with contextlib.suppress(HoldfastError):  # the program's own call reports it
                link.run(link.open(lazy=False))
        return link

    # asyncio.

    def _replace_task_link(self, client: Client) -> None:
        origin, old = self._origin, self._current_link()
        link: Link = self._link_class(*origin.way) if self._make is None else self._make(Link, origin)
        self._close_parked_with(link)
        link.describe(origin.process())
        add_reporter(link, origin.telemetry)
        watch_deadlocks(link, origin.on_deadlock)
        link.origin, link._listeners = origin, old._listeners
        link.waiter = partial(_first_waiter, link)
        self._link = link
        old.successor = self._current_link
        old.core.ready = False  # which sends its locks to the slow path, where they look for a successor
        terms = client._terms  # its elections share them
        terms.clear()
        Client.__init__(client, link)
        client._terms = terms
        link.end_with(client)

    def _current_link(self) -> Link:
        assert self._link is not None
        return self._link


def _callbacks_of(link: Any) -> list[Callable[[bool], object]]:
    """Return the program's connection callbacks. A router transport stores them wrapped in its ``call_back``."""
    listeners: list[Any] = link._listeners
    return [each.args[0] for each in listeners] if isinstance(link, BlockingLink) else list(listeners)


def _first_waiter(link: Link) -> Any:
    """Start a restarted transport in the event loop that first calls it. Starting it replaces ``waiter``."""
    link.start()
    return link.waiter()


def _closed_link(way: Way, kind: type[Link | BlockingLink], _: Origin) -> Link | BlockingLink:
    link = kind(*way)
    _end(link)
    return link


def _guarded(link: ThreadLink, way: Way) -> ThreadLink:
    """Make the link refuse the calls of threads that an earlier test has left behind."""

    def run(work: Coroutine[Any, Any, T]) -> T:
        try:
            confinement.check(*way[:2])
        except HoldfastError:
            work.close()
            raise
        return type(link).run(link, work)

    link.run = run  # type: ignore[method-assign]
    return link


def _end(link: Any) -> None:
    """Disconnect. Lock holders are told that their locks are lost, and the service lets the leases expire."""

    async def end() -> None:
        if isinstance(link, BlockingLink):
            link.core.close()  # first, so that nothing is sent
        link.end()

    if link.core.closed:
        return
    if isinstance(link, SimulatedLink):
        with link.world:
            link.shut_down()
    elif isinstance(link, Link):
        _end_task_link(link)
    else:
        with contextlib.suppress(HoldfastError):  # another thread has closed it meanwhile
            type(link).run(link, end())


def _end_task_link(link: Link) -> None:
    def end() -> None:
        link._end()
        ended.set()

    ended = threading.Event()
    loop: asyncio.AbstractEventLoop | None = getattr(link, "loop", None)
    if loop is None or loop is running_loop():
        link._end()
    elif loop.is_running():
        loop.call_soon_threadsafe(end)
        ended.wait(LOOP_WAIT_S)
    else:
        transport = link._connection.transport if link._connection is not None else None
        link._hang_up()  # the loop may never run again
        if loop.is_closed():
            link.forked()  # No waiters are left to notify.
        else:
            link._end()
        _close_without_loop(transport)


def _close_without_loop(transport: Any) -> None:
    """Close the descriptor. asyncio has no public way to do that without the loop, and warns if it stays open."""
    transport = getattr(getattr(transport, "_ssl_protocol", None), "_transport", transport)
    with contextlib.suppress(RuntimeError, AttributeError):
        transport.abort()
    with contextlib.suppress(RuntimeError, AttributeError):
        if transport._loop.is_closed():
            transport._call_connection_lost(None)
