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
from holdfast._client.connecting import set_up_transport
from holdfast._client.deadlocks import watch_deadlocks
from holdfast._steps.claims import History
from holdfast._sync.process import ProcessClient, ThreadTransport
from holdfast._transport import confinement
from holdfast._transport.aio import AsyncTransport
from holdfast._transport.confinement import NO_KEY, NOWHERE
from holdfast._transport.origins import ConnectionSettings, Origin
from holdfast._transport.reporting import add_reporter
from holdfast._transport.threaded.transport import BlockingTransport
from holdfast.errors import HoldfastError

from ._parking import ParkedTaskClient, ParkedThreadClient, renews_locks
from ._transports import running_loop
from .world import SimulatedTransport

LOOP_WAIT_S: Final = 5.0
"""The time that a restart waits for the event loop of another thread."""

T = TypeVar("T")

TransportFactory = Callable[[type[AsyncTransport | BlockingTransport], Origin], Any]
"""A factory that returns a transport of the given class for a client."""


def real_transport_factory(settings: ConnectionSettings) -> TransportFactory:
    """Return a factory for transports that connect with the settings in ``settings``."""
    return lambda kind, _: kind(*settings)


class Restarter:
    """Restarts one client so that it uses another cluster. This object does not keep the client alive."""

    def __init__(self, origin: Origin) -> None:
        self._origin = origin
        self._factory: TransportFactory | None = None
        self._rejects_leftover_threads = self._connects_eagerly = self._is_sealed = False
        self._parked_client: ParkedTaskClient | ParkedThreadClient | None = None
        self._parked_transports: list[Any] = []
        self._claim_histories: weakref.WeakSet[History] = weakref.WeakSet()
        """The state that the client's claims have accumulated. A claim created at import time keeps its first
        history."""
        self._listeners: list[Callable[[bool], object]] = []
        """The ``on_connection`` callbacks of a client for threads."""
        self._transport = next(iter(self._parts_of_type(AsyncTransport)), None)
        """The current transport of an asyncio client."""
        self._transport_class = AsyncTransport if self._transport is None else type(self._transport)
        """The class that ``connect`` chose for the client's own address. It depends on ``held_by``."""

    def _parts_of_type(self, kind: type[T]) -> list[T]:
        """Return the live objects of class ``kind`` among those that make up the client."""
        return list(dict.fromkeys(part for ref in self._origin.parts if isinstance(part := ref(), kind)))

    def _transports(self) -> list[Any]:
        """Return the client's transports, except those set aside to renew its locks in its original cluster."""
        processes = self._parts_of_type(ProcessClient)
        candidates = [self._transport, *(process._transport for process in processes)]
        candidates += [getattr(process, "_agent", None) for process in processes]
        return [
            transport
            for transport in dict.fromkeys(candidates)
            if transport is not None and transport not in self._parked_transports
        ]

    @property
    def is_closed(self) -> bool:
        transports = self._transports()
        return bool(transports) and all(transport.core.closed for transport in transports)

    def close(self) -> None:
        """Leave the client closed until the next restart."""
        self._factory = partial(_closed_transport, (NOWHERE, NO_KEY, self._origin.settings[2], None))
        for transport in self._transports():
            _disconnect(transport)

    def park(self) -> None:
        """Keep the transports open if they renew locks. They return when the client restarts at its own address."""
        transports, processes = self._transports(), self._parts_of_type(ProcessClient)
        if not any(map(renews_locks, transports)):
            return
        if processes:
            self._save_listeners(processes)
            self._parked_client = ParkedThreadClient(processes, transports)
        elif clients := self._parts_of_type(Client):
            self._parked_client = ParkedTaskClient(clients[0], self._current_transport())
        self._parked_transports = transports

    def restart(
        self,
        factory: TransportFactory | None,
        *,
        checks_threads: bool = False,
        connects: bool = False,
        is_sealed: bool = False,
    ) -> None:
        """Restart the client on transports from ``factory``, or at its own address if that is None.

        ``checks_threads`` means that threads of an earlier test are still running, so each call checks its thread. With
        ``connects``, a synchronous client waits for its connection on first use, so that ``connected`` is true.
        ``is_sealed`` means that no test's service is active, so that only a fixture's teardown can close the client.
        """
        self._is_sealed = is_sealed
        transports, self._factory, self._rejects_leftover_threads, self._connects_eagerly = (
            self._transports(),
            factory,
            checks_threads,
            connects,
        )
        processes = self._parts_of_type(ProcessClient)
        self._save_listeners(processes)
        clients = self._parts_of_type(Client) + [
            process._client for process in processes if process._client is not None
        ]
        self._claim_histories.update(client._claim_history for client in clients)
        transports += [process.restart(self._new_sync_transport) for process in processes]
        for transport in dict.fromkeys(transports):
            if transport is not None:
                _disconnect(transport)
        for history in self._claim_histories:
            History.__init__(history)
        for client in self._parts_of_type(Client):
            self._replace_async_transport(client)
        if factory is None:
            self._unpark()

    def _unpark(self) -> None:
        """Give the client back the transports that kept renewing its locks during a test, or close them if unusable."""
        parked, transports = self._parked_client, self._parked_transports
        if parked is None:
            return
        self._parked_client, self._parked_transports = None, []
        if not parked.restore():
            for transport in transports:
                _disconnect(transport)
        elif isinstance(parked, ParkedTaskClient):
            (self._transport,) = transports
        else:
            self._listeners = []  # The restored transports still have them.
            for transport in transports if self._rejects_leftover_threads else ():
                _reject_leftover_threads(transport, self._origin.settings)

    def _close_parked_with(self, transport: Any) -> None:
        """Let a fixture's teardown release the parked locks. A test that closes the client must leave them held."""
        if self._is_sealed and (parked := self._parked_client) is not None:

            async def close() -> None:
                await parked.close()
                await type(transport).close(transport)

            transport.close = close

    # Threads.

    def _save_listeners(self, processes: list[ProcessClient]) -> None:
        if processes and (lock_transport := processes[-1]._transport) is not None:
            self._listeners = _callbacks_of(lock_transport)

    def connect_to_simulation(self) -> None:
        """Connect now, so that faults affect the client even before its first call."""
        for process in self._parts_of_type(ProcessClient):
            if isinstance(transport := process.transport, SimulatedTransport):
                transport.start()

    def _new_sync_transport(self, process: ProcessClient) -> ThreadTransport:
        """Create a restarted synchronous client's transport, with its earlier telemetry settings and callbacks."""
        origin, factory = self._origin, self._factory
        router_client, lock_client = (part() for part in origin.parts)
        transport: ThreadTransport
        if factory is None:
            transport = (
                _reject_leftover_threads(process._create_transport(), origin.settings)
                if self._rejects_leftover_threads
                else process._create_transport()
            )
        elif process is lock_client and router_client is not None and router_client is not lock_client:
            transport = router_client.transport  # instead of the agent
        else:
            transport = router = factory(BlockingTransport, origin)
            self._close_parked_with(router)
            router.describe(origin.process())
            add_reporter(router, origin.telemetry, defers=True)
            watch_deadlocks(router, origin.on_deadlock)
        while process is lock_client and self._listeners:
            transport.listen(self._listeners.pop(0))
        if self._connects_eagerly:
            with contextlib.suppress(HoldfastError):  # the program's own call reports it
                transport.run(transport.open(lazy=False))
        return transport

    # asyncio.

    def _replace_async_transport(self, client: Client) -> None:
        """Reinitialize an asyncio client with a new transport, to which its lock objects switch on next use."""
        origin, old = self._origin, self._current_transport()
        transport: AsyncTransport = (
            self._transport_class(*origin.settings) if self._factory is None else self._factory(AsyncTransport, origin)
        )
        self._close_parked_with(transport)
        set_up_transport(origin, transport)
        transport.origin, transport._listeners, transport.is_lazy = origin, old._listeners, old.is_lazy
        self._transport = transport
        old.successor = self._current_transport
        old.core.ready = False  # which sends its locks to the slow path, where they look for a successor
        terms = client._terms  # its elections share them
        terms.clear()
        Client.__init__(client, transport)
        client._terms = terms
        transport.close_when_collected(client)

    def _current_transport(self) -> AsyncTransport:
        assert self._transport is not None
        return self._transport


def _callbacks_of(transport: Any) -> list[Callable[[bool], object]]:
    """Return the program's connection callbacks.

    A router transport stores them wrapped in its ``submit_user_callback``.
    """
    listeners: list[Any] = transport._listeners
    return [each.args[0] for each in listeners] if isinstance(transport, BlockingTransport) else list(listeners)


def _closed_transport(
    settings: ConnectionSettings, kind: type[AsyncTransport | BlockingTransport], _: Origin
) -> AsyncTransport | BlockingTransport:
    transport = kind(*settings)
    _disconnect(transport)
    return transport


def _reject_leftover_threads(transport: ThreadTransport, settings: ConnectionSettings) -> ThreadTransport:
    """Make the transport refuse the calls of threads that an earlier test has left behind."""

    def run(coroutine: Coroutine[Any, Any, T]) -> T:
        try:
            confinement.check(*settings[:2])
        except HoldfastError:
            coroutine.close()
            raise
        return type(transport).run(transport, coroutine)

    transport.run = run  # type: ignore[method-assign]
    return transport


def _disconnect(transport: Any) -> None:
    """Disconnect. Lock holders are told that their locks are lost, and the service lets the leases expire."""

    async def end() -> None:
        if isinstance(transport, BlockingTransport):
            transport.core.close()  # first, so that nothing is sent
        transport.end()

    if transport.core.closed:
        return
    if isinstance(transport, SimulatedTransport):
        with transport.world:
            transport.shut_down()
    elif isinstance(transport, AsyncTransport):
        _disconnect_async_transport(transport)
    else:
        with contextlib.suppress(HoldfastError):  # another thread has closed it meanwhile
            type(transport).run(transport, end())


def _disconnect_async_transport(transport: AsyncTransport) -> None:
    def end() -> None:
        transport._end()
        ended.set()

    ended = threading.Event()
    loop: asyncio.AbstractEventLoop | None = getattr(transport, "loop", None)
    if loop is None or loop is running_loop():
        transport._end()
    elif loop.is_running():
        loop.call_soon_threadsafe(end)
        ended.wait(LOOP_WAIT_S)
    else:
        socket_transport = transport._connection.transport if transport._connection is not None else None
        transport._hang_up()  # the loop may never run again
        if loop.is_closed():
            transport.forked()  # No waiters are left to notify.
        else:
            transport._end()
        _close_without_loop(socket_transport)


def _close_without_loop(transport: Any) -> None:
    """Close the descriptor. asyncio has no public way to do that without the loop, and warns if it stays open."""
    transport = getattr(getattr(transport, "_ssl_protocol", None), "_transport", transport)
    with contextlib.suppress(RuntimeError, AttributeError):
        transport.abort()
    with contextlib.suppress(RuntimeError, AttributeError):
        if transport._loop.is_closed():
            transport._call_connection_lost(None)
