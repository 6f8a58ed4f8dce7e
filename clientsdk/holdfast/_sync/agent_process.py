"""The per-process client for a URL that names an agent."""

from __future__ import annotations

import contextlib
import sys
import threading
import weakref
from collections.abc import Callable
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Final

from holdfast._client.base_lock import BaseLock
from holdfast._client.info import LockInfo, lock_info
from holdfast._sync.agent_threads import AgentLink, Answered
from holdfast._sync.process import LOOK_MS, ProcessClient, ThreadLink
from holdfast._transport.url import Address
from holdfast._util.clock import boottime_ms
from holdfast._util.process_id import PROCESS
from holdfast.core.agent import AgentCore
from holdfast.core.agent_pool import ConnectionLost
from holdfast.core.backend import BackendHold
from holdfast.core.grant import HELD, LOST
from holdfast.errors import BadMessage, ClientClosed, HoldfastError, NotHeld, OutcomeUnknown, Unavailable
from holdfast.protocol.agent import AgentMsg, decode_seen
from holdfast.protocol.frames import encode
from holdfast.protocol.names import check_name
from holdfast.protocol.security.lockid import parse_lock_id

if TYPE_CHECKING:
    from holdfast.otel import Telemetry

RETURN_MS: Final = 10_000.0
"""The interval at which a client that has fallen back to a router checks whether the agent is back."""


class AgentProcess(ProcessClient):
    """Holds locks through the agent. While the agent is down, it falls back to a router if the URL names one."""

    def __init__(
        self,
        address: Address,
        api_key: str,
        timeout_s: float,
        service: ProcessClient,
        telemetry: Telemetry | bool,
        process: Callable[[], bytes],
    ) -> None:
        self._service = service
        self._agent: AgentLink | None = None
        self._return_ms = inf
        """The time at which to check for the agent again."""

        def make() -> ThreadLink:
            link = self._agent
            if link is None or link.core.closed:
                link = self._agent = AgentLink(address, api_key, timeout_s, service, telemetry)
                link.core.pool.describe(process())
                # This finalizer only keeps the link alive. Otherwise the garbage collector would close its sockets
                # before __del__ runs.
                weakref.finalize(self, id, link)
            if address.hosts and not link.is_there():
                self._return_ms = boottime_ms() + RETURN_MS
                return service.link
            self._return_ms = inf
            return link

        super().__init__(make)

    @property
    def link(self) -> ThreadLink:
        agent = self._agent
        if agent is self._link and agent is not None:  # noqa: SIM102 - every lock takes this path three times
            if not agent.is_broken if agent.has_routers else agent.core.owner == PROCESS[0]:
                return agent
        if boottime_ms() >= self._return_ms:
            self._link = None  # Locks that are held through a router stay there.
        return super().link

    def _own_link(self) -> ThreadLink | None:
        return self._agent  # The link to a router belongs to ``_service``.

    @property
    def agent_core(self) -> AgentCore | None:
        return None if self._agent is None else self._agent.core

    def close(self) -> None:
        self._return_ms = inf
        super().close()
        if self._agent is not None:
            self._agent.run(self._agent.close())

    def close_in_background(self) -> None:
        self._return_ms = inf
        if self._agent is not None:
            self._agent.surely(self._agent.end)

    def forked(self) -> None:
        if self._agent is not None:  # Its core counts as closed in a child, but its sockets are still open.
            self._agent.forked()
        super().forked()

    def farewell(self) -> None:
        # The agent's link may hold locks even during a fallback. The router's client releases its own locks.
        agent = self._agent
        if agent is not None and not agent.core.closed and agent.core.keeps_alive:
            agent.run(agent.farewell())

    def look_after(self, link: ThreadLink, lock: BaseLock[Any], owner: threading.Thread | None) -> None:
        if not sys.is_finalizing():  # Otherwise the agent sees the end of the process.
            link.core.after(0.0, partial(self._look_after, link, lock, owner))

    def notice_expiry(self, link: ThreadLink, hold: BackendHold) -> None:
        if link is self._agent and hold.until_ms:
            link.core.after(hold.until_ms - boottime_ms() + LOOK_MS, hold.check_clock)

    def get_cached(self, name: str) -> LockInfo:
        """Read through the agent's cache. Use the process's own cache if the agent has ended or does not support
        GET."""
        check_name(name)
        link = self.link
        if isinstance(link, AgentLink):
            answer = link.run(_get(link, name))
            if not isinstance(answer, HoldfastError):
                return lock_info(decode_seen(answer))
            if not isinstance(answer, BadMessage | ClientClosed | ConnectionLost) and not link.is_broken:
                # A read changes nothing, so its outcome is never unknown.
                raise Unavailable(str(answer)) if isinstance(answer, OutcomeUnknown) else answer
        return self._service.get_cached(name)

    def release(self, lock_id: str) -> bool:
        link = self._agent
        if link is None or link.core.closed or not (link.core.held or link.core.lost):
            return False
        core = link.core
        found = parse_lock_id(lock_id, core.tenant, core.signing_key)
        key = (found.name, found.token)
        hold = core.held.get(key) or core.lost.get(key)
        if hold is None:
            return False
        if hold.state is HELD:
            waiter = link.waiter()
            hold.release_by_token(waiter)
            link.run(_wait_for(waiter))
            return True
        service = self._service
        if hold.state is LOST and service.run(service.client.check(lock_id)):
            # The lock is being revoked, and the next holder waits for this release.
            hold.release(None)
            # The agent releases a lost lock without waiting for the service. This call waits, unless the lock is free.
            with contextlib.suppress(NotHeld):
                service.run(service.client.release(lock_id))
            return True
        return False


async def _get(link: AgentLink, name: str) -> bytes | HoldfastError:
    return await link.core.request(AgentMsg.GET, encode(name), boottime_ms(), link.core.timeout_ms)


async def _wait_for(waiter: Answered) -> None:
    await waiter
