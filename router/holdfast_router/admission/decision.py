"""The decisions of the rate limiter, and the status of a tenant's rate limit."""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import dataclass
from math import ceil
from typing import Final

from msgspec import Struct

from holdfast_common.protocol.errors import Throttled

RATE = "rate"
IN_FLIGHT = "in_flight"
_QUOTA_UNITS = {RATE: "operations per second", IN_FLIGHT: "operations in flight to one group"}


@dataclass(frozen=True, slots=True)
class Denied:
    """The rejection of a batch because the quota named ``quota`` is exhausted. ``limit`` is the value of that quota."""

    quota: str
    limit: int
    retry_after_s: float
    """The delay until the batch would be admitted, assuming that all batches rejected earlier are retried on time."""
    advice: str = ""

    @property
    def retry_after_ms(self) -> int:
        return max(ceil(self.retry_after_s * 1000), 1)

    def error(self) -> Throttled:
        text = f"the quota of {self.limit} {_QUOTA_UNITS[self.quota]} is used up: try again in {self.retry_after_ms} ms"
        return Throttled(
            f"{text} ({self.advice})" if self.advice else text, self.retry_after_ms, self.quota, self.limit
        )


class Later(enum.Enum):
    """A placeholder for a decision that has to wait for a response from Redis."""

    LATER = enum.auto()


LATER: Final = Later.LATER
Decision = Denied | None
"""The result of the rate limiter: None if the batch is admitted, otherwise the rejection."""
DecisionCallback = Callable[[Decision], None]
"""A callback that receives a deferred decision. It is called once."""


class RateLimitStatus(Struct, frozen=True):
    """The values of the ``RateLimit`` header fields: ``limit`` operations per second on average, and ``burst`` at once.

    The values describe the tenant's whole quota, without the shares of routers that neither report to this one nor
    share its Redis.
    """

    limit: float
    burst: int
    remaining: int
    """The number of operations that the tenant may still send at once, as far as this router knows."""
    reset_s: float
    """The time until the full ``burst`` is available again if the tenant sends no further operations."""
