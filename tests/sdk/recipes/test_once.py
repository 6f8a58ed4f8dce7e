"""Jobs that run once per time window."""

from __future__ import annotations

import asyncio
import contextlib
import math

import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast import Client
from holdfast._steps.once import CLOCK_ALLOWANCE_MS
from holdfast._util.arguments import EVERY_S_MAX, EVERY_S_MIN
from holdfast.testing import Simulation
from holdfast_common.protocol.frames import Kind

from .wire import Wire, in_use


async def runs(client: Client, *, retry: bool = False, wait: float = 0) -> bool:
    try:
        async with client.once("job", every=60, retry=retry, wait=wait):
            return True
    except holdfast.NotDue:
        return False


@pytest.mark.parametrize("retry", [False, True])
async def test_hosts_with_different_clocks_run_a_job_once_per_window(sim: Simulation, retry: bool) -> None:
    hosts, start = [await holdfast.connect() for _ in range(4)], sim.now.timestamp()
    for host, seconds in zip(hosts, (0, 0, 2, 2), strict=True):
        Wire(host).shift_clock(seconds)
    windows = []

    async def tick(host: Client) -> None:
        with contextlib.suppress(holdfast.NotDue):
            async with host.once("job", every=3, retry=retry) as run:
                windows.append(run.window - start)

    for _ in range(13):
        await asyncio.gather(*map(tick, hosts))
        await sim.advance(1)
    assert windows == [0, 3, 6, 9, 12]


@pytest.mark.parametrize("retry", [False, True])
async def test_failed_run_can_be_repeated_only_with_retry(client: Client, other: Client, retry: bool) -> None:
    with pytest.raises(KeyError):
        async with client.once("job", every=60, retry=retry):
            raise KeyError
    assert await runs(other, retry=retry) == retry
    assert not await runs(client, retry=retry)


@pytest.mark.parametrize("dies", [False, True])
async def test_waiting_host_takes_over_job_only_if_running_host_dies(
    sim: Simulation, client: Client, other: Client, dies: bool
) -> None:
    run = await client.once("job", every=60, retry=True, ttl=5).acquire()
    standby = asyncio.create_task(runs(other, retry=True, wait=30))
    await sim.advance()
    await (sim.pause(client) if dies else run.done())
    await sim.advance(6)
    assert await standby == dies


async def test_job_does_not_start_while_previous_run_continues(sim: Simulation, client: Client, other: Client) -> None:
    async with client.once("job", every=60):
        await sim.advance(60)
        with pytest.raises(holdfast.NotDue, match="running elsewhere"):
            await other.once("job", every=60).acquire()
    assert await runs(other)


async def test_host_whose_clock_is_slow_within_the_allowed_skew_skips_the_job_without_locking(
    sim: Simulation, client: Client, other: Client, wire: Wire
) -> None:
    wire.shift_clock(-CLOCK_ALLOWANCE_MS / 1000)
    assert await runs(other)
    assert not await runs(client)
    await sim.advance(CLOCK_ALLOWANCE_MS / 1000 + 59.099)
    assert not await runs(client)
    assert wire.count(Kind.ACQUIRE) == 0


async def test_clock_difference_beyond_allowance_raises_conflict(client: Client, other: Client, wire: Wire) -> None:
    wire.shift_clock(-CLOCK_ALLOWANCE_MS / 1000 - 0.001)
    assert await runs(other)
    with pytest.raises(holdfast.Conflict, match="holdfast locks unmark"):
        await runs(client)


async def test_job_does_not_start_if_the_request_to_record_its_run_gets_no_response(
    sim: Simulation, client: Client, other: Client, wire: Wire
) -> None:
    wire.loses = lambda _, kinds: Kind.MARK in kinds
    async with sim.skipping():
        with pytest.raises(holdfast.OutcomeUnknown):
            await runs(client)
    assert await in_use(other) == []


async def test_success_is_recorded_after_short_outage(sim: Simulation, client: Client, other: Client) -> None:
    async def job() -> None:
        async with client.once("job", every=60, retry=True):
            await finished.wait()

    finished = asyncio.Event()
    running = asyncio.create_task(job())
    await sim.cut_off(client)
    finished.set()
    await sim.advance(12)
    await sim.heal(client)
    await running
    assert not await runs(other, retry=True)


async def test_decorator_skips_its_own_job_but_propagates_a_not_due_error_from_a_nested_job(client: Client) -> None:
    @client.once("outer", every=60)
    async def outer() -> None:
        await client.once("job", every=60).acquire()

    assert await runs(client)
    results = await asyncio.gather(outer(), outer(), return_exceptions=True)
    assert [type(result) for result in results] == [holdfast.NotDue, type(None)]


async def test_window_length_is_accepted_only_within_limits(client: Client) -> None:
    for every in (EVERY_S_MIN, EVERY_S_MAX):
        async with client.once(f"job/{every}", every=every, timezone="UTC") as run:
            assert run.held
    for every in (EVERY_S_MIN - 0.001, EVERY_S_MAX + 1, math.nan):
        with pytest.raises(holdfast.InvalidArgument, match="every must be"):
            client.once("job", every=every)


@pytest.mark.parametrize("retry", [False, True])
@pytest.mark.parametrize("days", [1, 366])
async def test_record_of_a_run_outlasts_its_window_even_if_the_groups_clock_is_fast(
    client: Client, days: int, retry: bool
) -> None:
    async with client.once("job", every=days * 86400, timezone="UTC", retry=retry):
        pass
    [mark] = (await client.get("job")).marks
    assert mark.remaining is not None
    assert mark.remaining / 1.004 >= days * 86400 + CLOCK_ALLOWANCE_MS / 1000
