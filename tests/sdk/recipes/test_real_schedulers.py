"""A year of calls from APScheduler, Celery and systemd, for random expressions that Holdfast also accepts.

Each call must get its own window. ``is_known_difference`` has the exception, which docs/reference/recipes.md lists.
"""

from __future__ import annotations

import random
import re
import subprocess
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from itertools import islice, takewhile, zip_longest
from zoneinfo import ZoneInfo

import pytest
from apscheduler.triggers.cron import CronTrigger
from celery import Celery
from celery.schedules import crontab
from cronsim import CronSim

from holdfast import InvalidArgument
from holdfast._steps.window_arguments import windows_of
from tests.support.optional import needs

START, END = (int(datetime(year, 1, 1, tzinfo=UTC).timestamp()) for year in (2024, 2025))
HOUR, DAY = 3600, 86400
DELAY_MS_MAX = 45_000
CALLS_MAX = 370
"""The most calls that a drawn expression may have in the year."""
CALLS_PER_TEST = 700

# The hours in which the clocks change, and the months in which they do.
ZONES = {
    "Europe/Berlin": ((2,), "3,10"),
    "America/Santiago": ((0, 23), "4,9"),  # at midnight
    "Australia/Lord_Howe": ((1, 2), "4,10"),  # by half an hour
}
MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
WEEKDAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")

Scheduler = Callable[[str, ZoneInfo], Iterator[int]]
"""A function that yields the Unix times of its calls from ``START`` on, or raises ``ValueError``."""


def apscheduler_calls(schedule: str, zone: ZoneInfo) -> Iterator[int]:
    trigger = CronTrigger.from_crontab(schedule, zone)
    time = trigger.get_next_fire_time(None, datetime.fromtimestamp(START, zone))
    while time is not None:
        yield int(time.timestamp())
        time = trigger.get_next_fire_time(time, time)


def celery_calls(schedule: str, zone: ZoneInfo) -> Iterator[int]:
    entry, now = crontab.from_string(schedule), START - 1
    entry.app = Celery(set_as_current=False)
    entry.app.conf.timezone = zone.key
    entry.nowfun = lambda: datetime.fromtimestamp(now, zone)
    last = entry.now()
    while True:  # the loop of Celery beat
        is_due, seconds = entry.is_due(last)
        if is_due:
            last = entry.now()
            yield now
        now += max(round(seconds), 1)


def systemd_calls(schedule: str, zone: ZoneInfo) -> Iterator[int]:
    schedule = re.sub("|".join(MONTHS), lambda name: str(MONTHS.index(name[0]) + 1), schedule)
    minute, hour, day, month, weekday = schedule.replace("-", "..").split()
    date, time = f"*-{month}-{day}".replace("*/", "1/"), f"{hour}:{minute}".replace("*/", "0/")
    calendar = f"{weekday.removeprefix('*')} {date} {time}".strip()
    command = ["systemd-analyze", "calendar", f"--base-time=@{START - 1}", f"--iterations={CALLS_MAX + 60}", "--"]
    done = subprocess.run([*command, calendar], env={"TZ": zone.key}, capture_output=True, text=True, check=False)
    if done.returncode and "Infinite loop" not in done.stderr:  # systemd 252 gives up at some skipped times.
        raise ValueError(done.stderr)
    for each in re.findall(r"\(in UTC\): \w+ (.*) UTC", done.stdout):
        yield int(datetime.fromisoformat(f"{each}Z").timestamp())


SCHEDULERS = [apscheduler_calls, celery_calls, pytest.param(systemd_calls, marks=needs("systemd-analyze"))]


def draw_field(rng: random.Random, values: list[str], index: int) -> str:
    """Return a field of any form, most of which include the value at ``index``."""
    value, step = values[index], rng.choice((2, 3, rng.randint(2, len(values) - 1)))
    span = f"{values[max(index - rng.randint(0, 2), 0)]}-{values[min(index + rng.randint(0, 4), len(values) - 1)]}"
    forms = (value, f"{value},{rng.choice(values)}", span, f"{span}/{step}", f"{value}/{step}", f"*/{step}", "*")
    return rng.choice((*forms, f"{span},{rng.choice(values)}"))


def draw_schedule(rng: random.Random, zone: str) -> str:
    """Return an expression, which often has times near the changes of the zone's clocks."""

    def field(values: range | tuple[str, ...], index: int | None = None) -> str:
        return draw_field(rng, [*map(str, values)], rng.randrange(len(values)) if index is None else index)

    hours, months = ZONES[zone]
    minute = rng.choice(("0", "30", field(range(60)), field(range(60))))
    hour = field(range(24), rng.choice((*hours, *hours, None)))
    day = rng.choice(("*", "*", field(range(1, 32))))
    month = rng.choice(("*", months, months, field(range(1, 13)), field(MONTHS)))
    weekday = rng.choice(("*", "*", "sun", "sat-sun", field(WEEKDAYS), field(range(7))))
    return f"{minute} {hour} {day} {month} {weekday}"


def is_frequent(schedule: str) -> bool:
    times = takewhile(lambda time: time.timestamp() < END, CronSim(schedule, datetime.fromtimestamp(START, UTC)))
    return any(islice(times, CALLS_MAX, None))


def year_of_calls(calls_of: Scheduler, schedule: str, zone: ZoneInfo) -> list[int]:
    return list(takewhile(lambda call: call < END, calls_of(schedule, zone)))


def clock_change(zone: ZoneInfo, first: int, last: int) -> timedelta:
    before, after = (datetime.fromtimestamp(time, zone).utcoffset() for time in (first, last))
    return after - before


def is_known_difference(schedule: str, zone: ZoneInfo, call: int) -> bool:
    """Return whether a call repeats a fixed time of day after the clocks went back. Such a job must run once."""
    minute, hour, *_ = schedule.split()
    if minute.startswith("*") or hour.startswith("*"):
        return False
    hours = {time.hour for time in islice(CronSim(f"0 {hour} * * *", datetime.fromtimestamp(START, UTC)), 24)}
    return datetime.fromtimestamp(call, zone).fold == 1 and (len(hours) == 1 or not re.search("[-/]", hour))


def check_calls(schedule: str, zone: ZoneInfo, calls: list[int], rng: random.Random) -> None:
    windows, mark_ms = windows_of(None, zone, 0, None, schedule), 0
    for call, following in zip_longest(calls, calls[1:]):
        now_ms = call * 1000 + rng.choice((0, DELAY_MS_MAX, rng.randint(0, DELAY_MS_MAX)))
        where = f"{schedule!r} at {datetime.fromtimestamp(now_ms / 1000, zone)}"
        if not windows.is_due(now_ms, mark_ms):
            assert is_known_difference(schedule, zone, call), f"{where} is skipped"
            continue
        mark_ms = windows.mark_for_call(now_ms)
        assert not windows.is_due(call * 1000 + DELAY_MS_MAX, mark_ms), f"{where} runs again on a slower host"
        if not clock_change(zone, call - DAY, call):
            assert windows.start_for_call(now_ms) == call * 1000, f"{where} has the window of another time"
        # systemd 252 omits a call if a step of days leads past the end of the month and over a change of the clocks.
        if following and following - call < 32 * DAY and not clock_change(zone, call - DAY, call + 62 * DAY):
            assert windows.start_at(following * 1000 - 1) == call * 1000, f"{where} precedes an unused window"


@pytest.mark.parametrize("zone", ZONES)
@pytest.mark.parametrize("calls_of", SCHEDULERS)
@pytest.mark.suite("test-integration")
def test_each_call_of_a_real_scheduler_gets_its_own_window(
    calls_of: Scheduler, zone: str, request: pytest.FixtureRequest
) -> None:
    rng, clock = random.Random(f"{request.config.option.seed} {request.node.name}"), ZoneInfo(zone)
    checked = 0
    for _ in range(2000):
        schedule = draw_schedule(rng, zone)
        try:
            if is_frequent(windows_of(None, zone, 0, None, schedule).expression.minutes):
                continue
            calls = year_of_calls(calls_of, schedule, clock)
        except (InvalidArgument, ValueError):
            continue
        check_calls(schedule, clock, calls, rng)
        checked += len(calls)
        if checked >= CALLS_PER_TEST:
            return
    pytest.fail(f"too few expressions were accepted: they had {checked} calls")


@pytest.mark.parametrize("zone", ZONES)
@pytest.mark.parametrize("calls_of", SCHEDULERS)
@pytest.mark.suite("test-integration")
def test_each_call_around_a_change_of_the_clocks_gets_its_own_window(calls_of: Scheduler, zone: str) -> None:
    rng, clock, (hours, months) = random.Random(0), ZoneInfo(zone), ZONES[zone]
    days = [time for time in range(START, END, HOUR) if clock_change(clock, time, time + HOUR)]
    dates = ",".join({str(datetime.fromtimestamp(time + shift, clock).day): 0 for time in days for shift in (-1, HOUR)})
    listed = ",".join(map(str, hours))
    for times in ("15 *", "30 */2", f"*/20 {listed}", f"45 {listed}", "45 0-3,22-23", "0 0-23/2"):
        schedule = f"{times} {dates} {months} *"
        calls = year_of_calls(calls_of, schedule, clock)
        assert calls or calls_of is systemd_calls, schedule
        check_calls(schedule, clock, calls, rng)
