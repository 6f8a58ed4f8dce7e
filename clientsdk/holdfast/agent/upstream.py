"""The agent's router connections, one for each API key."""

from __future__ import annotations

from typing import Any, Final

from holdfast._transport.aio import Link
from holdfast._transport.url import Address
from holdfast.errors import HoldfastError
from holdfast.protocol.messages import Welcome
from holdfast.protocol.tls import ClientTls

from .gathering import Gathering
from .key_client import DEFAULTS, Settings, Upstream

TIMEOUT_S: Final = 5.0
"""The timeout for responses from the service. It equals the SDK's default."""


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
