"""Jobs on a cluster that was restored without their last runs."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import pytest

import holdfast.sync
from holdfast.testing import SyncSimulation
from holdfast_shard.backup.restore import CLOCK_ALLOWANCE_S
from holdfast_shard.machine.records import Restored

from .test_windows import DAY, HOUR, at

SIX = at("2030-07-01 06:00")
JOBS = [
    {"schedule": "0 6 * * *", "timezone": "Europe/Berlin"},
    {"schedule": "0 6 * * *", "timezone": "Europe/Berlin", "tolerance": 600},
    {"every": DAY, "timezone": "Europe/Berlin", "offset": 6 * HOUR, "tolerance": 30},
    {"every": DAY, "timezone": "UTC"},
    {"every": DAY},
]
pytestmark = pytest.mark.usefixtures("long_plain_periods")


def restore(sim: SyncSimulation) -> None:
    """Give the groups the window floor of a restore at this time."""
    floor_ms = round(sim.now.timestamp() + CLOCK_ALLOWANCE_S) * 1000 - 1
    for group in sim._world.service._groups.values():
        group.machine._lock_table.restore_guards = Restored(0, 0, floor_ms)


def runs_after_restore(restored: float, times: list[float], **arguments: Any) -> list[bool]:
    with SyncSimulation(start=datetime.fromtimestamp(restored, UTC)) as sim:
        restore(sim)
        results = []
        for time in times:
            sim.advance(time - sim.now.timestamp())
            with holdfast.sync.connect() as client:
                results.append(bool(client.once("job", **arguments)(lambda: True)()))
        return results


@pytest.mark.parametrize("retry", [False, True])
@pytest.mark.parametrize("job", JOBS)
@pytest.mark.parametrize("restored", [SIX - 30, SIX + HOUR])
def test_only_a_job_with_retry_repeats_the_window_of_the_restore(restored: float, job: dict, retry: bool) -> None:
    times = [SIX + 2 * HOUR, SIX + 3 * HOUR, SIX + DAY, SIX + DAY + 1]
    assert runs_after_restore(restored, times, **job, retry=retry) == [retry, False, True, False]


@pytest.mark.parametrize("job", JOBS)
@pytest.mark.parametrize("seconds", [60, 75, 90, 400, 700])
def test_job_with_retry_runs_just_after_a_restore(job: dict, seconds: int) -> None:
    assert runs_after_restore(SIX - seconds, [SIX, SIX + 1, SIX + DAY], **job, retry=True) == [True, False, True]


def test_skipped_call_after_a_restore_keeps_the_success_in_the_backup() -> None:
    with SyncSimulation(start=datetime(2030, 3, 31, tzinfo=UTC)) as sim, holdfast.sync.connect() as client:
        job = client.once("job", every=DAY, timezone="UTC", retry=True)(lambda: True)
        assert job()
        sim.advance(2 * HOUR)
        restore(sim)
        assert [job(), job()] == [None, None]
