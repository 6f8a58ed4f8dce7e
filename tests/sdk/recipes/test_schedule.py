"""Jobs with a cron schedule."""

from __future__ import annotations

import asyncio
import random
import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import msgspec
import pytest

import holdfast
import holdfast.sync
from holdfast import Client
from holdfast._steps.parallel import request_each
from holdfast._steps.window_arguments import REQUEST, windows_of
from holdfast.testing import Simulation, SyncSimulation
from holdfast_common.protocol.frames import Kind
from holdfast_common.protocol.recipes import JobPage
from tests.support.sampling import mostly_long

from .test_windows import DAY, HOUR, at, runs, windows

BERLIN = "Europe/Berlin"
WEEKDAYS = {"schedule": "0 6 * * mon-fri", "timezone": BERLIN}

# The condition that a reading of the clock must meet, and the hours around an event that are worth checking.
SCHEDULES: dict[str, tuple[Callable[[datetime], bool], float]] = {
    "* * * * *": (lambda t: True, 0.2),
    "*/20 * * * *": (lambda t: t.minute % 20 == 0, 3),
    "15 * * * *": (lambda t: t.minute == 15, 5),
    "0 */2 * * *": (lambda t: t.minute == 0 and t.hour % 2 == 0, 8),
    "*/30 2 * * *": (lambda t: t.minute % 30 == 0 and t.hour == 2, 50),
    "0,30 0-3 * * *": (lambda t: t.minute % 30 == 0 and t.hour <= 3, 26),
    "30 0/2 * * *": (lambda t: t.minute == 30 and t.hour % 2 == 0, 8),
    "30 2,14 * * *": (lambda t: t.minute == 30 and t.hour in (2, 14), 30),
    "30 2 * * *": (lambda t: (t.hour, t.minute) == (2, 30), 60),
    "0 0 * * *": (lambda t: (t.hour, t.minute) == (0, 0), 60),
    "59 23 * * *": (lambda t: (t.hour, t.minute) == (23, 59), 60),
    "30 1 * * sat,sun": (lambda t: (t.hour, t.minute) == (1, 30) and t.weekday() >= 5, 200),
    "0 0 1,29 * *": (lambda t: (t.hour, t.minute) == (0, 0) and t.day in (1, 29), 800),
    "0 0 L * *": (lambda t: (t.hour, t.minute) == (0, 0) and (t + timedelta(days=1)).day == 1, 800),
}
CHANGES = {
    BERLIN: ("2024-03-31 01:00", "2024-10-27 01:00"),
    "Europe/London": ("2024-03-31 01:00", "2024-10-27 01:00"),
    "America/New_York": ("2024-03-10 07:00", "2024-11-03 06:00"),
    "America/Havana": ("2024-03-10 05:00", "2024-11-03 05:00"),  # at midnight
    "America/Santiago": ("2024-09-08 04:00", "2024-04-07 03:00"),  # back into the day before
    "Australia/Lord_Howe": ("2024-10-05 15:30", "2024-04-06 15:00"),  # by half an hour
    "Antarctica/Troll": ("2024-03-31 01:00", "2024-10-27 01:00"),  # by two hours
}
CASES = [
    (schedule, zone)
    for row, zone in enumerate(CHANGES)
    for column, schedule in enumerate(SCHEDULES)
    if zone == BERLIN or (row + column) % 3 == 0
]


def cron_times(schedule: str, zone: str, middle: float) -> list[float]:
    """Return the times at which Debian's cron starts a job, and the further ones of other schedulers when the clocks
    change. Like cron, check the clock once a minute."""
    matches, hours = SCHEDULES[schedule]
    is_fixed = not any(field.startswith("*") for field in schedule.split()[:2])
    repeats = not is_fixed or bool({"-", "/"} & set(schedule.split()[1]))
    minute, times, clock = timedelta(minutes=1), [], ZoneInfo(zone)
    first = int(middle - hours * HOUR)
    latest = datetime.fromtimestamp(first - 60, clock).replace(tzinfo=None)
    for time in range(first, int(middle + hours * HOUR), 60):
        reading = datetime.fromtimestamp(time, clock).replace(tzinfo=None)
        passed = [latest + minute * (step + 1) for step in range((reading - latest) // minute)]
        shift = reading - latest - minute
        if any(matches(each) and (is_fixed or not matches(each + shift)) for each in passed) or (
            repeats and matches(reading)
        ):
            times.append(float(time))
        latest = max(latest, reading)
    return times


@pytest.mark.parametrize("case", mostly_long(CASES, fast=8))
def test_each_scheduled_time_gets_one_run_across_clock_changes_and_29_february(case: tuple[str, str]) -> None:
    (schedule, zone), rng = case, random.Random(str(case))
    early = 5.99 if schedule == "* * * * *" else 29.99
    for event in (*(at(change, "UTC") for change in CHANGES[zone]), at("2024-02-29", zone)):
        arguments = {"schedule": schedule, "timezone": zone, "retry": rng.random() < 0.5}
        times, calls, expected = cron_times(schedule, zone, event), [], []
        for time, following in zip(times, [*times[1:], times[-1] + 60], strict=True):
            errors = [rng.choice((-early, -0.001, 0, 45, rng.uniform(-early, 45))) for _ in range(2)]
            calls += sorted([*(time + error for error in errors), rng.uniform(time, following - early - 0.1)])
            expected += [time, None, None]
        assert windows(*((call, arguments) for call in calls)) == expected


@pytest.mark.parametrize(
    ("schedule", "window"),
    [
        ("@hourly", "2030-02-13 12:00"),
        (" @DAILY ", "2030-02-13"),
        ("@weekly", "2030-02-10"),
        ("@monthly", "2030-02-01"),
        ("@yearly", "2030-01-01"),
        ("15 0 6 ? * MON", "2030-02-11 06:00:15"),
        ("0 6 * * SAT-SUN", "2030-02-10 06:00"),
        ("0 6 * * sun-sun", "2030-02-10 06:00"),
        ("0 0 * mar sun#1", "2029-03-04"),
        ("0 6 * * friL", "2030-01-25 06:00"),
        ("0 6 * * SUNL,mon#1", "2030-02-04 06:00"),
        ("0 0 6 ? * MON *", "2030-02-11 06:00"),
        ("0 6 */1 * mon", "2030-02-11 06:00"),
    ],
)
def test_first_call_runs_for_the_latest_scheduled_time(schedule: str, window: str) -> None:
    assert windows((at("2030-02-13 12:30"), {"schedule": schedule, "timezone": BERLIN})) == [at(window)]


def test_mark_of_a_yearly_job_lasts_all_year() -> None:
    times = [at(time) for time in ("2031-12-31 23:59:40", "2032-12-31 23:59", "2033-01-01")]
    assert runs(times, schedule="@yearly", timezone=BERLIN) == [True, False, True]


@pytest.mark.parametrize(
    ("schedule", "time", "tolerance"),
    [
        ("* * * * *", "06:01", 6),
        ("*/4 * * * *", "06:04", 24),
        ("*/5 * * * *", "06:05", 30),
        ("*/6 * * * *", "06:06", 30),
        ("0,1 * * * *", "06:00", 30),
        ("0,1 * * * *", "06:01", 6),
        ("0,10 * * * * *", "06:00:10", 1),
        ("0,10 * * * * *", "06:01", 5),
        ("* * * * * *", "06:00:01", 0.1),
    ],
)
def test_default_tolerance_is_at_most_a_tenth_of_the_gap(schedule: str, time: str, tolerance: float) -> None:
    start, arguments = at(f"2030-07-01 {time}"), {"schedule": schedule, "timezone": BERLIN}
    late, early = windows((start - tolerance - 0.01, arguments), (start - tolerance + 0.01, arguments))
    assert late < early == start


@pytest.mark.parametrize(
    ("hour", "count"),
    [("0/1", 2), ("1-3", 2), ("2,8-17", 2), (",".join(map(str, range(24))), 2), ("2", 1), ("2-2", 1), ("2/23", 1)],
)
def test_repeated_hour_has_two_windows_unless_the_job_is_daily(hour: str, count: int) -> None:
    first = at("2030-10-27 02:30")
    assert sum(runs([first, first + HOUR], schedule=f"30 {hour} * * *", timezone=BERLIN)) == count


def test_call_with_a_given_tolerance_counts_for_the_nearer_time_if_times_are_seconds_apart() -> None:
    first = at("2030-10-27 00:59:50", "UTC")
    arguments = {"schedule": "*/10 * * * * *", "timezone": BERLIN, "tolerance": 30}
    calls = [(first + seconds, arguments) for seconds in (-4, 4, 6, 14, 20)]
    assert windows(*calls) == [first, None, first + 10, None, first + 20]


@pytest.mark.parametrize(("tolerance", "early", "has_run"), [(None, 31, False), (0, 5, False), (600, 599, True)])
def test_tolerance_limits_how_early_a_call_may_be(tolerance: int | None, early: int, has_run: bool) -> None:
    assert runs([at("2030-07-01 06:00"), at("2030-07-02 06:00") - early], **WEEKDAYS, tolerance=tolerance)[1] is has_run


@pytest.mark.parametrize("retry", [False, True])
@pytest.mark.parametrize("old", [{}, {"tolerance": 30}, {"timezone": "UTC"}, {"timezone": BERLIN, "tolerance": 30}])
@pytest.mark.parametrize(
    "job",
    mostly_long(
        [
            ("0 6 * * *", DAY, "2030-07-01 06:00", DAY),
            ("0 0 * * *", DAY, "2030-07-01 00:00", DAY),
            ("0 2 * * *", DAY, "2030-07-01 02:00", DAY),
            ("59 1 * * *", DAY, "2030-07-01 01:59", DAY),
            ("0 6 * * *", 23 * HOUR, "2030-07-01 06:00", DAY),
            ("30 6 * * *", HOUR, "2030-07-01 06:30", DAY),
            ("0 6 * * mon", 7 * DAY, "2030-07-01 06:00", 7 * DAY),
            ("17 * * * *", HOUR, "2030-07-01 06:17", HOUR),
            ("0 * * * *", HOUR, "2030-07-01 06:00", HOUR),
            ("* * * * *", 60, "2030-07-01 06:00", 60),
        ]
    ),
)
@pytest.mark.usefixtures("long_plain_periods")
def test_job_changes_from_every_to_a_schedule_one_host_at_a_time(
    job: tuple[str, int, str, int], old: dict[str, Any], retry: bool
) -> None:
    schedule, every, first, gap = job
    old, new = old | {"every": every, "retry": retry}, {"schedule": schedule, "timezone": BERLIN, "retry": retry}
    orders = [(old, old), (old, new), (new, old), (old, new), (old, new), (new, new), (old, old)]
    calls = [
        (at(first) + number * gap + seconds, arguments)
        for number, order in enumerate(orders)
        for seconds, arguments in enumerate(order, number % 2)
    ]
    assert [window is not None for window in windows(*calls)] == [True, False] * len(orders)


@pytest.mark.parametrize("retry", [False, True])
def test_run_with_every_just_before_the_scheduled_time_counts_as_its_early_run(retry: bool) -> None:
    hour, hourly = at("2030-07-01 06:00"), {"schedule": "@hourly", "timezone": BERLIN, "retry": retry}
    calls = (hour - 0.018, {"every": HOUR, "retry": retry}), (hour + 0.4, hourly), (hour + HOUR, hourly)
    assert windows(*calls) == [hour - HOUR, None, hour + HOUR]


@pytest.mark.usefixtures("long_plain_periods")
async def test_waiting_host_with_a_schedule_sees_the_run_of_a_host_with_every(
    sim: Simulation, client: Client, other: Client
) -> None:
    await sim.advance(12 * HOUR)
    run = await client.once("job", every=DAY, retry=True).acquire()
    waiting = asyncio.create_task(other.once("job", schedule="0 12 * * *", timezone="UTC", wait=60).acquire())
    await sim.advance()
    await run.done()
    with pytest.raises(holdfast.NotDue):
        await waiting


async def is_overdue_at(sim: Simulation, local: str) -> bool:
    await sim.advance(at(local) - sim.now.timestamp())
    async with holdfast.connect() as client:
        [(_, _, page)] = await request_each(client._transport, Kind.JOBS, ["job"])
    [job] = msgspec.convert(page, JobPage).jobs
    return job.is_overdue


@pytest.mark.parametrize("retry", [False, True])
@pytest.mark.parametrize("called", ["2030-07-05 05:59:35", "2030-07-05 06:00", "2030-07-07 19:00"])
async def test_weekday_job_is_overdue_only_when_it_has_missed_monday(called: str, retry: bool) -> None:
    with Simulation(start=datetime.fromtimestamp(at(called), UTC)) as sim:
        async with holdfast.connect() as client, client.once("job", **WEEKDAYS, retry=retry):
            pass
        assert not await is_overdue_at(sim, "2030-07-08 06:04")
        assert await is_overdue_at(sim, "2030-07-08 06:06")


@pytest.mark.suite("test-integration")
async def test_host_that_waits_for_a_long_run_does_not_make_the_job_overdue_early() -> None:
    with Simulation(start=datetime.fromtimestamp(at("2030-07-05 06:00"), UTC)) as sim:
        async with holdfast.connect() as client, holdfast.connect() as other:
            async with client.once("job", **WEEKDAYS, retry=True, ttl=HOUR):
                waiting = asyncio.create_task(other.once("job", **WEEKDAYS, retry=True, wait=HOUR).acquire())
                await sim.advance(600)
            with pytest.raises(holdfast.NotDue):
                await waiting
        assert not await is_overdue_at(sim, "2030-07-08 06:04")
        assert await is_overdue_at(sim, "2030-07-08 06:06")


def test_hosts_whose_schedules_differ_run_each_time_once_without_an_error() -> None:
    daily = {"schedule": "0 6 * * *", "timezone": BERLIN}
    calls = [(at(f"2030-07-0{day} 06:00"), each) for day in (5, 6, 7, 8) for each in (WEEKDAYS, daily)]
    friday, saturday, sunday, monday = (time for time, _ in calls[::2])
    assert windows(*calls) == [friday, None, None, saturday, None, sunday, monday, None]


def test_decorated_function_with_a_computed_name_follows_the_schedule() -> None:
    with SyncSimulation(start=datetime(2030, 7, 5, 4, tzinfo=UTC)) as sim, holdfast.sync.connect() as client:
        bill = client.once(lambda shop: f"billing/{shop}", **WEEKDAYS)(lambda shop: shop)
        assert [bill("a"), bill("a"), bill("b")] == ["a", None, "b"]
        sim.advance(DAY)
        assert bill("a") is None


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"schedule": "60 * * * *"}, "valid minute field"),
        ({"schedule": "0 24 * * *"}, "valid hour field"),
        ({"schedule": "0 0 30 2 *"}, "valid day-of-month field"),
        ({"schedule": "0 0 1 13 *"}, "valid month field"),
        ({"schedule": "0 0 * * fry"}, "valid day-of-week field"),
        ({"schedule": "*/0 0 0 * * *"}, "valid second field"),
        *(({"schedule": each}, "day-of-month, month and") for each in ("0 0 29 2 *", "0 0 * 2 mon#5")),
        *(({"schedule": each}, "five fields") for each in ("", "@reboot", "* * * *", "0 0 0 * * * 2030")),
        *(({"schedule": each}, "up to 256 characters") for each in (60, b"@daily", ["@daily"], "1," * 200)),
        ({"timezone": None}, "needs the timezone"),
        ({"every": 60}, "neither every nor offset"),
        ({"offset": 60}, "neither every nor offset"),
        ({"tolerance": -1}, "tolerance must be"),
        ({"schedule": None}, "either a schedule"),
    ],
)
async def test_invalid_schedule_is_rejected_immediately(client: Client, arguments: dict, message: str) -> None:
    with pytest.raises(holdfast.InvalidArgument, match=message):
        client.once("job", **WEEKDAYS | arguments)


@pytest.mark.parametrize(
    ("schedule", "corrected"),
    [
        ("0 0 6 1-7 * MON", "0 0 6 * * mon#1"),
        ("0 6 8-14 jan,jul 2", "0 6 * jan,jul tue#2"),
        ("0 6 15,16,17-21 * 7", "0 6 * * sun#3"),
        ("0 6 22-28 * sat", "0 6 * * sat#4"),
        ("0 6 29-31 * fri", "0 6 * * fri#5"),
        *(
            (f"0 6 {day} * mon", "0 6 * * *")
            for day in ("1,15", "13", "1-6", "1-8", "2-8", "1-7/2", "*/2", "1-31", "L")
        ),
        *((f"0 6 1-7 * {weekday}", "0 6 * * *") for weekday in ("mon-fri", "mon#2", "friL", "*/2", "0-6")),
        ("0 6 29-31 feb fri", "0 6 * feb *"),
    ],
)
async def test_two_restricted_day_fields_are_rejected(client: Client, schedule: str, corrected: str) -> None:
    with pytest.raises(holdfast.InvalidArgument, match=r"with \* as its day-of-month or its day-of-week") as caught:
        client.once("job", schedule=schedule, timezone=BERLIN)
    assert f'schedule="{corrected}"' in str(caught.value)
    assert ("test the date in it" in str(caught.value)) is ("#" not in corrected)
    client.once("job", schedule=corrected, timezone=BERLIN)


@pytest.mark.parametrize(
    ("numbers", "names"),
    [
        ("0-4", "sun-thu"),
        ("1-5", "mon-fri"),
        ("6-7", "sat-sun"),
        ("0,7", "sun"),
        ("0-7", "*"),
        ("mon,03", "mon,wed"),
        ("5-sun", "fri-sun"),
        ("5L", "friL"),
        ("1#2", "mon#2"),
        ("*/2", "sun,tue,thu,sat"),
        ("1/3", "mon,thu,sun"),
        ("MON-FRI/2", "mon,wed,fri"),
    ],
)
async def test_weekday_numbers_and_steps_are_rejected_and_shown_as_names(
    client: Client, numbers: str, names: str
) -> None:
    with pytest.raises(holdfast.InvalidArgument, match="APScheduler counts from Monday") as caught:
        client.once("job", schedule=f"0 6 * * {numbers}", timezone=BERLIN)
    [shown] = re.findall(r'schedule="0 6 \* \* (.*)"', str(caught.value))
    assert set(shown.split(",")) == set(names.split(","))
    by_number = windows_of(None, BERLIN, 0, None, f"0 6 * * {numbers}", REQUEST)
    by_name = windows_of(None, BERLIN, 0, None, f"0 6 * * {shown}")
    days = [int(at("2030-07-01 12:00") + day * DAY) * 1000 for day in range(35)]
    assert [*map(by_name.start_at, days)] == [*map(by_number.start_at, days)]


async def test_step_after_the_name_of_a_month_is_rejected_only_in_python(client: Client) -> None:
    with pytest.raises(holdfast.InvalidArgument, match='schedule="0 6 1 1,4,7,10 \\*"'):
        client.once("job", schedule="0 6 1 JAN-DEC/3 *", timezone=BERLIN)
    windows_of(None, BERLIN, 0, None, "0 6 1 JAN-DEC/3 *", REQUEST)


@pytest.mark.parametrize("zone", [None, "UTC"])
@pytest.mark.parametrize("prefix", ["CRON_TZ=Asia/Tokyo", "TZ=Asia/Tokyo", ' CRON_TZ="Asia/Tokyo" '])
async def test_time_zone_in_the_schedule_is_shown_as_an_argument(client: Client, prefix: str, zone: str | None) -> None:
    with pytest.raises(holdfast.InvalidArgument, match='separately: schedule="@daily", timezone="Asia/Tokyo"'):
        client.once("job", schedule=f"{prefix} @daily", timezone=zone)


async def test_error_of_a_time_zone_in_the_schedule_shows_no_line_that_is_refused_in_turn(client: Client) -> None:
    with pytest.raises(holdfast.InvalidArgument, match=r'timezone="Asia/Tokyo".*mon-fri') as caught:
        client.once("job", schedule="CRON_TZ=Asia/Tokyo 0 6 * * 1-5")
    assert 'schedule="0 6 * * 1-5"' not in str(caught.value)


@pytest.mark.parametrize(
    ("schedule", "window"),
    [("30 */2 * * *", "03:00"), ("* 2 * mar sunL", "03:00"), ("30 2-3 * * *", "03:00"), ("30 * * * *", "01:30")],
)
def test_skipped_time_is_scheduled_at_the_change_unless_no_scheduler_makes_up_for_it(
    schedule: str, window: str
) -> None:
    assert windows((at("2030-03-31 03:01"), {"schedule": schedule, "timezone": BERLIN})) == [at(f"2030-03-31 {window}")]


def test_time_zone_need_not_be_hashable() -> None:
    class Zone(ZoneInfo):
        __hash__ = None  # as in all zones of dateutil

    monday = at("2030-07-01 06:00")
    assert windows((monday, WEEKDAYS | {"timezone": Zone(BERLIN)})) == [monday]


@pytest.mark.parametrize("retry", [False, True])
async def test_hosts_that_race_for_a_late_run_do_not_make_the_job_overdue_late(retry: bool) -> None:
    monthly = {"schedule": "@monthly", "timezone": BERLIN, "retry": retry, "wait": 60}
    with Simulation(start=datetime.fromtimestamp(at("2030-07-20 12:00"), UTC)) as sim:
        async with holdfast.connect() as client, holdfast.connect() as other:
            jobs = [host.once("job", **monthly)(asyncio.sleep) for host in (client, other)]
            results = await asyncio.gather(*(job(0, 1) for job in jobs))
        assert set(results) == {1, None}
        assert not await is_overdue_at(sim, "2030-08-01 00:04")
        assert await is_overdue_at(sim, "2030-08-01 00:06")
