"""Jobs with default windows whose scheduler fires early."""

from __future__ import annotations

import asyncio

import pytest

import holdfast
from holdfast.testing import Simulation

from .test_windows import at, runs, windows

START = at("2030-01-01", "UTC")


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
