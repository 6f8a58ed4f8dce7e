"""The agent's router connections, one for each API key."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any, Final

from holdfast._transport.aio import AsyncTransport
from holdfast._transport.url import Address
from holdfast.core.key_source import KeySource
from holdfast.errors import HoldfastError, Throttled, Unauthenticated
from holdfast_common.protocol.messages import Welcome
from holdfast_common.protocol.security.tls import ClientTls
from holdfast_common.protocol.tenants import KeyRole
from holdfast_common.protocol.version import AGENT, join_software

from .flush_delay import FlushDelay
from .key_client import DEFAULTS, Settings, Upstream

TIMEOUT_S: Final = 5.0
"""The timeout for responses from the service. It equals the SDK's default."""


class TransportKeys(KeySource):
    """The key of a transport, and the key with which the transport keeps its locks after a revocation."""

    def __init__(self, key: str, replacement_key: Callable[[], str]) -> None:
        super().__init__(key)
        self._replacement_key = replacement_key
        self.revocation_error: HoldfastError | None = None
        self.revoked_ms = inf

    def candidates(self) -> list[str]:
        return [(self.revocation_error is not None and self._replacement_key()) or self.key]

    def accept(self, key: str, tenant: int) -> None:
        if key == self.key:
            self.revocation_error = None


class KeyTransport(AsyncTransport):
    """The router connection of one API key."""

    software = join_software(AGENT)
    releases_at_exit = False  # The locks of processes are not released when the agent exits.

    def __init__(
        self,
        address: Address,
        api_key: str,
        tls: ClientTls,
        settings: Settings = DEFAULTS,
        **kwargs: Any,
    ) -> None:
        """Create the transport. Additional keyword arguments are passed to :class:`AsyncTransport`."""
        super().__init__(address, api_key, TIMEOUT_S, tls, **kwargs)
        self.upstream = Upstream(self.core, settings)
        self.welcome: Welcome | None = None
        """The router's latest WELCOME, or None before the first connection."""
        self.flush_delay: FlushDelay
        self.core.actor, self.core.relays_calls = "the agent", True
        self.keys = self._logins.keys = TransportKeys(api_key, self.replacement_key)
        self.successors: dict[KeyTransport, None] = {}
        """The transports of the keys to which processes have changed from this one, oldest first."""
        self.on_revoked: Callable[[], None] = lambda: None
        """A callback for the revocation of the key. It runs again before each connection with the successor is used."""
        self.is_replaced: Callable[[], bool] = lambda: False
        """Returns whether another agent has taken over the socket path."""

    def start(self) -> None:
        if self._task is None:
            super().start()
            self.flush_delay = FlushDelay(self.flush_soon, self._clock_ms)
            self.flush_soon = self.flush_delay.flush_soon

    def _is_busy(self) -> bool:
        # The core does not count a read that waits for its retry, but the release of an adopted lock begins with one.
        return self.core.busy or bool(self.upstream.unsent_releases)

    @property
    def tenant(self) -> int:
        """The number of the key's tenant; 0 until a router has accepted the key."""
        return self.welcome.tenant if self.welcome is not None else 0

    @property
    def refusal(self) -> HoldfastError | None:
        """The error with which the service rejects the API key, if it does."""
        return self.upstream.refusal

    def replacement_key(self) -> str:
        """Return the newest key of a successor that may use all of this transport's lock names, or an empty string.

        A router rejects a whole batch for one forbidden name, so a key for only some of them could keep no lock.
        """
        names = self.core.names_in_use() | {name for name, _ in self.upstream.adopted_grants}
        for each in reversed(self.successors):
            is_valid = each.keys.revocation_error is None and not each.core.closed
            if is_valid and all(map(each.may_acquire, names)):
                return each.keys.key
        return ""

    def may_acquire(self, name: str) -> bool:
        welcome = self.welcome
        return welcome is not None and welcome.role != KeyRole.READ and name.startswith(welcome.prefix)

    def _on_connected(self, welcome: Welcome, peer: str) -> None:
        self.send = partial(self._send_unless_replaced, self.send)
        self.welcome = welcome
        self.upstream.tenant_id = welcome.tenant_id or self.upstream.tenant_id
        self.upstream.idle_locks.is_key_accepted, self.upstream.refusal = (
            self.keys.revocation_error is None,
            self.keys.revocation_error,
        )
        if self.keys.revocation_error is not None:
            self.on_revoked()
        super()._on_connected(welcome, peer)

    def _send_unless_replaced(
        self, send: Callable[[int, int, int, bytes], None], kind: int, group: int, request_id: int, body: bytes
    ) -> None:
        """Send a message, unless processes may have reclaimed their locks from another agent.

        After a suspension, this agent would give up the locks that have expired on its clock, before any timer could
        tell it that it has been replaced.
        """
        if not self.is_replaced():
            send(kind, group, request_id, body)

    def _on_disconnected(self, peer: str, reason: str) -> None:
        self.upstream.event_counts["upstream_disconnects"] += self.core.connected
        super()._on_disconnected(peer, reason)

    def _on_key_rejected(self, key: str, error: HoldfastError) -> None:
        """Release the idle locks, and treat the API key as revoked if it was valid before and no longer is."""
        super()._on_key_rejected(key, error)
        self.upstream.idle_locks.close()
        # Routers throttle only the logins with an invalid key.
        if self.welcome is None and isinstance(error, Throttled):
            self.core.fail_calls(error)
        if (
            self.welcome is not None
            and self.keys.revocation_error is None
            and isinstance(error, Unauthenticated | Throttled)
        ):
            self.keys.revocation_error = Unauthenticated(str(self.core.key_error or error))
            self.keys.revoked_ms = self.core.clock()
            self.on_revoked()

    def _report_refusal(self, error: HoldfastError) -> None:
        self.upstream.refusal = error
        super()._report_refusal(error)
