"""One router's copy of the token bucket that a tenant has at all routers together."""

from __future__ import annotations

from typing import Final

from holdfast_common.protocol.limits import OPERATIONS_PER_BATCH_MAX

from .limiter import TokenBucket

GUARANTEED_FRACTION: Final = 0.8
"""The part of the rate that is divided into shares. The rest repays debt, and then goes to any router that needs it."""
SHARE_BURST_S: Final = 0.5
"""A share holds one token, plus an equal part of what the tenant earns in this time."""
ACTIVE_S: Final = 2.0
"""The time after its last report about a tenant for which a router has a share of that tenant's rate."""


class Balance:
    """Counts a tenant's operations at all routers, and decides whether this router may admit more.

    A tenant within its quota is admitted from the total. Once that is empty, each router that the tenant uses still
    admits its share, so that a busy router cannot starve the others.
    """

    __slots__ = ("_debt_tolerance", "_is_exceeded", "_reported_at", "_router_count", "_share_bucket", "total")

    def __init__(self, local_bucket: TokenBucket, now: float) -> None:
        """Start from the level of ``local_bucket``, the bucket that counts only this router's operations."""
        local_bucket.refill(now)
        self.total = TokenBucket(local_bucket.rate, local_bucket.burst, now)
        self.total.set(local_bucket.tokens, now)
        self._share_bucket = TokenBucket(local_bucket.rate, 1.0, now)
        self._share_bucket.set(0.0, now)
        self._router_count = 0
        self._reported_at: dict[str, float] = {}
        """The time of each other router's last report about this tenant."""
        self._debt_tolerance = 0.0
        """The debt that late reports can cause although the tenant is within its quota."""
        self._is_exceeded = False
        """Whether the debt has passed the tolerance since the total was last full. All debt must then be repaid."""

    def update(self, local_bucket: TokenBucket, routers: int, delay_s: float, now: float) -> None:
        """Refill the total and give it the size of ``local_bucket``. Call this before the methods that count
        operations.

        ``routers`` is the number of routers that share the total, and ``delay_s`` the longest delay of their reports.
        """
        total = self.total
        if (total.rate, total.burst, self._router_count) != (local_bucket.rate, local_bucket.burst, routers):
            total.set_quota(local_bucket.rate, local_bucket.burst, now)
            self._router_count, self._debt_tolerance = routers, local_bucket.rate * delay_s
            self._resize_share(now)
        total.refill(now)
        if total.tokens >= total.burst:
            self._is_exceeded = False

    def take(self, operations: int, now: float) -> bool:
        """Count a batch and return True, or return False if neither the share nor the total has a token."""
        self._resize_share(now)
        if not self._share_bucket.take(operations, now) and self._missing_tokens():
            self._is_exceeded = True
            return False
        self._subtract(operations)
        return True

    def charge(self, operations: int, now: float) -> float:
        """Count operations that are never rejected, and return their cost, which ends at a debt of one burst."""
        self._share_bucket.charge(operations, now)
        # Unlimited debt would block new work long after these operations have stopped. With a small burst, the debt
        # must still be able to pass the tolerance, or the quota would never count as exceeded.
        cost = min(operations, max(self.total.tokens + max(self.total.burst, self._debt_tolerance + 1.0), 0.0))
        self._subtract(cost)
        return cost

    def add_report(self, router: str, operations: float, now: float) -> None:
        """Count operations that another router has admitted."""
        self._reported_at[router] = now
        total = self.total
        # All routers at once cannot overdraw more. Debt would grow for ever while the sender assumes a larger total.
        debt_max = self._router_count * (total.burst + total.rate + OPERATIONS_PER_BATCH_MAX)
        self._subtract(min(operations, total.tokens + debt_max))

    def forecast(self) -> tuple[float, float]:
        """Return the seconds until this router has a token, and the tokens per second that it can expect from then."""
        rate, missing = self.total.rate / (len(self._reported_at) + 1), self._missing_tokens()
        if not missing:
            return 0.0, rate
        share_s = max(1.0 - self._share_bucket.tokens, 0.0) / self._share_bucket.rate
        if not self._reported_at:
            return min(share_s, missing / rate), rate
        # Other routers compete for the total, and their reports may be late, so only the share is certain.
        return min(share_s, (missing + self._debt_tolerance) / rate), GUARANTEED_FRACTION * rate

    def expire(self, now: float) -> bool:
        """Drop the routers that the tenant has stopped using, and return whether the balance is still needed."""
        if self._reported_at:
            self._reported_at = {router: then for router, then in self._reported_at.items() if now - then < ACTIVE_S}
        return bool(self._reported_at) or self.total.full_after_s(now) > 0.0

    def _missing_tokens(self) -> float:
        """Return the tokens that the total must earn before it admits a batch."""
        return max(1.0 - self.total.tokens - (0.0 if self._is_exceeded else self._debt_tolerance), 0.0)

    def _subtract(self, operations: float) -> None:
        """Take tokens from the total, and flag the quota as exceeded if late reports cannot explain the overdraft."""
        self.total.tokens -= operations
        if self.total.tokens < -self._debt_tolerance:
            self._is_exceeded = True

    def _resize_share(self, now: float) -> None:
        """Recompute the part of the tenant's rate that this router may admit even when the total bucket is empty."""
        # Routers can disagree on which are active. Only equal shares are certain to leave tokens for a deep debt.
        rate = self.total.rate
        routers = (
            self._router_count
            if self.total.tokens < -self._debt_tolerance - SHARE_BURST_S * rate
            else len(self._reported_at) + 1
        )
        self._share_bucket.resize(
            GUARANTEED_FRACTION * rate / routers, 1.0 + SHARE_BURST_S * rate / self._router_count, now
        )
