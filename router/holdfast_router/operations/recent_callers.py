"""Remembers the HTTP, gRPC and Redis callers of this router, for the console's list of connections.

An HTTP or gRPC caller is one process, as it describes itself, with one API key at one host. Many of these clients open
a connection for each request, and grpcio does not report its connections at all. A Redis caller is one open connection.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Final

from holdfast._util.clock import boottime_ms
from holdfast_common.protocol.tenants import Principal

from .callers import Caller

RETENTION_MS: Final = 60_000
"""The time after its last request for which a caller without requests in flight is listed."""
PER_TENANT_MAX: Final = 1000
PROCESSES_MAX: Final = PER_TENANT_MAX // 2
"""The number of a tenant's callers beyond which further processes share the record of their key and host, so that
short-lived processes cannot hide other hosts."""


class RecentCaller:
    """The requests of one caller. A ``with`` block counts as one request in flight."""

    __slots__ = ("address", "in_flight", "last_request_ms", "principal", "process", "protocol", "received", "since_ms")

    def __init__(self, protocol: str, caller: Caller) -> None:
        self.protocol = protocol
        self.principal: Principal = caller.principal
        self.address = caller.address
        self.process = b""
        self.since_ms = self.last_request_ms = caller.arrived_ms
        self.received = self.in_flight = 0

    def is_listed(self, now_ms: float) -> bool:
        return self.in_flight > 0 or now_ms - self.last_request_ms < RETENTION_MS

    def __enter__(self) -> None:
        self.in_flight += 1

    def __exit__(self, *_: object) -> None:
        self.in_flight -= 1


class RecentCallers:
    """The recent callers of all tenants. Each tenant has its own limit, so that it cannot displace the others."""

    def __init__(self) -> None:
        self._tenants: dict[int, dict[tuple[str, str, str, bytes], RecentCaller]] = {}
        self._next_sweep_ms = 0.0
        self.connected: set[RecentCaller] = set()
        """The records of open connections. An interface adds and removes its own."""

    def record(self, protocol: str, caller: Caller, *, is_new_request: bool = True) -> RecentCaller:
        """Record a request, and return the record of its caller."""
        if caller.arrived_ms >= self._next_sweep_ms:
            self._sweep(caller.arrived_ms)
        callers = self._tenants.setdefault(caller.tenant, {})
        identity = (protocol, caller.principal.key, caller.address, caller.process)
        entry = callers.get(identity)
        if entry is None and len(callers) >= PROCESSES_MAX:
            identity = (protocol, caller.principal.key, caller.address, b"")
            entry = callers.get(identity)
        if entry is None:
            entry = RecentCaller(protocol, caller)
            entry.process = identity[3]
            if len(callers) < PER_TENANT_MAX:
                callers[identity] = entry
        entry.received += is_new_request
        entry.last_request_ms = caller.arrived_ms
        return entry

    def now_ms(self) -> float:
        """Return the current time on the clock of the records."""
        return boottime_ms()

    def listed(self, now_ms: float) -> Iterator[RecentCaller]:
        recent = (entry for callers in self._tenants.values() for entry in callers.values() if entry.is_listed(now_ms))
        return chain(self.connected, recent)

    def count(self) -> int:
        return sum(1 for _ in self.listed(self.now_ms()))

    def _sweep(self, now_ms: float) -> None:
        self._next_sweep_ms = now_ms + RETENTION_MS
        self._tenants = {
            tenant: remaining
            for tenant, callers in self._tenants.items()
            if (remaining := {identity: entry for identity, entry in callers.items() if entry.is_listed(now_ms)})
        }
