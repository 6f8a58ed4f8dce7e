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

_thread_links: Final[weakref.WeakSet[Any]] = weakref.WeakSet()
"""The parked links of clients for threads. Their clients cannot disable them in a forked child."""


def renews_locks(link: Any) -> bool:
    """Return whether the link has a lease, and is still able to renew it."""
    has_lease = any(core.holds_locks and not core.closing for core in _cores(link))
    return has_lease and not (isinstance(link, AsyncTransport) and link.loop.is_closed())


class ParkedThreadClient:
    """The links that were taken from a client for threads. Only the objects that hold locks keep using them."""

    def __init__(self, processes: list[ProcessClient], links: list[Any]) -> None:
        self._links = links
        self._states: weakref.WeakKeyDictionary[ProcessClient, dict[str, Any]] = weakref.WeakKeyDictionary()
        for process in processes:
            fields = vars(process)
            self._states[process] = {
                name: fields[name] for name in ("_transport", "_client", "_agent") if name in fields
            }
            fields.update({name: None for name in self._states[process] if name != "_client"})
        for link in links:
            vars(link).pop("run", None)  # The guard against the threads of earlier tests would refuse a release.
            _allow_reconnecting(link)
        _thread_links.update(links)

    def restore(self) -> bool:
        """Give the links back to the client, and return True, unless they have been closed."""
        if all(link.core.closed for link in self._links):
            return False
        _thread_links.difference_update(self._links)
        for process, state in self._states.items():
            vars(process).update(state)
        return True

    async def close(self) -> None:
        for link in reversed(self._links):
            if not link.core.closed:
                link.run(link.close())


class ParkedTaskClient:
    """The link that was taken from an asyncio client. It renews and releases, but refuses new requests."""

    def __init__(self, client: Client, link: AsyncTransport) -> None:
        self._client = weakref.ref(client)
        self._link = link
        self._state, self._terms = dict(vars(client)), dict(client._terms)
        _allow_reconnecting(link)
        vars(link)["ready"] = _refuse
        link.core.on_table[self._divert] = None  # Each slot table makes the core ready again.
        self._divert()

    def _divert(self) -> None:
        """Send the lock objects to their slow path, where those that hold nothing look for a successor."""
        for core in _cores(self._link):
            core.ready = False

    def restore(self) -> bool:
        """Give the link back to the client, and return True, unless it or its event loop has been closed."""
        link, client = self._link, self._client()
        if client is None or link.core.closed or link.loop.is_closed():
            return False
        del vars(link)["ready"], link.core.on_table[self._divert]
        link.successor = None
        for core in _cores(link):
            core.ready = True
        vars(client).update(self._state)
        client._terms.update(self._terms)
        return True

    async def close(self) -> None:
        await self._link.close()


def _cores(link: Any) -> list[Any]:
    return [link.core, link.agent.core] if isinstance(link, TransportWithAgent) else [link.core]


def _allow_reconnecting(link: Any) -> None:
    if isinstance(link, Transport):
        vars(link)["_check_confinement"] = lambda *_: None


async def _refuse(limit_s: float = inf) -> None:
    raise held_elsewhere_error()


def _after_fork() -> None:
    for link in list(_thread_links):
        if not link.core.closed or not isinstance(link, Transport):  # An agent's core counts as closed in any child.
            link.forked()


after_fork_in_child(_after_fork)
