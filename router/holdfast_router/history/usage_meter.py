"""Reads the tenants' replicated totals, and stores the readings from which days are computed."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from holdfast_common.protocol.errors import HoldfastError, Unavailable
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.history import (
    Failure,
    FindOwners,
    FindRecords,
    Owner,
    Record,
    RecordKind,
    RecordPage,
    Write,
)
from holdfast_common.protocol.tenants import OPERATOR, Tenant
from holdfast_common.protocol.usage import TENANTS_PER_READ_MAX

from ..admin.usage import UsageAdmin
from ..meta.directory import Directory
from .days import LATE_MS
from .readings import (
    DAY_MS,
    HOUR_MS,
    Midnight,
    Reading,
    decode_midnight,
    decode_reading,
    deletion_key,
    midnight_key,
    start_of_day,
)
from .recorders import COURIER, Recorders
from .scope import owner_of

PAUSE_S: Final = 0.02
"""The pause after each batch of tenants, in which the servers have only their other work."""
REPEAT_MS: Final = 30 * DAY_MS
"""The age at which an unchanged reading is stored again, because the old one will expire."""
LAST_READING_S: Final = 4.0
"""The longest time for which a deletion waits for its reading."""
BASELINE_ATTEMPTS: Final = 40
BASELINE_PAUSE_S: Final = 0.25
OWNERS_PER_QUERY: Final = 1000

log = logging.getLogger("holdfast.router")


class UsageMeter:
    """Takes the readings. :meth:`read_due` is a duty of the courier."""

    def __init__(self, directory: Directory, usage: UsageAdmin, recorders: Recorders) -> None:
        self._directory = directory
        self._usage = usage
        self._recorders = recorders
        self._hours: dict[int, int] = {}
        """The hour in which this router last read each pool."""
        self._stored: dict[tuple[RecordKind, int], Reading] = {}
        """The last reading that this router has stored, by kind and tenant."""
        self._ended_hour = 0

    async def read(self, tenants: Sequence[Tenant], *, is_partial: bool) -> list[Reading]:
        """Read up to ``TENANTS_PER_READ_MAX`` tenants. Raise ``Unavailable`` or ``Conflict``."""
        totals = await self._usage.billed_totals([tenant.number for tenant in tenants])
        now_ms, restored_ms = self._directory.cluster_clock.now_ms(), self._directory.restored_ms
        return [Reading(now_ms, restored_ms, totals[each.number], each.id, each.pool, is_partial) for each in tenants]

    async def read_current(self, tenants: Sequence[Tenant]) -> list[Reading]:
        """Like :meth:`read`, but make the routers report first."""
        is_complete = await self._usage.collect_reports([tenant.number for tenant in tenants])
        return await self.read(tenants, is_partial=not is_complete)

    async def read_last(self, tenant: Tenant) -> None:
        """Store a reading of a tenant that is about to be deleted. If that fails, its last hourly reading counts."""
        if not self._recorders.able:
            return
        try:
            async with asyncio.timeout(LAST_READING_S):
                (reading,), _ = await asyncio.gather(self.read_current([tenant]), self._find_recorders())
                last = replace(reading, is_last=True, display=tenant.display)
                await self._store(RecordKind.USAGE, {owner_of(tenant): last}, deletion_key(tenant.id))
        except (HoldfastError, TimeoutError) as error:
            log.warning("could not record the last usage of a tenant", extra={"tenant": tenant.id, "why": repr(error)})

    async def _find_recorders(self) -> None:
        if not self._recorders.working:
            await self._recorders.probe()

    @property
    def needs_baseline(self) -> bool:
        """Whether the cluster has just been restored, and this router has not read it yet."""
        age_ms = self._directory.cluster_clock.now_ms() - self._directory.restored_ms
        return age_ms < HOUR_MS and not self._hours and bool(self._recorders.able)

    async def read_due(self) -> None:
        """Read each pool that has not been read in this hour. What fails is tried again in the next round.

        After a restore, it is tried again sooner, because the usage before the first reading counts on no day.
        """
        for _ in range(BASELINE_ATTEMPTS):
            await self._find_recorders()
            await self._read_due()
            if not self.needs_baseline:
                return
            await asyncio.sleep(BASELINE_PAUSE_S)

    async def _read_due(self) -> None:
        if not self._directory.is_fresh or not self._recorders.working:
            return
        hour = self._directory.cluster_clock.now_ms() // HOUR_MS
        for pool in self._directory.pools:
            if self._hours.get(pool.number) != hour:
                with suppress(HoldfastError):
                    await self._read_pool(pool.number)
                    self._hours[pool.number] = hour
        if self._ended_hour != hour:
            with suppress(HoldfastError):
                await self._keep_ended_readings()
                self._ended_hour = hour

    async def _read_pool(self, pool: int) -> None:
        """Store a day's first readings for good, and later ones as hourly readings."""
        now_ms, restored_ms = self._directory.cluster_clock.now_ms(), self._directory.restored_ms
        tenants = [each for each in self._directory.tenants.values() if each.pool == pool and each.number != OPERATOR]
        last = await self._last_midnight(pool, now_ms)
        if last is None:  # The history is new, or has been lost.
            self._stored = {key: each for key, each in self._stored.items() if each.pool != pool}
        is_first = last is None or last.restored_ms != restored_ms or last.at_ms < start_of_day(now_ms)
        # If the clock was set back over midnight, the day begins again. Its new readings must precede the old ones.
        begins_again = not is_first and now_ms % DAY_MS < LATE_MS and self._hours.get(pool) == now_ms // HOUR_MS - 1
        kind = RecordKind.USAGE if is_first or begins_again else RecordKind.HOURLY_USAGE
        is_partial = not await self._usage.collect_reports([tenant.number for tenant in tenants])
        for start in range(0, len(tenants), TENANTS_PER_READ_MAX):
            batch = tenants[start : start + TENANTS_PER_READ_MAX]
            readings = await self.read(batch, is_partial=is_partial)
            if begins_again:
                readings = [replace(each, at_ms=start_of_day(now_ms)) for each in readings]
            await self._store_changed(kind, batch, readings)
            await asyncio.sleep(PAUSE_S)
        if is_first:
            end_ms = min(max(self._directory.cluster_clock.now_ms(), now_ms), start_of_day(now_ms) + DAY_MS - 1)
            body = encode(Midnight(end_ms, restored_ms, is_partial))
            await self._write([Record(RecordKind.USAGE, OPERATOR, end_ms, body, key=midnight_key(pool))], {OPERATOR: 0})

    async def _last_midnight(self, pool: int, now_ms: int) -> Midnight | None:
        query = FindRecords(COURIER, [RecordKind.USAGE], None, 0, now_ms + 1, 1, key=midnight_key(pool))
        page = await self._recorders.query(query, RecordPage)
        return decode_midnight(page.records[0].record.body) if page.records else None

    async def _store_changed(self, kind: RecordKind, tenants: Sequence[Tenant], readings: Sequence[Reading]) -> None:
        changed = {
            owner_of(tenant): reading
            for tenant, reading in zip(tenants, readings, strict=True)
            if not any(_repeats(reading, self._stored.get((each, tenant.number))) for each in (RecordKind.USAGE, kind))
        }
        if changed:
            await self._store(kind, changed)
            self._stored.update(((kind, number), reading) for (number, _), reading in changed.items())

    async def _keep_ended_readings(self) -> None:
        """Keep for good each hourly reading that is the last before a deletion or a restore."""
        now_ms, restored_ms = self._directory.cluster_clock.now_ms(), self._directory.restored_ms
        is_restore_recent = now_ms - restored_ms < 2 * DAY_MS
        tenants, after = self._directory.tenants, (0, 0)
        self._stored = {key: each for key, each in self._stored.items() if key[1] in tenants}
        while owners := await self._recorders.query(
            FindOwners(COURIER, [RecordKind.HOURLY_USAGE], after, OWNERS_PER_QUERY), list[Owner]
        ):
            for owner in owners:
                is_deleted = owner[0] not in tenants or owner_of(tenants[owner[0]]) != owner
                if is_deleted:
                    await self._keep_last(owner, now_ms + 1, is_deleted=True)
                if is_restore_recent:
                    await self._keep_last(owner, restored_ms, is_deleted=False)
            after = owners[-1]

    async def _keep_last(self, owner: Owner, before_ms: int, *, is_deleted: bool) -> None:
        query = FindRecords(COURIER, [RecordKind.USAGE, RecordKind.HOURLY_USAGE], owner, 0, before_ms, 1)
        for found in (await self._recorders.query(query, RecordPage)).records:
            if found.record.kind == RecordKind.HOURLY_USAGE:
                reading = decode_reading(found.record.body)
                copy = replace(reading, at_ms=reading.at_ms + 1)
                await self._store(RecordKind.USAGE, {owner: copy}, deletion_key(copy.tenant) if is_deleted else "")

    async def _store(self, kind: RecordKind, readings: dict[Owner, Reading], key: str = "") -> None:
        records = [Record(kind, number, each.at_ms, encode(each), key=key) for (number, _), each in readings.items()]
        await self._write(records, dict(readings.keys()))

    async def _write(self, records: list[Record], created_ms: dict[int, int]) -> None:
        if await self._recorders.write(Write([], records, created_ms)) is not Failure.NONE:
            raise Unavailable("no recorder has confirmed the readings")


def _repeats(reading: Reading, stored: Reading | None) -> bool:
    return stored is not None and stored.counts == reading.counts and 0 <= reading.at_ms - stored.at_ms < REPEAT_MS
