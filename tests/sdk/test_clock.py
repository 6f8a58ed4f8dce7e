"""The clock by which a client decides whether its leases are still valid."""

from __future__ import annotations

import asyncio
import sys
import time

import pytest

import holdfast
from holdfast import LockLost
from holdfast._util import clock
from holdfast.core.clocks import Clocks


@pytest.mark.skipif(sys.platform != "linux", reason="other systems have other clocks")
def test_lease_clock_includes_suspended_time(monkeypatch: pytest.MonkeyPatch) -> None:
    asleep_s = 60.0
    clocks = {time.CLOCK_MONOTONIC: 100.0, time.CLOCK_BOOTTIME: 100.0 + asleep_s}
    monkeypatch.setattr(time, "clock_gettime", clocks.__getitem__)
    assert clock.boottime_ms() == (100.0 + asleep_s) * 1000


async def test_lease_is_not_relied_on_after_virtual_machine_pause(
    client: holdfast.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All clocks of the machine stop during the pause, and only the wall clock is corrected afterwards."""
    stood_still_s = 0.0
    read = time.clock_gettime
    monkeypatch.setattr(
        time, "clock_gettime", lambda which: read(which) + stood_still_s * (which == time.CLOCK_REALTIME)
    )
    left = await client.lock("left", ttl=60, renew=False).acquire()
    async with client.lock("kept", ttl=60) as kept:
        stood_still_s = 45.0
        assert not kept.held
        async with asyncio.timeout(10):
            while not kept.held:
                await asyncio.sleep(0.001)
        assert kept.remaining() > 50, "the lease was renewed"
        assert left.remaining() < 15
        stood_still_s = 0.0
        assert kept.held, "setting the wall clock back does not affect the lease"
    stood_still_s = 3600.0
    async with asyncio.timeout(10):
        while left.held or not left.loss:
            await asyncio.sleep(0.001)
    with pytest.raises(LockLost):
        await left.release()


def test_other_threads_see_a_jump_until_it_has_been_handled():
    wall_ms, seen = 0.0, []
    clocks = Clocks(lambda: 0.0, lambda: wall_ms)
    wall_ms = 5000.0
    clocks.check(lambda jump_ms: seen.append((jump_ms, clocks.has_jumped)))
    assert seen == [(5000.0, True)]
    assert not clocks.has_jumped
