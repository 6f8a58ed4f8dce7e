"""Spreads the conversion of large reads over several iterations of the event loop.

HTTP, gRPC and administration requests need each holder in their own form. One request can return tens of thousands of
holders. The limit on large reads only applies to the next request, and converting that many holders at once would stall
all tenants for about a second.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Final, TypeVar
from weakref import WeakValueDictionary

T = TypeVar("T")
R = TypeVar("R")

HOLDERS_AT_ONCE_MAX: Final = 8
"""The most holders that a call converts without waiting. It is low, because all reads of a batch end together."""


class Conversions:
    """Queues of large conversions. At most one of each tenant runs in each iteration of the event loop.

    A conversion waits only for those of its own tenant, whose number the limits on concurrent calls bound.
    """

    def __init__(self) -> None:
        self._queues: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()
        self._is_closed = False

    async def convert(self, tenant: int, convert: Callable[[T], R], item: T) -> R:
        """Convert an item. Wait for a turn first if it is a lock with many holders."""
        if _count_holders(item) > HOLDERS_AT_ONCE_MAX:
            await self._wait_for_turn(tenant)
        return convert(item)

    async def convert_all(self, tenant: int, convert: Callable[[T], R], items: Iterable[T]) -> list[R]:
        """Convert the items in order, and wait for a turn whenever their holders add up to many."""
        results, holders = [], 0
        for item in items:
            holders += _count_holders(item)
            if holders > HOLDERS_AT_ONCE_MAX:
                await self._wait_for_turn(tenant)
                holders = 0
            results.append(convert(item))
        return results

    def close(self) -> None:
        """Let no further conversion wait, so that batches deliver their grants before the router stops."""
        self._is_closed = True

    async def _wait_for_turn(self, tenant: int) -> None:
        if not self._is_closed:
            async with self._queues.setdefault(tenant, asyncio.Lock()):
                await asyncio.sleep(0)


def _count_holders(item: object) -> int:
    """Count the holders of a lock in any of its forms, or of an item's ``lock``. Other items have none."""
    return len(getattr(getattr(item, "lock", item), "holders", ()))
