"""Usage totals per tenant and API key, summed from router reports. The meta machine keeps them from level 4 on."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from operator import attrgetter, itemgetter
from typing import Final

import msgspec

from holdfast_common.protocol.frames import decoder
from holdfast_common.protocol.limits import TOKEN_MAX
from holdfast_common.protocol.tenants import Tenant
from holdfast_common.protocol.usage import (
    ADDRESSES_MAX,
    NO_COUNTS,
    REPORT_EVERY_MS,
    REPORTERS_MAX,
    REVOKED_KEYS_MAX,
    ZERO_CAUSE_COUNTS,
    ZERO_QUOTA_COUNTS,
    CallRouterReport,
    CallTenantReport,
    CauseCounts,
    Counts,
    FullRouterReport,
    FullTenantReport,
    KeyCounts,
    QuotaCounts,
    ReportedUsage,
    RouterReport,
    TenantReport,
)

from ..failures import attribute

RATE_VALID_MS: Final = REPORT_EVERY_MS * 3 // 2
"""How long a reported rate stays valid. Rates must expire, because routers do not report idle tenants."""


# Stored by position. Any change to the fields needs a new level.
class _Row(msgspec.Struct, array_like=True, frozen=True):
    """One tenant's usage. Rows are immutable, because a snapshot in progress may still have to encode them."""

    tenant: int
    counts: Counts = NO_COUNTS
    """The totals of all keys that the tenant has ever had."""
    keys: list[KeyCounts] = []
    rates: dict[str, tuple[int, int]] = {}
    """For each router, the operations per second and the group clock time at which that rate expires."""
    refusals: CauseCounts = ZERO_CAUSE_COUNTS
    """The rejections that are not counted for a key. Snapshots omit the field until there is one, from level 5 on."""
    quota_refusals: QuotaCounts = ZERO_QUOTA_COUNTS
    """The calls that failed with ``QuotaExceeded``. Snapshots omit this field and the next until there is one, from
    level 10 on."""
    quota_refusals_by_key: dict[str, int] = {}

    def stored(self) -> object:
        """Return the row without the last fields that are unused, and that lower levels do not have."""
        if any(self.quota_refusals):
            return self
        return msgspec.structs.astuple(self)[: -2 if any(self.refusals) else -3]


_decode_reporters = decoder(dict[str, int])
_decode_row = decoder(_Row)


class KeyUse:
    def __init__(self) -> None:
        self._last_seq_by_router: dict[str, int] = {}
        """The sequence number of each router's latest report. The router that has gone longest without reporting comes
        first."""
        self._rows: dict[int, _Row] = {}
        self.rates_until_ms = 0
        """The group clock time by which all reported rates have expired. Not replicated."""

    def add(
        self, report: RouterReport | FullRouterReport | CallRouterReport, tenants: Mapping[int, Tenant], clock_ms: int
    ) -> None:
        """Add a router's report. A duplicate report is ignored."""
        if report.seq <= self._last_seq_by_router.get(report.router, 0):
            return
        self._last_seq_by_router.pop(report.router, None)
        self._last_seq_by_router[report.router] = report.seq
        if len(self._last_seq_by_router) > REPORTERS_MAX:
            del self._last_seq_by_router[next(iter(self._last_seq_by_router))]
        for tenant_report in report.tenants:
            if tenant_report.tenant in tenants:
                try:
                    self._add(report.router, tenant_report, tenants[tenant_report.tenant], clock_ms)
                except Exception as error:
                    attribute(error, tenant_report.tenant)
                    raise

    def _add(self, router: str, report: TenantReport, tenant: Tenant, clock_ms: int) -> None:
        """Add a router's counts and request rate to a tenant's usage, and prune old revoked keys and expired rates."""
        row = self._rows.get(report.tenant) or _Row(report.tenant)
        counts, keys = row.counts, {each.key: each for each in row.keys}
        for new in report.keys:
            counts = _sum(counts, new.counts)
            keys[new.key] = _merge_key_counts(keys[new.key], new) if new.key in keys else new
        valid = [keys.pop(key.id) for key in tenant.keys if key.id in keys]
        revoked = sorted(keys.values(), key=attrgetter("last_used_ms"))[-REVOKED_KEYS_MAX:]
        rates = {
            each: rate for each, rate in row.rates.items() if rate[1] > clock_ms and each in self._last_seq_by_router
        }
        self.rates_until_ms = clock_ms + RATE_VALID_MS
        rates[router] = (report.rate, self.rates_until_ms)
        refusals = _sum(row.refusals, report.refusals) if isinstance(report, FullTenantReport) else row.refusals
        quota_refusals, by_key = row.quota_refusals, row.quota_refusals_by_key.copy()
        if isinstance(report, CallTenantReport):
            for key_id, refused in report.quota_refusals.items():
                quota_refusals = _sum(quota_refusals, refused)
                by_key[key_id] = min(by_key.get(key_id, 0) + sum(refused), TOKEN_MAX)
        kept = valid + revoked
        by_key = {each.key: by_key[each.key] for each in kept if by_key.get(each.key)}
        self._rows[report.tenant] = _Row(report.tenant, counts, kept, rates, refusals, quota_refusals, by_key)

    def remove(self, tenant: int) -> None:
        self._rows.pop(tenant, None)

    def tenant_usage(self, tenant: int, clock_ms: int, *, with_keys: bool) -> ReportedUsage:
        row = self._rows.get(tenant) or _Row(tenant)
        rate = sum(rate for rate, until_ms in row.rates.values() if until_ms > clock_ms)
        keys, by_key = (row.keys, row.quota_refusals_by_key) if with_keys else ([], {})
        return ReportedUsage(row.counts, rate, keys, row.refusals, row.quota_refusals, by_key)

    def rows(self) -> tuple[int, Iterator[object]]:
        """Return the number of snapshot rows, and the rows. They are built lazily, but show the state at this call."""
        rows = list(self._rows.values())
        stored = (row.stored() for row in rows)
        return 1 + len(rows), chain([self._last_seq_by_router.copy()], stored)

    @classmethod
    def from_rows(cls, chunks: Iterable[bytes]) -> KeyUse:
        """Rebuild the state from the individually encoded :meth:`rows`. :meth:`load_row` can add all but the first."""
        reporters, *rows = chunks
        key_use = cls()
        key_use._last_seq_by_router = _decode_reporters(reporters)
        for row in rows:
            key_use.load_row(row)
        return key_use

    def load_row(self, chunk: bytes) -> None:
        row = _decode_row(chunk)
        self._rows[row.tenant] = row
        self.rates_until_ms = max([self.rates_until_ms, *(until_ms for _, until_ms in row.rates.values())])


def _sum(one: Counts, other: Counts) -> Counts:
    return tuple(min(a + b, TOKEN_MAX) for a, b in zip(one, other, strict=True))


def _merge_key_counts(old: KeyCounts, new: KeyCounts) -> KeyCounts:
    addresses = old.addresses | {
        host: max(used_ms, old.addresses.get(host, 0)) for host, used_ms in new.addresses.items()
    }
    latest = sorted(addresses.items(), key=itemgetter(1))[-ADDRESSES_MAX:]
    return KeyCounts(old.key, _sum(old.counts, new.counts), dict(latest))
