"""A watch as its caller iterates over it."""

from __future__ import annotations

from typing import Self

from holdfast._client.info import LockInfo, lock_info
from holdfast._transport.base import Connector
from holdfast.core.watch import Watch


class Watching:
    """What :meth:`Client.watch` returns: ``async for info in client.watch(...)``.

    It goes on until the client is closed, :meth:`aclose` is called, or nobody refers to it any more. A ``next`` that is
    cancelled, say by a timeout, loses nothing: the next one gets what it would have got.
    """

    def __init__(self, link: Connector, target: str, *, prefix: bool) -> None:
        self._link = link
        self._client = link.owner()
        self._watch = Watch(link.core, target, prefix=prefix)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> LockInfo:
        changed = self._watch.changed
        if not self._link.core.ready and self._watch.lives:
            await self._link.ready()
        if not changed:
            waiter = self._link.waiter()
            self._watch.wait(waiter)
            await waiter
        if not changed:
            raise StopAsyncIteration
        return lock_info(changed.pop(next(iter(changed))))

    async def aclose(self) -> None:
        """Watch no longer; a pending ``next`` ends the iteration."""
        self._watch.end()

    def __del__(self) -> None:
        watch = getattr(self, "_watch", None)
        if watch is not None and watch.lives:
            # Whoever drops the last reference may be any thread.
            self._link.soon(watch.end)
