"""An acquire that has ended leaves nothing in memory for the rest of its wait, which may be a day."""

from __future__ import annotations

import gc
import tracemalloc

import pytest

from holdfast.core.lock import Hold
from holdfast.core.runtime import BUCKET_MS, UNTIMED, Wheel
from holdfast_common.protocol.limits import WAIT_MS_MAX
from tests.sdk.core.test_given_waits import TTL_MS, A, assert_only_grant, begin, end, wait


class Timer:
    bucket = UNTIMED


@pytest.mark.parametrize("outage", ["no router", "no leader"])
@pytest.mark.parametrize("outage_ms", [1000, 6000])
def test_delayed_acquire_is_freed(world, peer, outage, outage_ms):
    lock = peer.lock(A, TTL_MS, WAIT_MS_MAX - 1)
    if outage == "no router":
        peer.cut()
    lock.acquire()
    if outage != "no router":
        begin(outage, world, peer)
    wait(world, outage_ms)
    end(world, peer)
    assert_only_grant(world, lock)
    wait(world, 70_000)
    gc.collect()
    assert isinstance(lock.hold, Hold)
    assert [each for each in gc.get_referrers(lock.hold) if each is not lock and each is not vars(lock)] == []


def test_cancelled_timers_use_no_memory_behind_an_earlier_one():
    wheel, standby, waiter = Wheel(lambda _: None), Timer(), Timer()
    wheel.add(standby, WAIT_MS_MAX)
    tracemalloc.start()
    try:
        for number in range(1, 20_000):
            wheel.add(waiter, WAIT_MS_MAX + number * BUCKET_MS)
            wheel.discard(waiter)
        used_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert used_bytes < 500_000
    assert wheel.pop_due(2 * WAIT_MS_MAX) == [standby]
