"""Resolves host names, and falls back on their last addresses while the name servers fail or are slow."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket
from collections.abc import Callable
from concurrent import futures
from copy import copy
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any, Final

PATIENCE_S: Final = 0.25
"""How long a lookup may take before its callers use the last addresses."""
LOOKUP_S_MAX: Final = 15.0
"""How long a lookup may take before another one replaces it."""
REFRESH_S: Final = 60.0
"""The shortest interval between lookups of a name that no caller needs yet."""
_NO_SUCH_NAME: Final = (socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME))

LookupResult = list[Any] | OSError | UnicodeError
"""The records or the error of ``getaddrinfo``."""
StartLookup = Callable[[str, int, Callable[[LookupResult], None]], object]
"""A function that resolves a host and port in the background, and returns the thread or task that does so."""


class LookupTimeout(TimeoutError):
    """The name servers have not responded in time, and the host has no last addresses."""

    @classmethod
    def of(cls, host: str) -> LookupTimeout:
        return cls(f"the DNS lookup of {host} timed out (check this machine's name servers)")


@dataclass(slots=True)
class _Lookup:
    started_s: float
    done: futures.Future[OSError | None]
    worker: object = None


class Resolver:
    """Shares one lookup of a name among its callers. The lookup outlives them, so even a slow one finds a moved name.

    The tables are lock-free. At worst, two threads resolve a name at the same time.
    """

    def __init__(self, start_lookup: StartLookup, clock_s: Callable[[], float]) -> None:
        self._start_lookup = start_lookup
        self._clock_s = clock_s
        self._addresses: dict[str, list[str]] = {}
        self._failed: dict[str, bool] = {}
        """The names whose lookups have failed since their last addresses, and whether one found no such name."""
        self._running: dict[str, _Lookup] = {}
        self._finished: dict[str, tuple[float, float]] = {}
        """The start time and the duration of each name's last finished lookup."""

    async def resolve(
        self, host: str, port: int, limit_s: float = LOOKUP_S_MAX, patience_s: float = PATIENCE_S
    ) -> list[str]:
        """Return the host's addresses in the system's order. Raise ``OSError`` only if it has never resolved."""
        if _is_address(host, port):
            return [host]
        loop, done, lookup = asyncio.get_running_loop(), asyncio.Event(), self._join_lookup(host, port)

        def on_done(_: object) -> None:
            with contextlib.suppress(RuntimeError):  # The loop is closed, so no caller is waiting.
                loop.call_soon_threadsafe(done.set)

        lookup.done.add_done_callback(on_done)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._wait_s(host, lookup, limit_s, patience_s)):
                await done.wait()
        return self._result(host, lookup)

    def resolve_blocking(
        self, host: str, port: int, limit_s: float = LOOKUP_S_MAX, patience_s: float = PATIENCE_S
    ) -> list[str]:
        """Resolve like :meth:`resolve`, but block the calling thread."""
        if _is_address(host, port):
            return [host]
        lookup = self._join_lookup(host, port)
        futures.wait([lookup.done], self._wait_s(host, lookup, limit_s, patience_s))
        return self._result(host, lookup)

    def prefetch(self, host: str, port: int) -> None:
        """Resolve a host in the background, because the name servers may have failed by the time it is needed."""
        started_s, _ = self._finished.get(host, (-inf, 0.0))
        if not _is_address(host, port) and self._clock_s() - started_s > REFRESH_S:
            self._join_lookup(host, port)

    def awaits_first_answer(self, host: str) -> bool:
        """Return whether a lookup is running for a host that has no last addresses."""
        return host in self._running and host not in self._addresses

    def is_remembered(self, host: str) -> bool:
        """Return whether the host has last addresses that its latest lookup has not confirmed."""
        return host in self._addresses and (host in self._failed or host in self._running)

    def is_missing(self, host: str) -> bool:
        """Return whether the host has last addresses, but the name servers have since found no such name."""
        return self._failed.get(host, False)

    def lookup_time_s(self, host: str) -> float:
        """Return how long the host's last lookup took, or how long the running one has taken if that is longer."""
        lookup, (_, duration_s) = self._running.get(host), self._finished.get(host, (-inf, 0.0))
        return duration_s if lookup is None else max(duration_s, self._clock_s() - lookup.started_s)

    def forked(self) -> None:
        """Forget the lookups whose threads have stayed in the parent process."""
        self._running.clear()

    def _join_lookup(self, host: str, port: int) -> _Lookup:
        lookup, now_s = self._running.get(host), self._clock_s()
        if lookup is None or now_s - lookup.started_s >= LOOKUP_S_MAX:
            lookup = self._running[host] = _Lookup(now_s, futures.Future())
            lookup.worker = self._start_lookup(host, port, partial(self._on_result, host, lookup))
        return lookup

    def _on_result(self, host: str, lookup: _Lookup, result: LookupResult) -> None:
        if isinstance(result, UnicodeError):
            result = OSError(f"{host} is not a valid host name: {result}")
        elif isinstance(result, list):
            self._addresses[host] = list(dict.fromkeys(str(sockaddr[0]) for *_, sockaddr in result))
            self._failed.pop(host, None)
        elif host in self._addresses:
            self._failed[host] = self.is_missing(host) or result.errno in _NO_SUCH_NAME
        self._finished[host] = lookup.started_s, self._clock_s() - lookup.started_s
        if self._running.get(host) is lookup:
            self._running.pop(host, None)
        # A traceback would refer to the lookup, so the stored error has none, and callers raise copies.
        lookup.done.set_result(result.with_traceback(None) if isinstance(result, OSError) else None)

    def _wait_s(self, host: str, lookup: _Lookup, limit_s: float, patience_s: float) -> float:
        return min(limit_s, lookup.started_s + patience_s - self._clock_s()) if host in self._addresses else limit_s

    def _result(self, host: str, lookup: _Lookup) -> list[str]:
        if host in self._addresses:
            return self._addresses[host].copy()
        error = lookup.done.result() if lookup.done.done() else None
        raise copy(error) or LookupTimeout.of(host)


def _is_address(host: str, port: int) -> bool:
    """Return whether the host is an IP address, or the path of a socket, which has port 0."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return not port
    return True
