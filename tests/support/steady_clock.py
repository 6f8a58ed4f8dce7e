"""Clocks that stand still while the test process is stalled, for tests that run a service and its clients in one loop.

Such tests use timeouts and leases of a few hundred milliseconds. A busy machine or a garbage collection can stop the
process for longer than that, and a request that should have succeeded would then time out.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Iterator
from unittest import mock

STEP_MAX_S = 0.01
"""The most that the clocks advance between two readings."""


class _Clock:
    def __init__(self) -> None:
        self._monotonic, self._sleep = time.monotonic, time.sleep
        clocks = [
            getattr(time, f"CLOCK_{name}", time.CLOCK_MONOTONIC) for name in ("BOOTTIME", "MONOTONIC", "REALTIME")
        ]
        self._offsets = {clock: time.clock_gettime(clock) - time.monotonic() for clock in clocks}
        self._lock = threading.RLock()
        self._read_at = time.monotonic()
        self._stalled_s = 0.0

    def monotonic(self) -> float:
        with self._lock:
            now = self._monotonic()
            self._stalled_s += max(now - self._read_at - STEP_MAX_S, 0.0)
            self._read_at = now
            return now - self._stalled_s

    def clock_gettime(self, clock: int) -> float:
        return self.monotonic() + self._offsets[clock]

    def sleep(self, seconds: float) -> None:
        """Sleep, and count all of that time, so that a test can still block the process on purpose."""
        until = self.monotonic() + seconds
        self._sleep(seconds)
        with self._lock:
            missing_s = max(until - self.monotonic(), 0.0)
            self._stalled_s -= missing_s


@contextlib.contextmanager
def steady_clocks() -> Iterator[None]:
    """Replace the clocks that the running event loop and the SDK read."""
    loop, clock = asyncio.get_running_loop(), _Clock()

    def keep_reading() -> None:
        nonlocal timer
        timer = loop.call_later(STEP_MAX_S / 2, keep_reading)

    with mock.patch.multiple(time, monotonic=clock.monotonic, clock_gettime=clock.clock_gettime, sleep=clock.sleep):
        timer = loop.call_soon(keep_reading)
        try:
            yield
        finally:
            timer.cancel()
