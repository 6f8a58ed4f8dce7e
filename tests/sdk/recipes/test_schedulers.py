"""Jobs with default windows whose scheduler fires early, or follows summer time."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime

import pytest

import holdfast
import holdfast.sync
from holdfast.testing import Simulation, SyncSimulation

from .test_windows import DAY, HOUR, at, runs, windows

START = at("2030-01-01", "UTC")


@pytest.fixture
def set_zone() -> Iterator[Callable[[str], None]]:
    with pytest.MonkeyPatch.context() as patch:

        def set_zone(zone: str) -> None:
            patch.setenv("TZ", zone)
            time.tzset()

        yield set_zone
    time.tzset()


@pytest.mark.parametrize("options", [{}, {"retry": True}, {"timezone": "Europe/Berlin"}])
@pytest.mark.parametrize(("every", "early"), [(60, 0.9), (60, 0.001), (2, 0.2)])
def test_early_call_waits_for_its_window(every: int, early: float, options: dict) -> None:
    times = [START, START + every - early, START + every + 0.1]
    assert windows(*((each, {"every": every, **options}) for each in times)) == [START, START + every, None]


@pytest.mark.parametrize(("every", "early"), [(60, 0.901), (2, 0.201)])
def test_call_before_the_margin_is_skipped(every: int, early: float) -> None:
    assert runs([START, START + every - early], every=every) == [True, False]


@pytest.mark.parametrize("retry", [False, True])
@pytest.mark.parametrize("together", [False, True])
async def test_fleet_of_early_timers_runs_each_tick_once(sim: Simulation, retry: bool, together: bool) -> None:
    hosts, ran = [await holdfast.connect() for _ in range(3)], []

    async def job(tick: int) -> None:
        ran.append(tick)

    for tick, error in enumerate((-0.2, -0.3, 0.2, -0.2, -0.5), 1):
        await sim.advance(START + tick * 60 + error - sim.now.timestamp())
        calls = [host.once("job", every=60, retry=retry)(job)(tick) for host in hosts]
        for group in [calls] if together else [[call] for call in calls]:
            await asyncio.gather(*group)
    assert ran == [1, 2, 3, 4, 5]


async def test_early_call_moves_the_simulated_clock_and_other_locks_stay_held(
    sim: Simulation, client: holdfast.Client, other: holdfast.Client
) -> None:
    await (await client.once("job", every=60).acquire()).done()
    await sim.advance(59.1)
    async with other.lock("short", ttl=0.5) as short, client.once("job", every=60) as run:
        assert run.window == sim.now.timestamp() == START + 60
        assert short.held


@pytest.mark.parametrize("retry", [False, True])
@pytest.mark.parametrize(
    ("zone", "last", "lost", "schedule"),
    [
        ("Europe/London", "2030-03-31 00:00:03", "2030-04-01 00:00:01", "0 0"),
        ("Europe/Berlin", "2030-03-31 01:30", "2030-04-01 01:30", "30 1"),
        ("America/New_York", "2030-03-09 19:45", "2030-03-10 19:45", "45 19"),
        ("Asia/Jerusalem", "2030-03-29 03:00", "2030-03-30 02:30", "30 2"),  # 02:30 did not exist the day before
    ],
)
def test_call_that_loses_its_run_to_summer_time_fails_and_shows_the_schedule(
    set_zone, zone: str, last: str, lost: str, schedule: str, retry: bool
) -> None:
    set_zone(zone)
    with pytest.raises(holdfast.Conflict, match="clocks went forward") as caught:
        runs([at(last, zone), at(lost, zone)], every=DAY, retry=retry)
    assert f"--schedule '{schedule} * * *' --timezone {zone}" in str(caught.value)
    assert runs([at(last, zone), at(lost, zone)], every=DAY, timezone="UTC") == [True, False]


@pytest.mark.parametrize(
    ("every", "first", "second"),
    [
        (DAY, "2030-03-30 00:00", "2030-03-30 23:30"),
        (DAY, "2030-03-31 00:00", "2030-03-31 22:30"),
        (DAY, "2030-03-31 23:30", "2030-03-31 23:31"),
        (DAY, "2030-03-31 00:50", "2030-03-31 23:10"),
        (DAY, "2030-04-01 00:00", "2030-04-01 23:30"),
        (DAY, "2030-10-27 00:00", "2030-10-27 23:30"),
        (HOUR, "2030-03-31 01:00", "2030-03-31 01:30"),
    ],
)
def test_ordinary_call_is_skipped_around_a_clock_change(set_zone, every: int, first: str, second: str) -> None:
    set_zone("Europe/London")
    assert runs([at(first, "UTC"), at(second, "UTC")], every=every) == [True, False]


def test_later_host_reports_the_run_that_both_hosts_lose(set_zone) -> None:
    set_zone("Europe/London")
    times = [at(f"2030-03-31 {time}", "UTC") for time in ("00:00", "00:40", "23:00", "23:40")]
    with pytest.raises(holdfast.Conflict, match="--schedule '40 0 "):
        runs(times, every=DAY)


def test_client_that_polls_runs_once_a_day_when_summer_time_begins(set_zone) -> None:
    set_zone("Europe/London")
    with SyncSimulation(start=datetime(2030, 3, 31, tzinfo=UTC)) as sim, holdfast.sync.connect() as client:
        job, results = client.once("job", every=DAY)(lambda: True), []
        for _ in range(25):
            results.append(job())
            sim.advance(HOUR)
    assert results == [True, *[None] * 23, True]


@pytest.mark.parametrize("retry", [False, True])
@pytest.mark.parametrize(
    ("every", "minutes"),
    [
        (DAY, range(0, 24 * 60, 30)),
        (DAY, [0, 11 * 60, 23 * 60]),
        (DAY, [0, 40, 80, 120, 23 * 60, 23 * 60 + 40]),  # only in the first hours of the local day
        (2 * HOUR, range(0, 120, 5)),
    ],
)
def test_cron_line_that_polls_does_not_fail_when_summer_time_begins(set_zone, every: int, minutes, retry: bool) -> None:
    set_zone("Europe/London")
    start = at("2030-03-31", "UTC")
    times = [*(start + 60 * minute for minute in minutes), start + every]
    assert runs(times, every=every, retry=retry) == [True, *[False] * (len(minutes) - 1), True]


@pytest.mark.parametrize("other", ["2030-03-31 00:00:20", "2030-03-31 22:00"])  # a slow host, and midnight in Berlin
def test_call_of_another_host_does_not_hide_the_lost_run(set_zone, other: str) -> None:
    set_zone("Europe/London")
    with pytest.raises(holdfast.Conflict, match="clocks went forward"):
        runs([at(time, "UTC") for time in ("2030-03-31", other, "2030-03-31 23:00")], every=DAY)
