"""The windows of ``once`` with a time zone, an offset or a tolerance."""

from __future__ import annotations

import asyncio
import math
import random
import re
from datetime import UTC, datetime, timedelta, timezone
from typing import Any
from zoneinfo import ZoneInfo

import pytest

import holdfast
import holdfast.sync
from holdfast import Client
from holdfast.testing import Simulation, SyncSimulation
from tests.support.sampling import mostly_long

from .wire import Wire

HOUR, DAY = 3600, 86400


def at(local: str, zone: str = "Europe/Berlin") -> float:
    return datetime.fromisoformat(local).replace(tzinfo=ZoneInfo(zone)).timestamp()


def windows(*calls: tuple[float, dict[str, Any]]) -> list[float | None]:
    """Call a job at each time with the given arguments. Return the window of each run, and None for a skipped call."""
    found: list[float | None] = []
    with SyncSimulation(start=datetime.fromtimestamp(calls[0][0], UTC)) as sim:
        for time, arguments in calls:
            sim.advance(max(time - sim.now.timestamp(), 0))
            try:
                with holdfast.sync.connect() as client, client.once("job", **arguments) as run:
                    found.append(run.window)
            except holdfast.NotDue:
                found.append(None)
    return found


def runs(times: list[float], **arguments: Any) -> list[bool]:
    return [window is not None for window in windows(*((time, arguments) for time in times))]


@pytest.mark.parametrize("retry", [False, True])
@pytest.mark.parametrize("zone", [None, "Asia/Kolkata"])
def test_hourly_timer_that_is_early_or_late_runs_each_hour_once(zone: str | None, retry: bool) -> None:
    hours = [at("2030-01-01", zone or "UTC") + hour * HOUR for hour in range(6)]
    errors = (0.001, -0.001, 20, -20, -0.002, 0)
    arguments = {"every": HOUR, "timezone": zone, "tolerance": 30, "retry": retry}
    calls = [(time, arguments) for hour, error in zip(hours, errors, strict=True) for time in (hour + error, hour + 25)]
    assert windows(*calls) == [window for hour in hours for window in (hour, None)]


@pytest.mark.parametrize("time", mostly_long(["02:30", "00:00", "01:30", "23:59"]))
@pytest.mark.parametrize(
    ("zone", "change"),
    [
        ("Europe/Berlin", "2030-03-31"),
        ("Europe/Berlin", "2030-10-27"),
        ("Europe/London", "2030-03-31"),
        ("America/Havana", "2024-03-10"),  # midnight does not exist
        ("America/Havana", "2024-11-03"),  # midnight exists twice
        ("America/Santiago", "2024-04-06"),  # the last hour exists twice
        ("Australia/Lord_Howe", "2024-10-06"),  # by half an hour
    ],
)
def test_daily_job_runs_once_a_day_when_the_clocks_change(zone: str, change: str, time: str) -> None:
    middle = datetime.fromisoformat(f"{change} {time}").replace(tzinfo=ZoneInfo(zone))
    days = [middle + timedelta(days=days) for days in (-1, 0, 1, 2)]
    times = [call for day in days for call in (day.timestamp(), max(day.timestamp(), day.replace(fold=1).timestamp()))]
    assert runs(times, every=DAY, timezone=zone, tolerance=30) == [True, False] * 4


def test_record_of_a_run_outlasts_a_day_of_25_hours() -> None:
    times = [at("2030-10-27 00:00"), at("2030-10-27 23:59:59"), at("2030-10-28 00:00")]
    assert runs(times, every=DAY, timezone="Europe/Berlin") == [True, False, True]


def test_record_of_a_run_outlasts_a_window_that_began_with_a_long_tolerance() -> None:
    times = [at(time, "UTC") for time in ("2030-01-01 12:00", "2030-01-01 12:01", "2030-01-02 11:59")]
    assert runs(times, every=DAY, timezone="UTC", tolerance=DAY / 2) == [True, False, False]


@pytest.mark.parametrize("every", [900, HOUR])
@pytest.mark.parametrize("day", ["2030-03-31", "2030-10-27"])
def test_short_windows_keep_their_length_when_the_clocks_change(day: str, every: int) -> None:
    starts = [at(f"{day} 01:00") + seconds for seconds in range(0, 4 * HOUR, every)]
    arguments = {"every": every, "timezone": ZoneInfo("Europe/Berlin")}
    calls = [(time, arguments) for start in starts for time in (start, start + every - 1)]
    assert windows(*calls) == [window for start in starts for window in (start, None)]


@pytest.mark.long
@pytest.mark.parametrize("minutes", [7, 45, 90, 120])
@pytest.mark.parametrize("day", ["2030-03-31", "2030-10-27"])
def test_windows_of_odd_lengths_never_go_back_when_the_clocks_change(day: str, minutes: int) -> None:
    times = [at(f"{day} 01:00") + seconds for seconds in range(0, 3 * HOUR, 600)]
    arguments = {"every": minutes * 60, "timezone": "Europe/Berlin"}
    starts = [windows((time, arguments))[0] or 0 for time in times]
    assert starts == sorted(starts)
    assert all(0 <= time - start < minutes * 60 + HOUR for time, start in zip(times, starts, strict=True))


def test_window_begins_at_the_clock_change_if_its_start_time_is_skipped() -> None:
    arguments = {"every": DAY, "timezone": "Europe/Berlin", "offset": timedelta(hours=2, minutes=30)}
    times = [at(time) for time in ("2030-03-30 02:30", "2030-03-31 01:59", "2030-03-31 03:00", "2030-04-01 02:30")]
    assert windows(*((time, arguments) for time in times)) == [times[0], None, times[2], times[3]]


def test_window_begins_at_the_first_occurrence_if_its_start_time_is_repeated() -> None:
    first = at("2030-10-27 02:30")
    times = [first - 1, first, first + 0.6 * HOUR, first + HOUR, at("2030-10-28 02:30")]
    assert runs(times, every=DAY, timezone="Europe/Berlin", offset=2.5 * HOUR) == [True, True, False, False, True]


def test_week_with_an_offset_of_four_days_begins_on_monday() -> None:
    arguments = {"every": timedelta(weeks=1), "timezone": "Europe/Berlin", "offset": timedelta(days=4)}
    times = [at(time) for time in ("2030-03-27", "2030-03-31 23:59", "2030-04-01")]
    assert windows(*((time, arguments) for time in times)) == [at("2030-03-25"), None, at("2030-04-01")]


@pytest.mark.parametrize("retry", [False, True])
@pytest.mark.parametrize("time", mostly_long(["00:00", "01:30", "09:00", "21:00"]))
@pytest.mark.parametrize("zone", ["Europe/Berlin", "America/New_York", "UTC"])
@pytest.mark.usefixtures("long_plain_periods")
def test_hosts_with_and_without_the_time_zone_run_a_job_once_a_day(zone: str, time: str, retry: bool) -> None:
    old = {"every": DAY, "retry": retry}
    new = old | {"timezone": zone, "tolerance": 30}
    orders = [(old, old), (old, new), (new, old), (old, new), (new, new)]
    calls = [
        (at(f"2030-07-0{day} {time}", zone) + seconds, arguments)
        for day, order in enumerate(orders, 1)
        for seconds, arguments in enumerate(order)
    ]
    assert [window is not None for window in windows(*calls)] == [True, False] * len(orders)


@pytest.mark.usefixtures("long_plain_periods")
async def test_waiting_host_with_time_zone_sees_run_of_host_without_time_zone(
    sim: Simulation, client: Client, other: Client
) -> None:
    await sim.advance(12 * HOUR)
    run = await client.once("job", every=DAY, retry=True).acquire()
    waiting = asyncio.create_task(other.once("job", every=DAY, timezone="America/New_York", wait=60).acquire())
    await sim.advance()
    await run.done()
    with pytest.raises(holdfast.NotDue):
        await waiting


@pytest.mark.parametrize("retry", [False, True])
@pytest.mark.parametrize(
    "old",
    [
        {"every": DAY},
        {"every": DAY, "tolerance": 30},
        {"every": DAY, "tolerance": DAY / 2},
        {"every": DAY, "offset": 6 * HOUR},
        {"every": DAY, "offset": DAY - 10, "tolerance": 600},
        {"every": HOUR + 1},
        {"every": 7 * DAY, "offset": 4 * DAY, "tolerance": 30},
        {"every": 366 * DAY},
    ],
    ids=str,
)
@pytest.mark.suite("test-integration")
def test_job_takes_the_line_in_the_error_one_host_at_a_time_and_keeps_every_window(
    old: dict[str, Any], retry: bool, request: pytest.FixtureRequest
) -> None:
    with pytest.raises(holdfast.InvalidArgument, match="more than an hour needs the timezone") as caught:
        windows((at("2030-01-01"), old))
    old = old | {"retry": retry}
    new = old | dict(re.findall(r'add (\w+)="(.*)"$', str(caught.value)))
    request.getfixturevalue("long_plain_periods")

    rng, every, tolerance = random.Random(str(old)), old["every"], old.get("tolerance", 0)
    first = at("2030-03-25") // every * every + old.get("offset", 0)
    # Calls come at both ends of each window, at its start and in between, from either kind of host.
    moments = (0, 0.001, tolerance, tolerance + 0.001, tolerance + 11, every / 2, every - 1)
    calls, expected = [], []
    for number, hosts in enumerate([(old, new, old), (new, old, new), (old, old, new), (new, new, old)] * 5):
        start = first + number * every
        calls += zip(sorted(start - tolerance + rng.choice(moments) for _ in hosts), hosts, strict=True)
        expected += [start, None, None]
    assert windows(*calls) == expected


@pytest.mark.parametrize("arguments", [{}, {"offset": 60}, {"tolerance": 30}])
async def test_only_a_period_of_more_than_an_hour_needs_a_time_zone(client: Client, arguments: dict) -> None:
    client.once("job", every=HOUR, **arguments)
    for name in ("job", lambda: "job"):
        with pytest.raises(holdfast.InvalidArgument, match=r'add timezone="UTC"$'):
            client.once(name, every=HOUR + 0.001, **arguments)


@pytest.mark.parametrize("zone", [None, "UTC"])
@pytest.mark.parametrize("every", [30 * DAY, 365.25 / 12 * DAY, timedelta(days=31)])
async def test_period_of_a_month_is_rejected(client: Client, every: Any, zone: str | None) -> None:
    with pytest.raises(holdfast.InvalidArgument, match='schedule="@monthly"') as caught:
        client.once("job", every=every, timezone=zone)
    assert "UTC" not in str(caught.value)  # No line keeps these windows.
    for days in (28, 29, 32):
        client.once("job", every=days * DAY, timezone="UTC")


async def test_time_zone_that_go_calls_local_is_explained(client: Client) -> None:
    with pytest.raises(holdfast.InvalidArgument, match="Go calls the zone of any host Local"):
        client.once("job", every=60, timezone="Local")


async def test_hosts_whose_clocks_differ_run_a_decorated_job_once_in_each_window(sim: Simulation) -> None:
    hosts, ran = [await holdfast.connect() for _ in range(3)], []
    for host, seconds in zip(hosts, (-20, 0, 20), strict=True):
        Wire(host).shift_clock(seconds)

    async def job(minute: int) -> None:
        ran.append(minute)

    for minute in range(6):
        for host in hosts[minute % 3 :]:
            await host.once("job", every=60, timezone=timezone(timedelta(hours=5.75)), tolerance=30)(job)(minute)
        await sim.advance(60)
    assert ran == list(range(6))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(("timezone", value) for value in ("Berlin", "", "Europe", "../etc", "a\0", 1, b"UTC")),
        *(("offset", value) for value in (-1, 60, math.nan, math.inf, "1s", None)),
        *(("tolerance", value) for value in (-1, 30.001, timedelta(minutes=1), math.nan, "1s")),
    ],
)
async def test_invalid_window_argument_is_rejected_immediately(client: Client, name: str, value: Any) -> None:
    with pytest.raises(holdfast.InvalidArgument, match=f"{name} must be .*, got "):
        client.once("job", every=60, **{name: value})
