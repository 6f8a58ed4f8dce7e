"""The results and errors that the load clients of all interfaces share."""

from __future__ import annotations

import enum
from typing import Final, Protocol

import msgspec

TTL_S: Final = 30.0
TTL_MS: Final = int(1000 * TTL_S)
LISTED_MAX: Final = 100

TOO_MUCH: Final = frozenset({"throttled", "quota-exceeded"})
"""The error codes with HTTP status 429: the tenant has exceeded one of its quotas."""
NOT_NOW: Final = frozenset({"overloaded", "unavailable", "rejected"})
"""The error codes with HTTP status 503: the service is temporarily unavailable, and the request had no effect."""
BUSY: Final = frozenset({"lock-timeout"})


class Outcome(enum.StrEnum):
    DONE = "done"
    BUSY = "busy"
    """Another client held the lock for the whole wait. This is a normal response and not a failure."""
    TOO_MUCH = "refused 429"
    NOT_NOW = "refused 503"
    FAILED = "failed"


class RequestFailed(Exception):
    """A request that was not carried out. ``code`` is the service's error code, which is the same on all interfaces."""

    def __init__(self, code: str, text: str = "", retry_after_ms: int = 0) -> None:
        super().__init__(f"{code}: {text}" if text else code)
        self.code = code
        self.retry_after_ms = retry_after_ms

    @property
    def outcome(self) -> Outcome:
        if self.code in BUSY:
            return Outcome.BUSY
        if self.code in TOO_MUCH:
            return Outcome.TOO_MUCH
        return Outcome.NOT_NOW if self.code in NOT_NOW else Outcome.FAILED

    @property
    def refused(self) -> bool:
        return self.outcome in (Outcome.TOO_MUCH, Outcome.NOT_NOW)


class Grant(msgspec.Struct, frozen=True):
    name: str
    token: int
    lock_id: str
    until_s: float
    """The time of CLOCK_MONOTONIC until which the holder may rely on the grant, without renewals."""


class LockClient(Protocol):
    """The methods that the load clients of all interfaces have. They raise :class:`RequestFailed`."""

    async def acquire(self, name: str) -> Grant:
        """Acquire an exclusive lock without waiting for it."""

    async def release(self, name: str, token: int, lock_id: str) -> None: ...

    async def renew(self, name: str, token: int, lock_id: str) -> None: ...
