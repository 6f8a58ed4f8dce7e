"""The timers of a router's own clients count the time for which its machine was suspended."""

import asyncio

from holdfast._util.clock import boottime_ms
from holdfast_router.operations import local_transport

HOUR_MS = 3_600_000


async def test_timer_that_became_due_during_a_suspend_fires_after_it(router, monkeypatch):
    suspended_ms = 0
    monkeypatch.setattr(local_transport, "boottime_ms", lambda: boottime_ms() + suspended_ms)
    core, fired = router.operations._core_of(1), asyncio.Event()
    core.after(HOUR_MS, fired.set)
    core.advance()  # The long timer is now the only one.
    suspended_ms = HOUR_MS
    await asyncio.wait_for(fired.wait(), 20)
