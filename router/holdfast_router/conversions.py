"""Spreads the conversion of large reads over several iterations of the event loop.

HTTP, gRPC and administration requests need each holder in their own form. One request can return 20,000 holders from
each group. The limit on large reads only applies to the next request, and converting that many holders at once would
stall all tenants for about a second.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Final, TypeVar

T = TypeVar("T")
R = TypeVar("R")

HOLDERS_AT_ONCE_MAX: Final = 8
"""The most holders that a call converts without waiting. It is low, because all reads of a batch end together."""


class Conversions:
    """A router's queue of large conversions. At most one of them runs in each iteration of the event loop."""

    def __init__(self) -> None:
        self._queue = asyncio.Lock()

    async def one(self, convert: Callable[[T], R], item: T) -> R:
        """Convert an item. Wait for a turn first if it is a lock with many holders."""
        if _holders_of(item) > HOLDERS_AT_ONCE_MAX:
            await self._turn()
        return convert(item)

    async def each(self, convert: Callable[[T], R], items: Iterable[T]) -> list[R]:
        """Convert the items in order, and wait for a turn whenever their holders add up to many."""
        results, holders = [], 0
        for item in items:
            holders += _holders_of(item)
            if holders > HOLDERS_AT_ONCE_MAX:
                await self._turn()
                holders = 0
            results.append(convert(item))
        return results

    async def _turn(self) -> None:
        async with self._queue:
            await asyncio.sleep(0)


def _holders_of(item: object) -> int:
    """Count the holders of a lock in any of its forms, or of an item's ``lock``. Other items have none."""
    return len(getattr(getattr(item, "lock", item), "holders", ()))
