"""Helpers that wait for a condition: ``wait_until`` in threads, and ``until`` in asyncio tasks."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Any


def wait_until(condition: Callable[[], Any], what: str, timeout_s: float = 20.0, *, interval_s: float = 0.01) -> Any:
    """Return the first true result of ``condition``. Fail the test after ``timeout_s``."""
    deadline = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited {timeout_s} s for {what}"
        time.sleep(interval_s)
    return result


async def until(condition: Callable[[], Any], seconds: float = 10.0, *, interval_s: float = 0.001) -> Any:
    """Return the first true result of ``condition``, which may be async. Raise TimeoutError after ``seconds``."""
    async with asyncio.timeout(seconds):
        while True:
            result = condition()
            if result := await result if inspect.iscoroutine(result) else result:
                return result
            await asyncio.sleep(interval_s)
