"""Decisions of the rate limiter, and what a tenant has left."""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import dataclass
from math import ceil
from typing import Final

from msgspec import Struct

from holdfast.protocol.errors import Throttled

RATE = "rate"
IN_FLIGHT = "in_flight"
_WHAT = {RATE: "operations per second", IN_FLIGHT: "operations in flight"}


@dataclass(frozen=True, slots=True)
class Denied:
    """The batch is refused because ``quota`` is used up. ``limit``: what the tenant has of it."""

    quota: str
    limit: int
    retry_after_s: float
    """When the batch would be admitted, if all that were refused before retry when they may."""

    @property
    def retry_after_ms(self) -> int:
        return max(ceil(self.retry_after_s * 1000), 1)

    def error(self) -> Throttled:
        text = f"the quota of {self.limit} {_WHAT[self.quota]} is used up: try again in {self.retry_after_ms} ms"
        return Throttled(text, self.retry_after_ms, self.quota, self.limit)


class Later(enum.Enum):
    """The decision comes when Redis has answered."""

    LATER = enum.auto()


LATER: Final = Later.LATER
Decision = Denied | None
"""None when the batch is admitted."""
Decided = Callable[[Decision], None]
"""Called once, after one round trip to Redis."""


class RateLimitStatus(Struct, frozen=True):
    """For the ``RateLimit`` header fields: ``limit`` operations per second on average, ``burst`` at once. Of this
    router's share, or of the whole while Redis counts for all routers."""

    limit: float
    burst: int
    remaining: int
    """As far as this router knows."""
    reset_s: float
    """Until all of ``burst`` is available again, without further operations."""


Standing = RateLimitStatus
"""The name of :class:`RateLimitStatus` in earlier releases."""
