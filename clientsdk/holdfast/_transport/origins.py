"""Records how each client was created, so that it can be pickled, and the test kit can redirect it."""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable
from itertools import count
from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal, Protocol

from holdfast._transport.api_keys import client_key
from holdfast._transport.url import Address
from holdfast_common.protocol.process_info import ProcessInfo, local_process
from holdfast_common.protocol.security.tls import ClientTls, TrustStore, as_trust_store

from . import confinement
from .confinement import Confinement

if TYPE_CHECKING:
    from holdfast.otel import Telemetry

ConnectionSettings = tuple[Address, str, float, ClientTls]
"""The settings of a connection: the address, the API key, the timeout in seconds and the TLS settings."""

_numbers: Final = count()
_origins: Final[weakref.WeakValueDictionary[int, Origin]] = weakref.WeakValueDictionary()
"""The origins by number (lock-free)."""


class Kit(Protocol):
    """The methods of the test kit that ``connect`` calls."""

    def settings_for(self, resolve: Callable[[], ConnectionSettings], timeout_s: float) -> ConnectionSettings: ...
    def adopt(self, origin: Origin) -> None: ...


class Origin:
    """The record of one ``connect`` call. It lives as long as any part of the resulting client."""

    kit: ClassVar[Kit | None] = None
    """The test kit, or None if this process has not used it yet."""

    call: tuple[Callable[..., Any], dict[str, Any]]
    """The ``connect`` function, and its arguments other than ``api_key`` and ``lazy``."""

    def __init__(
        self,
        resolve: Callable[[], ConnectionSettings],
        timeout_s: float,
        telemetry: Telemetry | bool,
        process: ProcessInfo | bool | None,
    ) -> None:
        """Record a call. ``resolve`` returns the connection settings from the call's arguments and the environment."""
        self._process, self._pid = process, os.getpid()
        self._process_info = local_process(process).pack()
        kit = Origin.kit
        self.settings = with_service_id(
            confine(resolve(), confinement.current()) if kit is None else kit.settings_for(resolve, timeout_s)
        )
        if kit is None and self.settings[0].tls:
            # Load the CAs now, so that a forked child follows the same file and inherits its last usable contents.
            self.settings = (*self.settings[:3], as_trust_store(self.settings[3]))
        self.current_settings = self.settings
        """The settings in use, which differ from ``settings`` while the test kit redirects the client."""
        self.telemetry = telemetry
        self.on_deadlock: Literal["warn", "raise"] = "warn"
        self.number = next(_numbers)
        self.parts: list[weakref.ref[Any]] = []
        self.is_deferred = False
        """Whether ``connect`` returns without connecting, because no test has chosen a cluster for the client yet."""
        self.placement: Any = None
        """The state that the test kit keeps for this client."""

    def process(self) -> bytes:
        """Return the packed description of the calling process, which may be a child of the one that connected."""
        if self._pid != os.getpid():
            self._process_info, self._pid = local_process(self._process).pack(), os.getpid()
        return self._process_info

    def register(self, *parts: Any) -> None:
        """Record the objects that the kit restarts: an asyncio client and its transport, or the ``ProcessClient``
        objects."""
        for part in parts:
            part.origin = self
        self.parts = [weakref.ref(part) for part in parts]
        _origins[self.number] = self
        if Origin.kit is not None:
            Origin.kit.adopt(self)


def all_origins() -> list[Origin]:
    """Return the origins of all clients of this process, oldest first."""
    return [origin for ref in _origins.valuerefs() if (origin := ref()) is not None]


def with_service_id(settings: ConnectionSettings, digest: bytes = b"") -> ConnectionSettings:
    """Return settings whose transports record their handshakes in one new ``ServiceId``."""
    return settings[0], client_key(settings[1], digest), settings[2], settings[3]


def confine(settings: ConnectionSettings, rule: Confinement | None) -> ConnectionSettings:
    """Return ``settings`` if the rule admits it, and otherwise the connection settings of the test's own cluster."""
    address, api_key, timeout_s, _ = settings
    return settings if rule is None or rule.admits(address, api_key) else confined_settings(rule, timeout_s)


def confined_settings(rule: Confinement, timeout_s: float) -> ConnectionSettings:
    """Return the connection settings of the test's own cluster."""
    tls = TrustStore(rule.authority) if rule.authority else None
    return rule.address, rule.api_key, timeout_s, tls
