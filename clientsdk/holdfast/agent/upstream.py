"""The agent's router connections, one for each API key."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Any, Final

from holdfast._transport.aio import Link
from holdfast._transport.url import Address
from holdfast.core.key_source import KeySource
from holdfast.errors import HoldfastError, Throttled, Unauthenticated
from holdfast.protocol.messages import Welcome
from holdfast.protocol.security.tls import ClientTls

from .gathering import Gathering
from .key_client import DEFAULTS, Settings, Upstream

TIMEOUT_S: Final = 5.0
"""The timeout for responses from the service. It equals the SDK's default."""


class LinkKeys(KeySource):
    """The key of a link, and the key with which the link keeps its locks after a revocation."""

    def __init__(self, key: str) -> None:
        super().__init__(key)
        self.successor = ""
        """A key of the same tenant to which a process of the link has changed."""
        self.revocation: HoldfastError | None = None
        self.revoked_ms = inf

    def candidates(self) -> list[str]:
        return [self.successor if self.revocation is not None and self.successor else self.key]

    def accept(self, key: str, tenant: int) -> None:
        if key == self.key:
            self.revocation = None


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
        self.keys = self._logins.keys = LinkKeys(api_key)
        self.on_revoked: Callable[[], None] = lambda: None
        """A callback for the revocation of the key. It runs again before each connection with the successor is used."""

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
        return self.upstream.refusal

    def _connected(self, welcome: Welcome, peer: str) -> None:
        self.welcome = welcome
        self.upstream.idle.is_open, self.upstream.refusal = self.keys.revocation is None, self.keys.revocation
        if self.keys.revocation is not None:
            self.on_revoked()
        super()._connected(welcome, peer)

    def _disconnected(self, peer: str, why: str) -> None:
        self.upstream.events["upstream_disconnects"] += self.core.connected
        super()._disconnected(peer, why)

    def _key_rejected(self, key: str, error: HoldfastError) -> None:
        super()._key_rejected(key, error)
        self.upstream.idle.close()
        # Routers throttle only the logins with an invalid key.
        if self.welcome is not None and self.keys.revocation is None and isinstance(error, Unauthenticated | Throttled):
            self.keys.revocation = Unauthenticated(str(self.core.key_error or error))
            self.keys.revoked_ms = self.core.clock()
            self.on_revoked()

    def _refused_for_good(self, error: HoldfastError) -> None:
        self.upstream.refusal = error
        super()._refused_for_good(error)
