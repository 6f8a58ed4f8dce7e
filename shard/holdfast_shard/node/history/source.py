"""Turns the activity in the groups that a node leads into one point for each tenant."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from operator import add

from holdfast_common.protocol import history
from holdfast_common.protocol.frames import LOSS_REASONS
from holdfast_common.protocol.history import Contention, Point, Use, most_contended
from holdfast_common.protocol.usage import GROUP_REFUSALS, LIMIT_REFUSALS
from holdfast_common.servers.history import Outbox
from holdfast_shard.machine import LockMachine

from ..serving.service import GroupService
from ..telemetry.tenant_totals import TenantSeries, TenantTotals


class NodeSource:
    """``contended`` has each tenant's contention in this round, which the source removes."""

    def __init__(
        self,
        services: Mapping[int, GroupService],
        totals: TenantTotals,
        outbox: Outbox,
        contended: dict[int, dict[str, Contention]],
    ) -> None:
        self._services = services
        self._totals = totals
        self._outbox = outbox
        self._contended = contended
        self._series: defaultdict[int, TenantSeries] = defaultdict(TenantSeries)
        """The increases in this round."""
        totals.add_sink(self._series.__getitem__)

    def collect(self) -> Iterator[None]:
        """Add the points of the round to the outbox, in short steps between which the state may change."""
        yield from self._totals.collect()
        use: dict[int, Use] = {}
        for machine in [each.machine for each in self._services.values() if each.leading_term is not None]:
            if isinstance(machine, LockMachine):
                yield from _add_use(machine, use)
        for tenant in sorted(self._series.keys() | use.keys() | self._contended.keys()):
            point = _point_of(self._series.pop(tenant)) if tenant in self._series else Point()
            point.use, point.contended = use.get(tenant), most_contended(self._contended.pop(tenant, {}))
            self._outbox.add_point(tenant, point)
            yield


def _add_use(machine: LockMachine, use: dict[int, Use]) -> Iterator[None]:
    for tenant, (quota, waiters, sessions) in machine.usage_by_tenant().items():
        more = machine.holds_of(tenant), waiters, sessions, quota
        held, waiters_sum, sessions_sum, quota_sum = map(add, use.get(tenant, (0, 0, 0, 0)), more)
        use[tenant] = held, waiters_sum, sessions_sum, quota_sum
        yield


def _point_of(series: TenantSeries) -> Point:
    counts = {history.GRANTS: series.grants, history.TIMEOUTS: series.failure_count("timeouts")}
    counts |= {history.REFUSED + quota: count for quota, count in zip(GROUP_REFUSALS, series.refusals, strict=True)}
    counts |= {history.REFUSED + limit: series.failure_count(limit) for limit in LIMIT_REFUSALS}
    counts |= {
        history.LOST + reason.name.lower(): series.ends[reason] for reason in LOSS_REASONS if series.ends[reason]
    }
    timings = {history.WAIT: series.waits.counts, history.HOLD: series.holds.counts}
    return Point(
        {name: count for name, count in counts.items() if count > 0},
        {
            name: {index: count for index, count in enumerate(buckets) if count > 0}
            for name, buckets in timings.items()
            if any(buckets)
        },
    )
