"""A Python model of the token buckets in Redis."""

from __future__ import annotations

from holdfast_router.admission.limiter import TokenBucket
from holdfast_router.admission.rate_tokens import Granted, Row
from tests.router.admission.clock import Clock


class Server:
    """An independent implementation of ``bucket.lua``. ``test_redis_buckets`` compares it with a real Redis."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.buckets: dict[int, TokenBucket] = {}

    def call(self, rows: list[Row]) -> list[Granted]:
        return [self._one(row) for row in rows]

    def _one(self, row: Row) -> Granted:
        now = self.clock.now
        bucket = self.buckets.get(row.tenant)
        if bucket is None:
            bucket = self.buckets[row.tenant] = TokenBucket(row.rate, row.burst, now)
            bucket.set(row.start, now)
        bucket.set_quota(row.rate, row.burst, now)
        if row.ceiling >= 0:
            bucket.set(min(bucket.tokens, row.ceiling), now)
        bucket.charge(row.exempt, now)
        bucket.set(bucket.tokens - row.spent, now)
        granted = max(min(row.want, int(bucket.tokens + 1e-6)), 0)
        bucket.set(bucket.tokens - granted, now)
        booked_s = bucket.book_retry_after_s(row.refused, now) + row.refused / row.rate
        return Granted(granted, bucket.tokens, booked_s)
