"""Turns the increases of a router's counters into one point for each tenant."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from holdfast_common.protocol import history
from holdfast_common.protocol.history import Point
from holdfast_common.protocol.usage import ROUTER_FAILURE_CAUSES, SHARE_REFUSALS
from holdfast_common.servers.history import Outbox
from holdfast_common.servers.telemetry.histogram import BOUNDS_S, Durations

from ..admission.decision import IN_FLIGHT, RATE
from ..admission.limiter import RateLimiter
from ..admission.meters import Meters

_CAUSES: Final = (*ROUTER_FAILURE_CAUSES, *SHARE_REFUSALS)
_THROTTLES: Final = (RATE, IN_FLIGHT)
_NAMES: Final = (
    history.ADMITTED,
    history.SURCHARGED,
    *(history.REFUSED + cause for cause in _CAUSES),
    *(history.THROTTLED + quota for quota in _THROTTLES),
)
_ZEROS: Final = (0,) * (len(_NAMES) + len(BOUNDS_S) + 1)


class RouterSource:
    def __init__(self, limiter: RateLimiter, meters: Meters, requests: Mapping[int, Durations], outbox: Outbox) -> None:
        self._limiter = limiter
        self._meters = meters
        self._requests = requests
        self._outbox = outbox
        self._reported: dict[int, tuple[int, ...]] = {}
        """Each tenant's counters at the end of the last round: those of ``_NAMES``, and then the request times."""

    def collect(self) -> Iterator[None]:
        """Add the points of the round to the outbox, in short steps between which the counters may change."""
        for tenant in self._limiter.counts.keys() | self._meters.tenants.keys():
            before, current = self._reported.get(tenant, _ZEROS), self._read(tenant)
            if current != before:
                self._reported[tenant] = current
                self._outbox.add_point(tenant, _point_of([new - old for old, new in zip(before, current, strict=True)]))
            yield

    def _read(self, tenant: int) -> tuple[int, ...]:
        admitted, requests = self._meters.operations(tenant), self._requests.get(tenant)
        buckets = _ZEROS[len(_NAMES) :] if requests is None else requests.counts
        refusals = self._meters.refusals(tenant) | self._meters.share_refusals(tenant)
        throttled = [self._limiter.counts.get(tenant, {}).get(quota, 0) for quota in _THROTTLES]
        return admitted, self._limiter.charged(tenant) - admitted, *refusals.values(), *throttled, *buckets

    def forget(self, tenants: Iterable[int]) -> None:
        for tenant in tenants:
            self._reported.pop(tenant, None)


def _point_of(increases: list[int]) -> Point:
    changes = dict(zip(_NAMES, increases, strict=False))
    changes[history.UNCHARGED] = -changes[history.SURCHARGED]
    counts = {name: count for name, count in changes.items() if count > 0}
    buckets = {index: count for index, count in enumerate(increases[len(_NAMES) :]) if count > 0}
    return Point(counts, {history.REQUEST: buckets} if buckets else {})
