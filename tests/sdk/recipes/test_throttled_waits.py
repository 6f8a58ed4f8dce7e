"""The time for which an acquire is throttled does not count against its ``wait``."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from holdfast import Client, LockTimeout, NotDue, Throttled
from holdfast.testing import Simulation

from .test_limits import throttle
from .wire import Wire

Way = Callable[[Client, list[str], float], Any]
WAYS: dict[str, Way] = {
    "lock": lambda client, names, wait: client.lock(names[0], wait=wait).acquire(),
    "session": lambda client, names, wait: client.session().lock(names[0], wait=wait).acquire(),
    "election": lambda client, names, wait: client.election(names[0]).campaign("me", wait=wait).acquire(),
    "once": lambda client, names, wait: client.once(names[0], every=3600, wait=wait).acquire(),
    "claim": lambda client, names, wait: client.claim_any(names, wait=wait).acquire(),
    "lock set": lambda client, names, wait: client.lock_all(names, wait=wait).acquire(),
}
each_way = pytest.mark.parametrize("way", WAYS.values(), ids=WAYS.keys())
each_delay = pytest.mark.parametrize(("throttled_s", "wait_s"), [(3, 2), (12, 20)], ids=["resent", "retried"])


@pytest.fixture
def names(wire: Wire) -> list[str]:
    return [*wire.names_in(1, 1), *wire.names_in(2, 1)]


@each_way
@each_delay
async def test_throttled_acquire_gets_a_lock_that_is_released_late_in_its_wait(
    sim: Simulation,
    client: Client,
    other: Client,
    wire: Wire,
    names: list[str],
    way: Way,
    throttled_s: int,
    wait_s: int,
) -> None:
    busy = await other.lock_all(names).acquire()
    throttle(wire, throttled_s)
    acquiring = asyncio.ensure_future(way(client, names, wait_s))
    await sim.advance(throttled_s + wait_s - 0.2)
    await busy.release()
    await sim.advance()
    assert acquiring.result().held


@each_way
@each_delay
async def test_throttled_acquire_of_a_busy_lock_ends_after_its_wait(
    sim: Simulation,
    client: Client,
    other: Client,
    wire: Wire,
    names: list[str],
    way: Way,
    throttled_s: int,
    wait_s: int,
) -> None:
    async with other.lock_all(names):
        throttle(wire, throttled_s)
        acquiring = asyncio.ensure_future(way(client, names, wait_s))
        await sim.advance(1.25 * throttled_s + wait_s + 1)
        assert isinstance(acquiring.exception(), LockTimeout | NotDue)


@each_way
@pytest.mark.parametrize("wait_s", [2, 20])
async def test_acquire_that_stays_throttled_raises_throttled(
    sim: Simulation, client: Client, wire: Wire, names: list[str], way: Way, wait_s: int
) -> None:
    throttle(wire, 3600, retry_after_ms=300)
    acquiring = asyncio.ensure_future(way(client, names, wait_s))
    await sim.advance(wait_s + 10)
    assert isinstance(acquiring.exception(), Throttled)


async def test_claim_waits_for_a_throttled_group_after_its_wait_in_the_others(
    sim: Simulation, client: Client, other: Client, wire: Wire, names: list[str]
) -> None:
    async with other.lock(names[0]):
        throttle(wire, 4, group=2)
        async with sim.skipping(), client.claim_any(names, wait=1) as claimed:
            assert claimed.name == names[1]


async def test_lock_set_keeps_its_wait_for_the_next_lock_after_a_throttled_wait(
    sim: Simulation, client: Client, other: Client, wire: Wire, names: list[str]
) -> None:
    first, second = [await other.lock(name).acquire() for name in sorted(names)]
    acquiring = asyncio.ensure_future(client.lock_all(names, wait=2).acquire())
    await sim.advance(1)
    throttle(wire, 3)
    await first.release()
    await sim.advance(3.9)
    await second.release()
    await sim.advance()
    assert acquiring.result().held
