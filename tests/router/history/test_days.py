"""The days add up to the totals, whatever happens to couriers, clocks and clusters."""

from __future__ import annotations

import csv
import io
import random
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from holdfast_common.protocol.admin.days import ListUsageDays, UsageDay, csv_file, csv_rows
from holdfast_common.protocol.errors import InvalidArgument, Unavailable
from holdfast_common.protocol.messages import NO_TABLE, MetaRecord
from holdfast_router.history import usage_meter
from holdfast_router.history.usage_days import DayReader
from holdfast_router.history.usage_meter import UsageMeter
from holdfast_router.meta.directory import Directory
from tests.router.history.store import DAY, HOUR, MINUTE, START, THE_OPERATOR, Store
from tests.support.tenants import TENANTS


class World:
    """A cluster whose only usage is grants. It begins at noon on 1 August, with the new tenant 1."""

    def __init__(self, store: Store) -> None:
        self.store: Any = store
        self.directory = Directory(lambda: 0.0)
        self.directory.cluster_clock = self.store
        self.directory.apply_record(MetaRecord(1, "cluster", (), (), NO_TABLE, TENANTS[:1]))
        self.directory.fresh_until = 1.0
        self.grants: Counter[int] = Counter()
        self.have_routers_reported = self.have_groups_leaders = True
        store.time_ms = START + 12 * HOUR
        self.create(1)
        self.courier = self.new_courier()

    def create(self, number: int, age_ms: int = 0) -> None:
        created_ms = self.store.time_ms - age_ms
        self.directory.tenants[number] = replace(TENANTS[1], number=number, id=f"t{number}", created_ms=created_ms)

    def new_courier(self) -> UsageMeter:
        usage: Any = self
        return UsageMeter(self.directory, usage, self.store)

    async def collect_reports(self, tenants: list[int]) -> bool:
        return self.have_routers_reported

    async def billed_totals(self, tenants: list[int]) -> dict[int, tuple[int, ...]]:
        if not self.have_groups_leaders:
            raise Unavailable("no leader")
        return {number: (0, self.grants[number], 0, 0) for number in tenants}

    async def at(self, day: int, hours: float = 0, *, used: int = 0) -> None:
        """Count grants of tenant 1, and then run the courier at this time of August."""
        self.grants[1] += used
        self.store.time_ms = START + (day - 1) * DAY + int(hours * HOUR) + 2000
        await self.courier.read_due()

    async def restore(self, grants: int) -> None:
        self.directory.restored_ms = self.store.time_ms = self.store.time_ms + MINUTE
        self.grants[1], self.courier = grants, self.new_courier()
        await self.courier.read_due()

    async def days(self, **fields: Any) -> list[UsageDay]:
        reader, request = DayReader(self.directory, self.store, self.courier), ListUsageDays(**{"since_ms": 1} | fields)
        self.store.time_ms += 1
        days: list[UsageDay] = []
        while True:
            page = await reader.list_days(THE_OPERATOR, request)
            assert len(page.days) <= request.limit
            days += page.days
            if not page.cursor:
                return days
            request = replace(request, cursor=page.cursor)

    async def summary(self, **fields: Any) -> list[str]:
        return [" ".join([each.day[5:], str(each.grants), *each.flags]) for each in await self.days(**fields)]


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    monkeypatch.setattr(usage_meter, "PAUSE_S", 0)
    with closing(Store(tmp_path)) as store:
        yield World(store)


async def test_first_day_starts_at_the_creation_and_today_is_current(world: World) -> None:
    world.grants[1] = 3
    assert await world.summary() == ["08-01 3 open"]
    await world.at(1, 13, used=2)
    await world.at(2, used=5)
    world.grants[1] += 7
    assert await world.summary() == ["08-01 10", "08-02 7 open"]
    first, second = await world.days()
    assert (first.from_ms, first.to_ms) == (START + 12 * HOUR, second.from_ms)
    assert await world.summary(until_ms=START + DAY) == await world.summary(until_ms=START + 1) == ["08-01 10"]
    assert await world.summary(since_ms=START + DAY) == ["08-02 7 open"]
    assert await world.summary(since_ms=START + 50 * DAY, until_ms=START + 60 * DAY) == []


async def test_idle_days_store_no_readings_and_are_no_gap(world: World) -> None:
    await world.at(2, used=1)
    written = world.store.records_written
    for day in range(3, 7):
        await world.at(day)
    assert world.store.records_written - written == 4
    world.courier = world.new_courier()
    await world.at(6, 9, used=4)
    await world.at(7)
    assert await world.summary() == ["08-01 1", "08-06 4", "08-07 0 open"]
    assert await world.summary(since_ms=START + 5 * DAY, until_ms=START + 6 * DAY) == ["08-06 4"]


async def test_range_has_the_same_days_after_active_and_idle_days(world: World) -> None:
    for day, used in enumerate([1, 2, 0, 0, 0, 3, 4, 0, 5], start=2):
        await world.at(day, used=used)
    days = await world.summary()
    for day in range(1, 11):
        assert await world.summary(since_ms=START + (day - 1) * DAY) == [
            each for each in days if each >= f"08-{day:02}"
        ]


@pytest.mark.parametrize("since_ms", [1, START + 2 * DAY])
async def test_new_or_active_tenant_needs_one_query(world: World, since_ms: int) -> None:
    for day in (2, 3, 4):
        await world.at(day, used=1)
    with patch.object(world.store, "query", wraps=world.store.query) as query:
        await world.days(since_ms=since_ms)
    assert sum(getattr(call.args[0], "owner", None) is not None for call in query.call_args_list) == 1


async def test_usage_from_before_the_history_counts_on_the_day_of_the_creation(world: World) -> None:
    world.create(1, age_ms=90 * DAY)
    await world.at(1, 12, used=1000)
    await world.at(2, used=5)
    assert await world.summary(since_ms=START - DAY) == ["07-31 0 gap", "08-01 5 gap", "08-02 0 open"]
    assert (await world.summary())[0] == "05-03 1000 gap"


@pytest.mark.parametrize("part", ["groups", "recorders"])
async def test_outage_over_midnight_moves_usage_and_flags_the_days(world: World, part: str) -> None:
    await world.at(2, used=1)
    world.have_groups_leaders, world.store.working = part != "groups", [] if part == "recorders" else [1]
    await world.at(3, used=2)
    await world.at(4, used=4)
    world.have_groups_leaders, world.store.working = True, [1]
    await world.at(4, 0.5, used=8)
    await world.at(5, used=16)
    assert await world.summary() == ["08-01 1", "08-02 14 gap", "08-03 0 gap", "08-04 16 gap", "08-05 0 open"]


async def test_day_begins_again_after_the_clock_was_set_back_over_midnight(world: World) -> None:
    await world.at(2, used=1)
    await world.at(1, 23, used=2)
    await world.at(2, 0.001, used=4)
    await world.at(3, used=8)
    assert await world.summary() == ["08-01 7", "08-02 8", "08-03 0 open"]


async def test_missing_report_flags_both_days(world: World) -> None:
    world.have_routers_reported = False
    await world.at(2, used=1)
    world.have_routers_reported = True
    await world.at(3, used=1)
    assert await world.summary() == ["08-01 1 partial", "08-02 1 partial", "08-03 0 open"]


async def test_stored_days_are_readable_while_a_group_has_no_leader(world: World) -> None:
    await world.at(2, used=1)
    await world.at(2, 1, used=2)
    world.have_groups_leaders = False
    assert await world.summary() == ["08-01 1", "08-02 2 open partial"]


async def test_restore_starts_a_new_baseline_and_keeps_the_last_hourly_reading(world: World) -> None:
    await world.at(2, used=100)
    await world.at(2, 5, used=200)
    await world.restore(grants=50)
    for day in (3, 4, 5, 6):
        await world.at(day, used=7 if day == 3 else 0)
    assert await world.summary() == ["08-01 100", "08-02 207 restored", "08-06 0 open"]


async def test_deleted_tenant_keeps_its_days_with_or_without_a_last_reading(world: World) -> None:
    world.create(2)
    await world.at(1, 12)
    world.grants[2] = 5
    await world.at(1, 13, used=1)
    world.grants.update({1: 2, 2: 2})
    world.store.time_ms += MINUTE
    await world.courier.read_last(world.directory.tenants[1])
    del world.directory.tenants[1], world.directory.tenants[2]
    for day in (2, 3, 4, 5):
        await world.at(day)
    assert await world.summary() == ["08-01 3", "08-01 5 gap"]
    assert [(each.tenant, each.deleted) for each in await world.days(tenant="t2")] == [("t2", True)]


async def test_reused_id_lists_the_days_of_each_tenant_that_had_it(world: World) -> None:
    for number in (2, 3):
        world.grants[number - 1] = number - 1
        world.store.time_ms += MINUTE
        await world.courier.read_last(earlier := world.directory.tenants.pop(number - 1))
        later = replace(earlier, number=number, created_ms=world.store.time_ms)
        world.directory.apply_record(MetaRecord(number, "cluster", (), (), NO_TABLE, (TENANTS[0], later)))
    world.grants[3] = 3
    days = await world.days(tenant="t1", limit=1)
    assert [(each.grants, each.deleted) for each in days] == [(1, True), (2, True), (3, False)]


@pytest.mark.parametrize("seed", range(5))
async def test_days_add_up_with_two_couriers_outages_and_clock_steps(world: World, seed: int) -> None:
    chance = random.Random(seed)
    couriers = [world.new_courier(), world.new_courier()]
    for _ in range(150):
        world.grants[1] += chance.choice([0, 0, 0, chance.randrange(100)])
        world.store.time_ms += chance.choice([MINUTE, HOUR, 5 * HOUR, 5 * HOUR, -3 * HOUR, DAY])
        if chance.random() < 0.1:
            couriers[0] = world.new_courier()
        for courier in chance.sample(couriers, chance.randrange(3)):
            await courier.read_due()
    days = await world.days()
    assert sum(each.grants for each in days) == world.grants[1]
    assert min(each.grants for each in days) >= 0
    middle_ms = START + 10 * DAY
    halves = [*await world.days(until_ms=middle_ms), *await world.days(since_ms=middle_ms)]
    assert [(each.day, each.grants) for each in halves] == [(each.day, each.grants) for each in days]


async def test_pages_list_every_day_of_every_tenant_once(world: World) -> None:
    for number in range(2, 231):
        world.create(number)
    world.grants.update(range(1, 231))
    await world.at(2)
    for number in range(90, 210):
        del world.directory.tenants[number]
    days = await world.days()
    assert [each.number for each in days if each.grants] == list(range(1, 231))
    assert [(each.number, each.day) for each in await world.days(limit=77)] == [(e.number, e.day) for e in days]
    with pytest.raises(InvalidArgument, match="cursor must be"):
        await world.days(cursor="1.2")


async def test_evicted_days_are_flagged_and_still_add_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage_meter, "PAUSE_S", 0)
    with closing(Store(tmp_path, 1 << 20)) as store:
        world = World(store)
        for number in range(2, 21):
            world.create(number)
        for day in range(2, 41):
            world.grants.update(range(1, 21))
            await world.at(day)
        days = [each for each in await world.days() if each.number == 1]
    assert (sum(each.grants for each in days), days[0].flags, days[-2].flags) == (39, ["gap"], [])
    assert all(each.grants == 1 or each.flags for each in days)


@pytest.mark.parametrize(
    ("display", "cell"),
    [
        ("=1+1", "'=1+1"), (" @SUM(A1)", "' @SUM(A1)"), ("-2", "'-2"), ("\t+2", "'\t'+2"), ("a;=1", "a;'=1"),
        ("'a", "''a"), ('a, "b"\r\nc', 'a, "b"\r\nc'), ("Müller 株式会社", "Müller 株式会社"),
    ],
)  # fmt: skip
def test_text_in_the_csv_stays_text(display: str, cell: str) -> None:
    day = UsageDay("shop", 1, 2, display, False, "2026-08-01", 3, 4, 5, 6, 7, 8, ["gap", "open"])
    content = csv_file([csv_rows([day])])
    (row,) = csv.DictReader(io.StringIO(content.decode("utf-8-sig"), newline=""))
    assert (row["display"], row["day"], row["grants"], row["flags"]) == (cell, "2026-08-01", "6", "gap open")
    assert content.startswith(b"\xef\xbb\xbf") != display.isascii()
