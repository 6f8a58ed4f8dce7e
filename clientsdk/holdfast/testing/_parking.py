"""Keeps a client's locks in its own cluster renewed while the kit redirects its new calls."""

from __future__ import annotations

import weakref
from math import inf
from typing import Any, Final

from holdfast._client.client import Client
from holdfast._sync.process import ProcessClient
from holdfast._transport.agent.aio import TransportWithAgent
from holdfast._transport.aio import AsyncTransport
from holdfast._transport.base import Transport
from holdfast._transport.confinement import held_elsewhere_error
from holdfast._util.fork import after_fork_in_child

_thread_transports: Final[weakref.WeakSet[Any]] = weakref.WeakSet()
"""The parked transports of clients for threads. Their clients cannot disable them in a forked child."""


def renews_locks(transport: Any) -> bool:
    """Return whether the transport has a lease, and is still able to renew it."""
    has_lease = any(core.holds_locks and not core.closing for core in _cores(transport))
    return has_lease and not (isinstance(transport, AsyncTransport) and transport.loop.is_closed())


class ParkedThreadClient:
    """The transports that were taken from a client for threads. Only the objects that hold locks keep using them."""

    def __init__(self, processes: list[ProcessClient], transports: list[Any]) -> None:
        self._transports = transports
        self._states: weakref.WeakKeyDictionary[ProcessClient, dict[str, Any]] = weakref.WeakKeyDictionary()
        for process in processes:
            fields = vars(process)
            self._states[process] = {
                name: fields[name] for name in ("_transport", "_client", "_agent") if name in fields
            }
            fields.update({name: None for name in self._states[process] if name != "_client"})
        for transport in transports:
            vars(transport).pop("run", None)  # The guard against the threads of earlier tests would refuse a release.
            _allow_reconnecting(transport)
        _thread_transports.update(transports)

    def restore(self) -> bool:
        """Give the transports back to the client, and return True, unless they have been closed."""
        if all(transport.core.closed for transport in self._transports):
            return False
        _thread_transports.difference_update(self._transports)
        for process, state in self._states.items():
            vars(process).update(state)
        return True

    async def close(self) -> None:
        for transport in reversed(self._transports):
            if not transport.core.closed:
                transport.run(transport.close())


class ParkedTaskClient:
    """The transport that was taken from an asyncio client. It renews and releases, but refuses new requests."""

    def __init__(self, client: Client, transport: AsyncTransport) -> None:
        self._client = weakref.ref(client)
        self._transport = transport
        self._state, self._terms = dict(vars(client)), dict(client._terms)
        _allow_reconnecting(transport)
        vars(transport)["ready"] = _raise_held_elsewhere
        transport.core.table_callbacks[self._force_slow_path] = None  # Each slot table makes the core ready again.
        self._force_slow_path()

    def _force_slow_path(self) -> None:
        """Send the lock objects to their slow path, where those that hold nothing look for a successor."""
        for core in _cores(self._transport):
            core.ready = False

    def restore(self) -> bool:
        """Give the transport back to the client, and return True, unless it or its event loop has been closed."""
        transport, client = self._transport, self._client()
        if client is None or transport.core.closed or transport.loop.is_closed():
            return False
        del vars(transport)["ready"], transport.core.table_callbacks[self._force_slow_path]
        transport.successor = None
        for core in _cores(transport):
            core.ready = True
        vars(client).update(self._state)
        client._terms.update(self._terms)
        return True

    async def close(self) -> None:
        await self._transport.close()


def _cores(transport: Any) -> list[Any]:
    """Return the transport's protocol state machines: one for the router, and one for the agent if it has one."""
    return [transport.core, transport.agent.core] if isinstance(transport, TransportWithAgent) else [transport.core]


def _allow_reconnecting(transport: Any) -> None:
    """Exempt a transport from the test kit's ban on connections to real clusters."""
    if isinstance(transport, Transport):
        vars(transport)["_check_confinement"] = lambda *_: None


async def _raise_held_elsewhere(limit_s: float = inf) -> None:
    """Replace ``ready`` on a transport that only keeps its locks in the original cluster, so that new calls fail."""
    raise held_elsewhere_error()


def _after_fork() -> None:
    for transport in list(_thread_transports):
        if not transport.core.closed or not isinstance(
            transport, Transport
        ):  # An agent's core counts as closed in any child.
            transport.forked()


after_fork_in_child(_after_fork)
