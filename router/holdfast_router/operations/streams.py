"""Watches of callers over HTTP and gRPC."""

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
    """Raises ``InvalidArgument``, ``InvalidName``, ``Forbidden``."""
    if (asked.name is None) == (asked.prefix is None):
        raise InvalidArgument("a watch is of a name or of a prefix: pass one of them")
    target = asked.name if asked.name is not None else prefix_of(asked.prefix or "")
    check_permission(caller.principal, KeyRole.READ, target)
    if asked.name is not None:
        check_name(target)
    core.check_open()
    return CoreWatch(core, target, prefix=asked.prefix is not None, patient=False)


class Shown:
    """The state of the watched names, now and after each change. Several quick changes may be shown as one.

    It has no end: close it. It is a class, because a generator that was never started cannot be closed. Raises what
    ended the watch: ``Forbidden``, or ``Overloaded`` when the tenant has too many.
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
            raise StopAsyncIteration  # It was closed in the meantime.
        self._told()
        return lock_state(watch.changed.pop(next(iter(watch.changed))))

    def end(self) -> None:
        self._watch.end()

    async def aclose(self) -> None:
        """For ``contextlib.aclosing``."""
        self.end()
