"""Usage statistics of tenants and their API keys, summed over all groups."""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import accumulate, zip_longest
from typing import Final, TypeVar

import msgspec

from holdfast.protocol.administration import AddressUse, KeyUsage, Percentiles, QuotaUse, TenantUsage
from holdfast.protocol.errors import Conflict, HoldfastError, Unavailable
from holdfast.protocol.frames import DURATION_BUCKETS, Kind, Reason
from holdfast.protocol.levels import COORDINATING
from holdfast.protocol.messages import GroupRole
from holdfast.protocol.tenants import Tenant
from holdfast.protocol.usage import (
    GROUP_REFUSALS,
    NO_COUNTS,
    ROUTER_REFUSALS,
    WITH_KEYS,
    GroupUsage,
    KeyCounts,
    Reported,
)
from holdfast.servers.telemetry.histogram import BOUNDS_S

from ..dispatch.groups import META_GROUP
from ..meta.client import TRY_S, InternalClient
from ..meta.reporter import KeyReporter

_TOTALS_BOUNDS_MS: Final = [float(2**n) for n in range(DURATION_BUCKETS - 1)]
_HANDOVER_BOUNDS_MS: Final = [1000 * bound for bound in BOUNDS_S]

Handovers = Callable[[Sequence[int]], Awaitable[dict[int, list[list[int]]]]]
T = TypeVar("T")


class UsageAdmin:
    """Executes administrative requests for usage statistics.

    ``groups`` returns the numbers of the lock groups. ``handovers(tenants)`` fetches the tenants' hand-over latency
    histograms from the nodes.
    """

    def __init__(
        self,
        internal: InternalClient,
        reporter: KeyReporter,
        groups: Callable[[], list[int]],
        roles: Callable[[], list[GroupRole]],
        handovers: Handovers,
    ) -> None:
        self._internal = internal
        self._reporter = reporter
        self._groups = groups
        self._roles = roles
        self._handovers = handovers

    def check_level(self, what: str) -> None:
        """Raise :class:`Conflict` if the cluster has not been upgraded to the level that stores the requested data.
        ``what`` describes that data."""
        if any(role.level < COORDINATING for role in self._roles()):
            raise Conflict(f"a cluster below level {COORDINATING} does not store {what}: run 'holdfast upgrade'")

    async def tenants(self, tenants: Sequence[Tenant]) -> list[TenantUsage]:
        """Return the usage of each tenant.

        Raises :class:`Unavailable` unless every group responds, because a partial sum would lead to a wrong bill.
        """
        self.check_level("usage")
        if not tenants:
            return []
        numbers = [tenant.number for tenant in tenants]
        reported, groups, handovers = await asyncio.gather(
            self._read(META_GROUP, numbers, Reported),
            asyncio.gather(*(self._read(group, numbers, GroupUsage) for group in self._groups())),
            self._handovers(numbers),
        )
        return [
            _tenant_usage(tenant, reported[at], [group[at] for group in groups], handovers[tenant.number])
            for at, tenant in enumerate(tenants)
        ]

    async def keys(self, tenant: Tenant) -> list[KeyUsage]:
        """Return the usage of all valid API keys, followed by that of the revoked keys that are still recorded."""
        self.check_level("API key usage")
        (reported,) = await self._read(META_GROUP, [tenant.number], Reported, WITH_KEYS)
        used = {each.key: each for each in reported.keys}
        valid = [_key_usage(key.id, used.pop(key.id, None), revoked=False) for key in tenant.keys]
        return valid + [_key_usage(key, each, revoked=True) for key, each in used.items()]

    async def _read(self, group: int, tenants: list[int], kind: type[T], lease: int = 0) -> list[T]:
        try:
            if group == META_GROUP:
                # Report first, so that callers see the requests that they have just made through this router.
                await self._reporter.report(tenants, TRY_S)
            answers = await self._internal.ask_each(group, Kind.USAGE, tenants, lease=lease, wait_s=TRY_S)
            return [msgspec.convert(answers.details.get(at), kind) for at in range(len(tenants))]
        except (HoldfastError, msgspec.ValidationError) as error:
            text = f"usage would be incomplete without group {group} ({error}): see 'holdfast status' and try again"
            raise Unavailable(text) from None


def _tenant_usage(
    tenant: Tenant, reported: Reported, groups: list[GroupUsage], handovers: list[list[int]]
) -> TenantUsage:
    totals = [group.totals for group in groups]
    reads, _, _, *refusals = reported.counts
    refusals += _sums(each.refusals for each in totals)
    held, waiters, sessions = _sums(group.used for group in groups)
    used = {"held": held, "waiters": waiters, "sessions": sessions, "rate": reported.rate}
    ends = _sums(each.ends for each in totals)
    return TenantUsage(
        tenant=tenant.id,
        number=tenant.number,
        lock_ms=sum(each.lock_ms for each in totals),
        grants=sum(each.grants for each in totals),
        writes=sum(each.writes for each in totals),
        reads=reads,
        quotas={name: QuotaUse(amount, getattr(tenant.quotas, name)) for name, amount in used.items()},
        refusals=dict(zip(ROUTER_REFUSALS + GROUP_REFUSALS, refusals, strict=True)),
        ended={Reason(reason).name.lower(): count for reason, count in enumerate(ends) if count},
        wait=_percentiles(_sums(each.waits for each in totals), _TOTALS_BOUNDS_MS),
        hold=_percentiles(_sums(each.holds for each in totals), _TOTALS_BOUNDS_MS),
        handover=_percentiles(_sums(handovers), _HANDOVER_BOUNDS_MS),
    )


def _key_usage(key: str, used: KeyCounts | None, *, revoked: bool) -> KeyUsage:
    reads, writes, administration, *refusals = used.counts if used else NO_COUNTS
    addresses = [AddressUse(*seen) for seen in used.addresses.items()] if used else []
    addresses.sort(key=lambda each: -each.last_used_ms)
    last_used_ms = used.last_used_ms if used else 0
    return KeyUsage(key, revoked, last_used_ms, reads, writes, administration, sum(refusals), addresses)


def _sums(rows: Iterable[Sequence[int]]) -> list[int]:
    return [sum(column) for column in zip_longest(*rows, fillvalue=0)]


def _percentiles(buckets: list[int], bounds_ms: list[float]) -> Percentiles:
    """Return the count, median and 99th percentile of a histogram.

    The last bucket has no upper bound, so a percentile that falls into it is reported as the previous bucket's bound,
    as in Prometheus.
    """
    count = sum(buckets)
    if not count:
        return Percentiles(0, 0.0, 0.0)
    below = list(accumulate(buckets))
    p50, p99 = (bounds_ms[min(bisect_left(below, count * part), len(bounds_ms) - 1)] for part in (0.5, 0.99))
    return Percentiles(count, p50, p99)
