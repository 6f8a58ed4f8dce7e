"""Watches for HTTP and gRPC callers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from holdfast._util.arguments import prefix_of
from holdfast.core.client import ClientCore
from holdfast.core.watch import Watch as CoreWatch
from holdfast.errors import InvalidArgument
from holdfast.protocol.names import check_name
from holdfast.protocol.permissions import check_permission
from holdfast.protocol.tenants import KeyRole

from .callers import Caller
from .holdings import LOOKS_PER_TTL, Holding, Lost
from .requests import LockState, Watch, lock_state

__all__ = ["LOOKS_PER_TTL", "Holding", "Lost", "Shown", "begin_watch"]  # Release 0.4.0 defined the first three here.


def begin_watch(core: ClientCore, caller: Caller, asked: Watch) -> CoreWatch:
    """Validate a watch request and start the watch. Raises ``InvalidArgument``, ``InvalidName`` or ``Forbidden``."""
    if (asked.name is None) == (asked.prefix is None):
        raise InvalidArgument("a watch must have exactly one of name and prefix")
    target = asked.name if asked.name is not None else prefix_of(asked.prefix or "")
    check_permission(caller.principal, KeyRole.READ, target)
    if asked.name is not None:
        check_name(target)
    core.check_open()
    return CoreWatch(core, target, prefix=asked.prefix is not None, patient=False)


class Shown:
    """An async iterator over the states of the watched locks, now and after each change. Rapid changes may be merged.

    The iterator never ends, so the caller must close it. It is a class because a generator that was never started
    cannot run its cleanup. Iterating raises the error that ended the watch: ``Forbidden``, or ``Overloaded`` if the
    tenant has too many watches.
    """

    def __init__(self, watch: CoreWatch, told: Callable[[], None]) -> None:
        self._watch = watch
        self._told = told

    def __aiter__(self) -> Shown:
        return self

    async def __anext__(self) -> LockState:
        watch = self._watch
        if not watch.changed:
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            watch.wait(waiter)
            await waiter
        if not watch.changed:
            raise StopAsyncIteration  # The watch was closed in the meantime.
        self._told()
        return lock_state(watch.take())

    def end(self) -> None:
        self._watch.end()

    async def aclose(self) -> None:
        """End the watch. This method exists for ``contextlib.aclosing``."""
        self.end()
