"""The agent's router connections, one for each API key, and the delay that batches the requests of processes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from holdfast._transport.aio import Link
from holdfast._transport.url import Address
from holdfast.errors import HoldfastError
from holdfast.protocol.messages import Welcome
from holdfast.protocol.tls import ClientTls

from .key_client import DEFAULTS, Settings, Upstream

TIMEOUT_S: Final = 5.0
"""The timeout for responses from the service. It equals the SDK's default."""
GATHER_S: Final = 0.001
"""The longest time that the agent delays a batch to wait for more requests from processes that just got a response.

Without the delay, the first new request is sent alone, and all others have to wait for its Raft log entry. With eight
busy processes, the delay raises throughput by a factor of 1.6.
"""


class Gathering:
    """Delays a flush for up to ``GATHER_S``, until the processes that just got a response have sent their next
    request."""

    def __init__(self, flush_soon: Callable[[], None], clock_ms: Callable[[], float]) -> None:
        self._flush_soon = flush_soon
        self._clock_ms = clock_ms
        self._loop = asyncio.get_running_loop()
        self._away: dict[object, float] = {}
        """The connections that have sent nothing since their last response, each with the time of that response.

        The oldest comes first.
        """
        self._timer: asyncio.TimerHandle | None = None

    def answered(self, who: object) -> None:
        self._away.pop(who, None)
        self._away[who] = self._clock_ms()

    def asked(self, who: object) -> None:
        """Record that a connection has sent a request or has closed."""
        if self._away.pop(who, None) is not None and not self._away and self._timer is not None:
            self._end()

    def flush_soon(self) -> None:
        away, since = self._away, self._clock_ms() - GATHER_S * 1000
        while away and away[first := next(iter(away))] <= since:
            del away[first]
        if not away:
            self._flush_soon()
        elif self._timer is None:
            self._timer = self._loop.call_later(GATHER_S, self._end)

    def _end(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._flush_soon()


class KeyLink(Link):
    """The router connection of one API key."""

    says_farewell = False  # The locks of processes are not released when the agent exits.

    def __init__(
        self,
        address: Address,
        api_key: str,
        tls: ClientTls,
        settings: Settings = DEFAULTS,
        **surroundings: Any,
    ) -> None:
        """Create the link. Additional keyword arguments are passed to :class:`Link`."""
        super().__init__(address, api_key, TIMEOUT_S, tls, **surroundings)
        self.upstream = Upstream(self.core, settings)
        self.welcome: Welcome | None = None
        """The router's latest WELCOME, or None before the first connection."""
        self.gathering: Gathering

    def start(self) -> None:
        if self._task is None:
            super().start()
            self.gathering = Gathering(self.flush_soon, self._clock_ms)
            self.flush_soon = self.gathering.flush_soon

    @property
    def tenant(self) -> int:
        """The number of the key's tenant; 0 until a router has accepted the key."""
        return self.welcome.tenant if self.welcome is not None else 0

    @property
    def refusal(self) -> HoldfastError | None:
        """The error with which the service rejects the API key, if it does."""
        return self._refusal

    def _connected(self, welcome: Welcome, peer: str) -> None:
        self.welcome = welcome
        self.upstream.idle.is_open, self.upstream.refusal = True, None
        super()._connected(welcome, peer)

    def _disconnected(self, peer: str, why: str) -> None:
        self.upstream.events["upstream_disconnects"] += self.core.connected
        super()._disconnected(peer, why)

    def _refused_for_good(self, error: HoldfastError) -> None:
        self.upstream.idle.close()
        self.upstream.refusal = error
        super()._refused_for_good(error)
