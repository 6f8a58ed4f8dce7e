"""Helpers that wait for a condition: ``wait_until`` in threads, and ``until`` in asyncio tasks."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable


def wait_until(condition: Callable[[], bool], what: str, timeout_s: float = 20.0) -> None:
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline, f"waited {timeout_s} s for {what}"
        time.sleep(0.01)


async def until(condition: Callable[[], object], seconds: float = 10.0) -> None:
    """Wait until other tasks have made the condition true. Raises TimeoutError after ``seconds``."""
    async with asyncio.timeout(seconds):
        while not condition():
            await asyncio.sleep(0.001)
