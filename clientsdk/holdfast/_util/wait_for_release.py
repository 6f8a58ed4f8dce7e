"""After a release by LockID, waits briefly for the holder to confirm it, at which point the lock becomes free."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, Final

from holdfast.errors import HoldfastError

CONFIRM_TIMEOUT_S: Final = 0.25
"""The longest wait for the holder. A reachable holder responds within a round trip. Waiting for a busy or dead holder
would be slow for a caller that releases many locks of a crashed program in a row."""
FIRST_PAUSE_S: Final = 0.002


async def within(seconds: float, work: Coroutine[Any, Any, None]) -> None:
    """Run ``work``, and cancel it without an error if it takes longer than ``seconds``."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await work


async def wait_until_released(
    is_held: Callable[[], Awaitable[bool]],
    lease_remaining_ms: object,
    *,
    pause: Callable[[float], Awaitable[None]] = asyncio.sleep,
    within: Callable[[float, Coroutine[Any, Any, None]], Awaitable[None]] = within,
) -> None:
    """Poll ``is_held`` until the lock is free, for at most ``CONFIRM_TIMEOUT_S``.

    ``lease_remaining_ms`` is the time until the holder's last deadline as reported by the group, or None if the name
    was freed at once.
    """
    if not isinstance(lease_remaining_ms, int):
        return

    async def poll() -> None:
        pause_s = FIRST_PAUSE_S
        # Ignore errors. The release has succeeded, and the name is free by the holder's deadline at the latest.
        with suppress(HoldfastError):
            while await is_held():
                await pause(pause_s)
                pause_s *= 2

    await within(min(CONFIRM_TIMEOUT_S, lease_remaining_ms / 1000), poll())
