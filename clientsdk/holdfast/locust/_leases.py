"""Tracks the leases of an HTTP or gRPC user, which closing its connection would not end."""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Any, Final

from ._results import CONNECTION_FAILED, TTL_S, RequestFailed

PRUNE_SIZE_MIN: Final = 64
PARALLEL_RELEASES: Final = 4
RELEASE_TIMEOUT_S: Final = 15.0
RETRY_DELAY_S: Final = 0.1

Lease = tuple[str, int, str] | str
"""The name, token and LockID of a grant, or a session."""


class Leases:
    """The grants and sessions that a client has received and not yet ended."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self._expiries_s: dict[Lease, float] = {}
        self._prune_size = PRUNE_SIZE_MIN

    def record(self, verb: str, arguments: dict[str, Any], result: Any) -> None:
        """Record the effect of a successful operation."""
        match verb:
            case "acquire" if arguments.get("session"):
                if arguments["session"] in self._expiries_s:
                    self._add(arguments["session"], TTL_S)
            case "acquire":
                self._add((result.name, result.token, result.lock_id), result.ttl_s)
            case "renew":
                self._add(_grant_key(arguments), arguments["ttl_s"])
            case "release":
                self._expiries_s.pop(_grant_key(arguments), None)
            case "open session":
                self._add(result, TTL_S)
            case "end session":
                self._expiries_s.pop(arguments["session"], None)

    async def end_all(self) -> None:
        """Release the grants and end the sessions. If the service is unreachable, they are left to expire."""
        await asyncio.gather(*(self._end_remaining() for _ in range(PARALLEL_RELEASES)))

    def _add(self, lease: Lease, ttl_s: float) -> None:
        now_s = time.monotonic()
        self._expiries_s[lease] = now_s + ttl_s
        if len(self._expiries_s) > self._prune_size:  # A task may let all its leases expire.
            self._expiries_s = {each: end_s for each, end_s in self._expiries_s.items() if end_s > now_s}
            self._prune_size = max(2 * len(self._expiries_s), PRUNE_SIZE_MIN)

    async def _end_remaining(self) -> None:
        with contextlib.suppress(OSError, RequestFailed):
            while self._expiries_s:
                async with asyncio.timeout(RELEASE_TIMEOUT_S):
                    await self._end(self._expiries_s.popitem()[0])

    async def _end(self, lease: Lease) -> None:
        while True:
            try:
                await (self._client.end_session(lease) if isinstance(lease, str) else self._client.release(*lease))
            except RequestFailed as error:
                if error.code == CONNECTION_FAILED:
                    raise
                if error.refused:
                    await asyncio.sleep(error.retry_after_ms / 1000 or RETRY_DELAY_S)
                    continue
            return


def _grant_key(arguments: dict[str, Any]) -> Lease:
    return arguments["name"], arguments["token"], arguments["lock_id"]
