"""Limits the bytes that a tenant reads. A GET costs one operation, but can return 256 holders with their metadata."""

from __future__ import annotations

from typing import Final

from holdfast_common.protocol.errors import Throttled
from holdfast_common.protocol.tenants import Quotas

from .decision import RATE
from .limiter import TokenBucket

SMALL_BYTES: Final = 4096
"""Responses up to this size are not counted."""
BYTES_PER_OPERATION: Final = 2048
"""The factor that converts a tenant's rate and burst quotas from operations to bytes read. The resulting limits apply
at each router."""
HTTP_GRPC_COST_FACTOR: Final = 4
"""The cost factor for bytes that are read over HTTP or gRPC, which the router has to decode and encode again."""
RATE_MIN: Final = 100
BURST_MIN: Final = 512
"""The lowest rate and burst that are used to compute the byte limit. Lower quotas are rounded up to these values."""


class LargeReads:
    """Per-tenant limits on the bytes read per second.

    The size of a response is known only after the read, so a tenant that exceeds its limit has to wait before its next
    read.
    """

    def __init__(self) -> None:
        self.buckets: dict[int, TokenBucket] = {}
        """The token bucket of each tenant. One token is one byte, and a tenant without an entry has a full bucket."""

    def charge(self, tenant: int, quotas: Quotas, size: int, now: float) -> float:
        """Deduct a response of ``size`` bytes from the tenant's token bucket for reads, which may become negative.

        Return the number of operations that would use the same part of the tenant's rate.
        """
        rate, burst = _rate_and_burst(quotas)
        bucket = self.buckets.get(tenant)
        if bucket is None:
            self.buckets = {other: each for other, each in self.buckets.items() if each.full_after_s(now) > 0}
            bucket = self.buckets[tenant] = TokenBucket(rate, burst, now)
        bucket.set_quota(rate, burst, now)
        bucket.tokens -= size
        return size * quotas.rate / rate

    def refusal(self, tenant: int, quotas: Quotas, now: float) -> Throttled | None:
        """Return the error for a read of this tenant, or None if it may read."""
        bucket = self.buckets.get(tenant)
        if bucket is None:
            return None
        bucket.set_quota(*_rate_and_burst(quotas), now)
        if bucket.take(0, now):
            return None
        wait_ms = int(1000 * (1 - bucket.tokens) / bucket.rate) + 1
        text = f"the quota of {bucket.rate:.0f} bytes read per second is used up: try again in {wait_ms} ms"
        return Throttled(text, wait_ms, RATE, quotas.rate)


def _rate_and_burst(quotas: Quotas) -> tuple[int, int]:
    return BYTES_PER_OPERATION * max(quotas.rate, RATE_MIN), BYTES_PER_OPERATION * max(quotas.burst, BURST_MIN)
