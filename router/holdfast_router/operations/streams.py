"""What callers of HTTP and gRPC listen to: a lock that is held for them, and how locks look."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Annotated, Final

from msgspec import Meta

from holdfast.arguments import prefix_of
from holdfast.core.client import ClientCore
from holdfast.core.lock import Hold
from holdfast.core.watch import Watch as CoreWatch
from holdfast.errors import InvalidArgument
from holdfast.protocol.frames import Reason
from holdfast.protocol.names import check_name
from holdfast.protocol.permissions import check_permission
from holdfast.protocol.tenants import KeyRole

from .callers import Caller
from .requests import Grant, LockState, Renewed, Told, Watch, lock_state

LOOKS_PER_TTL: Final = 12
"""How often the lease is checked for a renewal. It is renewed three times per TTL."""


class Lost(Told, frozen=True, kw_only=True):
    """The lock is held no more. Stop, and hang up: then it passes on at once, else when the last ``expires_in_ms`` is
    over."""

    reason: Annotated[
        str, Meta(description="`stolen`, `forced`, `released`, `expired`, or `left` by a router that stops.")
    ]
    text: Annotated[str, Meta(description="The reason given by whoever took it.")] = ""


class Holding:
    """A lock that is renewed for as long as its caller listens. Pass this to ``hold`` as its listener, and call
    :meth:`end` once in any case."""

    def __init__(self, hold: Hold) -> None:
        self.hold = hold
        self.grant: Grant
        self.is_told = False
        """Whether the caller may know of the grant."""
        self._until_ms = 0.0
        """The end of the lease, as the caller knows it."""
        self._lost: asyncio.Future[Lost] = asyncio.get_running_loop().create_future()

    def hold_lost(self, reason: Reason, text: str) -> None:
        self._lost.set_result(Lost(reason=reason.name.lower(), text=text))
        if reason == Reason.RELEASED:
            self.hold.give_up()  # by its token, mostly by the holder itself: at once, as what was acquired over HTTP

    def granted(self, grant: Grant) -> None:
        self.grant, self._until_ms = grant, self.hold.until_ms

    async def news(self) -> Renewed | Lost:
        """Wait for the next renewal, or for the loss of the lock."""
        while not self._lost.done():
            until_ms = self.hold.until_ms
            if until_ms > self._until_ms:
                self._until_ms = until_ms
                return Renewed(expires_in_ms=int(until_ms - self.hold.core.clock()))
            await asyncio.wait((self._lost,), timeout=self.hold.ttl_ms / 1000 / LOOKS_PER_TTL)
        return self._lost.result()

    async def over(self) -> None:
        """After a loss: wait until the lease that the caller knows of has ended."""
        await asyncio.sleep((self._until_ms - self.hold.core.clock()) / 1000)

    def end(self, *, hung_up: bool) -> None:
        """``hung_up``: the caller has gone, so the lock is released. Else the caller keeps it until the lease ends."""
        if hung_up or not self.is_told or self._lost.done():
            self.hold.give_up()
        elif self.hold.until_ms:
            self.hold.leave_to_its_caller()
            self._lost.set_result(
                Lost(reason="left", text="this router is stopping: renew the lock by its token at another one")
            )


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
