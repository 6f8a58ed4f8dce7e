"""Executes ``usage.days``."""

from __future__ import annotations

import re
import time
from collections.abc import Sequence
from contextlib import suppress
from heapq import nsmallest
from typing import Final

from msgspec.structs import replace

from holdfast_common.protocol.admin.days import ListUsageDays, UsageDay, UsageDayList
from holdfast_common.protocol.admin.history import resolve_range
from holdfast_common.protocol.errors import InvalidArgument, NotFound, Throttled, Unavailable
from holdfast_common.protocol.history import FindOwners, FindRecords, Owner, Record, RecordKind, RecordPage
from holdfast_common.protocol.limits import LIST_PAGE_MAX
from holdfast_common.protocol.redact import quoted
from holdfast_common.protocol.security.permissions import check_permission
from holdfast_common.protocol.tenants import OPERATOR, KeyRole, Principal, Tenant
from holdfast_common.protocol.usage import TENANTS_PER_READ_MAX

from ..meta.directory import Directory
from ..turns import Lane, loop_turns
from .days import Day, compute_days
from .readings import (
    DAY_MS,
    Midnight,
    Reading,
    decode_midnight,
    decode_reading,
    deletion_key,
    midnight_key,
    start_of_day,
)
from .recorders import Recorders
from .scope import owner_of, scope_of
from .usage_meter import UsageMeter

DEFAULT_RANGE_MS: Final = 30 * DAY_MS
PAGE_S: Final = 2.0
"""The time after which a page starts no further tenant. Each needs a few round trips to the recorder."""
_KINDS: Final[list[int]] = [RecordKind.USAGE, RecordKind.HOURLY_USAGE]
_CURSOR: Final = re.compile(r"([0-9]{1,15})\.([0-9]{1,15})\.([0-9]{1,15})")
"""The number and the creation time of the next tenant, and the earliest start of its next day."""


class DayReader:
    def __init__(self, directory: Directory, recorders: Recorders, meter: UsageMeter) -> None:
        self._directory = directory
        self._recorders = recorders
        self._meter = meter

    async def list_days(self, principal: Principal, request: ListUsageDays) -> UsageDayList:
        check_permission(principal, KeyRole.READ, "")
        now_ms = self._directory.cluster_clock.now_ms()
        since_ms, until_ms = resolve_range(request.since_ms, request.until_ms, now_ms, DEFAULT_RANGE_MS)
        first, first_day_ms = _parse_cursor(request.cursor)
        owners = [each for each in await self._owners(principal, request.tenant, first) if each >= first]
        owners, rest = owners[:TENANTS_PER_READ_MAX], owners[TENANTS_PER_READ_MAX:]
        tenants = [each for owner in owners if (each := self._tenant(owner))]
        current = await self._read_current(tenants)
        search = _Search(self._directory, self._recorders, principal.tenant, range(start_of_day(since_ms), until_ms))
        days, cursor = await self._page(search, owners, current, (first, first_day_ms), request.limit)
        return UsageDayList(days, cursor or (_cursor(rest[0]) if rest else ""))

    async def _page(
        self, search: _Search, owners: list[Owner], current: dict[Owner, Reading], start: tuple[Owner, int], limit: int
    ) -> tuple[list[UsageDay], str]:
        """Return the days of these tenants from ``start`` on, and a cursor if there are more."""
        days: list[UsageDay] = []
        deadline = time.monotonic() + PAGE_S
        for owner in owners:
            if owner != owners[0] and time.monotonic() > deadline:
                return days, _cursor(owner)
            try:
                found = await search.days_of(owner, self._tenant(owner), current.get(owner))
            except Throttled:
                if owner == owners[0]:
                    raise
                return days, _cursor(owner)
            for start_ms, day in found.items():
                if (owner, start_ms) >= start:
                    if len(days) == limit:
                        return days, _cursor(owner, start_ms)
                    days.append(day)
        return days, ""

    async def _owners(self, principal: Principal, tenant_id: str, first: Owner) -> list[Owner]:
        """Return the tenants that the caller has selected and may see, in order. Of all tenants, return a page."""
        if principal.tenant == OPERATOR and tenant_id:
            tenant = self._directory.find_tenant(tenant_id)
            if tenant is None or tenant.number != OPERATOR:
                return await self._owners_of_id(tenant_id, tenant)
        scope = scope_of(self._directory, principal, tenant_id, allow_all=True)
        if scope.tenant is not None:
            return [owner_of(scope.tenant)]
        limit = TENANTS_PER_READ_MAX + 1
        stored = await self._recorders.query(FindOwners(OPERATOR, _KINDS, first, limit), list[Owner])
        numbers = nsmallest(limit + 1, (each for each in self._directory.tenants if each >= max(first[0], 1)))
        owners = {first, *stored, *(owner_of(self._directory.tenants[number]) for number in numbers)}
        return sorted(each for each in owners if each[0] != OPERATOR)

    async def _owners_of_id(self, tenant_id: str, current: Tenant | None) -> list[Owner]:
        """Return all tenants that have had an id, in order."""
        until_ms = self._directory.cluster_clock.now_ms() + DAY_MS
        query = FindRecords(OPERATOR, [RecordKind.USAGE], None, 0, until_ms, LIST_PAGE_MAX, key=deletion_key(tenant_id))
        page = await self._recorders.query(query, RecordPage)
        owners = {(each.record.tenant, each.created_ms) for each in page.records}
        if current is not None:
            owners.add(owner_of(current))
        if not owners:
            raise NotFound(f"there is no tenant {tenant_id!r}")
        return sorted(owners)

    def _tenant(self, owner: Owner) -> Tenant | None:
        tenant = self._directory.tenants.get(owner[0])
        return tenant if tenant is not None and owner_of(tenant) == owner else None

    async def _read_current(self, tenants: Sequence[Tenant]) -> dict[Owner, Reading]:
        """Read the present totals. While a group is unavailable, the stored days must remain readable."""
        current: dict[Owner, Reading] = {}
        for pool in sorted({tenant.pool for tenant in tenants}):
            members = [tenant for tenant in tenants if tenant.pool == pool]
            with suppress(Unavailable):
                current.update(zip(map(owner_of, members), await self._meter.read_current(members), strict=True))
        return current


class _Search:
    """The queries of one request."""

    def __init__(self, directory: Directory, recorders: Recorders, caller: int, range_ms: range) -> None:
        self._recorders = recorders
        self._caller = caller
        self._range_ms = range_ms
        self._day_before_ms = max(range_ms.start - DAY_MS, 0)
        self._now_ms = directory.cluster_clock.now_ms()
        self._midnights: dict[int, list[Midnight]] = {}

    async def days_of(self, owner: Owner, tenant: Tenant | None, current: Reading | None) -> dict[int, UsageDay]:
        """Return a tenant's days by their start. ``tenant`` is None if it has been deleted."""
        readings = await self._daily(owner)
        if current is not None:
            readings.append(current)
        else:
            latest = await self._latest(owner, _KINDS, self._now_ms + DAY_MS)
            readings += latest
            readings += (replace(each, at_ms=self._now_ms, is_partial=True) for each in latest if tenant)
        if not readings and tenant is not None:
            raise Unavailable(f"tenant {tenant.id} has no stored usage, and its groups do not respond: try again")
        if not readings:
            return {}
        last = readings[-1]
        midnights = await self._midnights_of(last.pool)
        await loop_turns().wait(self._caller, len(readings) + len(midnights), Lane.BULK)
        days = compute_days(readings, midnights, owner[1], self._range_ms, is_open=tenant is not None)
        return {start_ms: _usage_day(owner, tenant, last, start_ms, day) for start_ms, day in days.items()}

    async def _latest(self, owner: Owner, kinds: list[int], before_ms: int) -> list[Reading]:
        page = await self._recorders.query(FindRecords(self._caller, kinds, owner, 0, before_ms, 1), RecordPage)
        return [decode_reading(each.record.body) for each in page.records]

    async def _daily(self, owner: Owner) -> list[Reading]:
        """Return the last reading before the range, and those through it.

        Queries are most of a bill's cost. One is enough if the tenant is new, or was active just before the range.
        """
        start_ms = self._range_ms.start
        since_ms = self._day_before_ms if owner[1] < start_ms else 0
        records = await self._through_range(since_ms, owner)
        before = sum(each.at_ms < start_ms for each in records)
        earlier = await self._latest(owner, [RecordKind.USAGE], since_ms) if since_ms and not before else []
        return earlier + [decode_reading(each.body) for each in records[max(before - 1, 0) :]]

    async def _midnights_of(self, pool: int) -> list[Midnight]:
        if pool not in self._midnights:
            # Without the day before, the first reading after an idle time would look late.
            records = await self._through_range(self._day_before_ms, None, midnight_key(pool))
            self._midnights[pool] = [decode_midnight(each.body) for each in records]
        return self._midnights[pool]

    async def _through_range(self, since_ms: int, owner: Owner | None, key: str = "") -> list[Record]:
        """Return the records from ``since_ms`` until after the end of the range's last day."""
        end_ms = start_of_day(min(self._range_ms.stop - 1, self._now_ms)) + DAY_MS
        limit = min(max(end_ms - self._range_ms.start, 0) // DAY_MS + 5, LIST_PAGE_MAX)
        query = FindRecords(
            self._caller, [RecordKind.USAGE], owner, since_ms, self._now_ms + 1, limit, key=key, oldest_first=True
        )
        records: list[Record] = []
        while True:
            page = await self._recorders.query(query, RecordPage)
            records += (each.record for each in page.records)
            if not page.has_more or page.records[-1].record.at_ms >= end_ms:
                return records
            query = replace(query, after=page.records[-1].position)


def _usage_day(owner: Owner, tenant: Tenant | None, last: Reading, start_ms: int, day: Day) -> UsageDay:
    number, created_ms = owner
    lock_ms, grants, writes, reads = day.counts
    display = tenant.display if tenant else last.display or last.tenant
    date = time.strftime("%Y-%m-%d", time.gmtime(start_ms // 1000))
    return UsageDay(
        tenant=last.tenant,
        number=number,
        created_ms=created_ms,
        display=display,
        deleted=tenant is None,
        day=date,
        from_ms=day.from_ms,
        to_ms=day.to_ms,
        lock_ms=lock_ms,
        grants=grants,
        writes=writes,
        reads=reads,
        flags=sorted(day.flags),
    )


def _cursor(owner: Owner, start_ms: int = 0) -> str:
    return f"{owner[0]}.{owner[1]}.{start_ms}"


def _parse_cursor(cursor: str) -> tuple[Owner, int]:
    match = _CURSOR.fullmatch(cursor or "0.0.0")
    if match is None:
        raise InvalidArgument(f"cursor must be the cursor of the previous page, got {quoted(cursor)}")
    return (int(match[1]), int(match[2])), int(match[3])
