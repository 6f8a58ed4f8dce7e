"""A lock that was released for its holder is free once the holder has let go: that is waited for, but not for long."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, Final

from holdfast.errors import HoldfastError

CONFIRMED_S: Final = 0.25
"""A holder that can be reached answers within a round trip. One that is in a block, or dead, is not worth waiting for:
whoever releases what a crashed program left behind does so for many locks, one after the other."""
FIRST_PAUSE_S: Final = 0.002


async def within(seconds: float, work: Coroutine[Any, Any, None]) -> None:
    """Cancel it when it takes longer."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await work


async def until_let_go(
    is_held: Callable[[], Awaitable[bool]],
    left_ms: object,
    *,
    pause: Callable[[float], Awaitable[None]] = asyncio.sleep,
    within: Callable[[float, Coroutine[Any, Any, None]], Awaitable[None]] = within,
) -> None:
    """``left_ms``: what the group said of the holder's last deadline; nothing when the name was free at once."""
    if not isinstance(left_ms, int):
        return

    async def look() -> None:
        pause_s = FIRST_PAUSE_S
        # It is released, whatever comes in the way of looking, and free at that deadline at the latest.
        with suppress(HoldfastError):
            while await is_held():
                await pause(pause_s)
                pause_s *= 2

    await within(min(CONFIRMED_S, left_ms / 1000), look())
