"""The agent's clients of the service, one for each API key, and what leaves together."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from typing import Any, Final

from holdfast._transport.aio import Link
from holdfast._transport.url import Address
from holdfast.errors import HoldfastError
from holdfast.protocol.messages import Welcome

from .locks import DEFAULTS, Settings, Upstream

TIMEOUT_S: Final = 5.0
"""How long any answer of the service may take, as the SDK has it."""
GATHER_S: Final = 0.001
"""Longest wait for processes that were answered just now. Without it the first to ask again leaves alone, and all
others wait for the log entry that it gets for itself. With eight busy processes this makes 1.6 times as many
operations."""


class Gathering:
    """Puts off what is to be sent until those who were answered just now have asked again, ``GATHER_S`` at most."""

    def __init__(self, flush_soon: Callable[[], None], clock_ms: Callable[[], float]) -> None:
        self._flush_soon = flush_soon
        self._clock_ms = clock_ms
        self._loop = asyncio.get_running_loop()
        self._away: dict[object, float] = {}
        """Who was answered, and when; the first of them first."""
        self._timer: asyncio.TimerHandle | None = None

    def answered(self, who: object) -> None:
        self._away.pop(who, None)
        self._away[who] = self._clock_ms()

    def asked(self, who: object) -> None:
        """Or has gone."""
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
    """The connection of one API key."""

    says_farewell = False  # What processes hold is not given back because the agent ends.

    def __init__(
        self,
        address: Address,
        api_key: str,
        tls: ssl.SSLContext | None,
        settings: Settings = DEFAULTS,
        **surroundings: Any,
    ) -> None:
        """``surroundings``: as of :class:`Link`."""
        super().__init__(address, api_key, TIMEOUT_S, tls, **surroundings)
        self.upstream = Upstream(self.core, settings)
        self.welcome: Welcome | None = None
        """What the router said last; None before it has."""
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
        """Why the service does not take the key any more."""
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
