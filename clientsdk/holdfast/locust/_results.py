"""The results and errors that the load clients of all interfaces share."""

from __future__ import annotations

import enum
from typing import Final, Protocol

import msgspec

TTL_S: Final = 30.0
TTL_MS: Final = int(1000 * TTL_S)
LIST_LIMIT: Final = 100

CODES_429: Final = frozenset({"throttled", "quota-exceeded"})
"""The error codes with HTTP status 429: the tenant has exceeded one of its quotas."""
CODES_503: Final = frozenset({"overloaded", "unavailable", "rejected"})
"""The error codes with HTTP status 503: the service is temporarily unavailable, and the request had no effect."""
BUSY_CODES: Final = frozenset({"lock-timeout"})
CONNECTION_FAILED: Final = "connection-failed"
"""The error code for a request that did not reach the service. It is a failure, unlike the service's own 503."""


class Outcome(enum.StrEnum):
    """The ways in which an operation can end. Only ``FAILED`` fails a run."""

    DONE = "done"
    BUSY = "busy"
    """Another client held the lock for the whole wait. This is a normal response and not a failure."""
    TOO_MUCH = "refused 429"
    NOT_NOW = "refused 503"
    FAILED = "failed"


class RequestFailed(Exception):
    """A request that was not carried out.

    Attributes:
        code: The service's error code, which is the same on all interfaces, or ``connection-failed``.
        text: The explanation.
        retry_after_ms: The time that the service wants the client to wait, or 0.
    """

    def __init__(self, code: str, text: str = "", retry_after_ms: int = 0) -> None:
        super().__init__(f"{code}: {text}" if text else code)
        self.code = code
        self.text = text
        self.retry_after_ms = retry_after_ms

    @property
    def outcome(self) -> Outcome:
        """How the request is counted."""
        if self.code in BUSY_CODES:
            return Outcome.BUSY
        if self.code in CODES_429:
            return Outcome.TOO_MUCH
        return Outcome.NOT_NOW if self.code in CODES_503 else Outcome.FAILED

    @property
    def refused(self) -> bool:
        """Whether the service rejected the request with status 429 or 503."""
        return self.outcome in (Outcome.TOO_MUCH, Outcome.NOT_NOW)


class Grant(msgspec.Struct, frozen=True):
    """A lock that a user holds."""

    name: str
    """The lock name."""
    token: int
    """The fencing token."""
    lock_id: str
    """The LockID."""
    until_s: float
    """The time of CLOCK_MONOTONIC until which the holder may rely on the grant, without renewals."""
    ttl_s: float = TTL_S
    """The duration of the lease."""


class LockClient(Protocol):
    """The methods that the load clients of all interfaces have. They raise :class:`RequestFailed`."""

    async def acquire(self, name: str) -> Grant:
        """Acquire an exclusive lock without waiting for it."""

    async def release(self, name: str, token: int, lock_id: str) -> None: ...

    async def renew(self, name: str, token: int, lock_id: str) -> None: ...
