"""The renewal that makes a lease whole after a wait.

A waiter renews its lease only after each third of the TTL, and the grant does not extend it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from .lease import DRIFT, RENEWALS_PER_TTL, Lease

USED_FRACTION_MAX: Final = 0.05
"""The fraction of the TTL that a wait may use up without a top-up."""
TOP_UP_MS_MAX: Final = 1000.0


def is_shortened(left_ms: float, ttl_ms: int) -> bool:
    """Return whether a lease with ``left_ms`` to go is still valid, but needs a top-up."""
    return 0 < left_ms < ttl_ms * (1 - DRIFT - USED_FRACTION_MAX)


def is_mostly_used(lease: Lease) -> bool:
    """Return whether a lease has less than a third of its time left, too little to rely on a renewal."""
    return lease.until_ms - lease.group.runtime.now_ms < (lease.until_ms - lease.renewed_ms) / RENEWALS_PER_TTL


def top_up_limit_ms(left_ms: float) -> float:
    """Return how long a grant may wait for its top-up. Most of the lease must remain if no response arrives."""
    return min(left_ms / 4, TOP_UP_MS_MAX)


class TopUp:
    """Renews a lease, and calls ``on_end`` once, when the renewal has succeeded, failed or taken too long."""

    def __init__(self, lease: Lease, on_end: Callable[[], None]) -> None:
        runtime = lease.group.runtime
        self._lease = lease
        self._on_end: Callable[[], None] | None = on_end
        self._started_ms = runtime.clock()
        runtime.after(top_up_limit_ms(lease.until_ms - self._started_ms), self.end)
        lease.renew(self)

    def cancel(self) -> None:
        self._on_end = None

    def end(self) -> None:
        on_end, self._on_end = self._on_end, None
        if on_end is not None:
            on_end()

    def done(self) -> bool:
        return self._on_end is None

    def set_result(self, result: object, /) -> None:
        lease = self._lease
        is_earlier = lease.renewed_ms < self._started_ms and lease.group.leases.get(lease.number) is lease
        if is_earlier and is_shortened(lease.until_ms - self._started_ms, lease.ttl_ms):
            lease.renew(self)  # The response was to a request from before the grant.
        else:
            self.end()

    def set_exception(self, exception: BaseException, /) -> None:
        self.end()
