"""Locks that the router renews for a caller of ``/v1/hold`` while that caller is connected.

Once a grant was sent, the router gives it back only when the caller says that it has stopped. In every other case the
router merely stops renewing, and the shard group ends the hold at its deadline.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from typing import Annotated, Final

from msgspec import Meta

from holdfast.core.lock import Hold
from holdfast.errors import LockLost
from holdfast.protocol.frames import Reason

from .requests import Grant, Renewed, Told

LOOKS_PER_TTL: Final = 12
"""How often the lease is checked for a renewal. It is renewed three times per TTL."""
DELIVERY_PART: Final = 0.1
DELIVERY_MS_MAX: Final = 1000
"""A caller that hangs up to release counts from the arrival of an event. The router allows this part of the TTL, and at
most this time, for the delivery."""


class Lost(Told, frozen=True, kw_only=True):
    """The router renews the lock no longer. Unless the reason is ``left``, the lock is lost: stop, then release it. It
    passes on when you have released it, or when the last ``expires_in_ms`` is over."""

    reason: Annotated[
        str, Meta(description="`stolen`, `forced`, `released`, `expired`, or `left` by a router that stops.")
    ]
    text: Annotated[str, Meta(description="The reason given by the client that took the lock.")] = ""


class Holding(ABC):
    """A lock that is renewed while its caller listens. Call :meth:`tell`, then :meth:`news` until that returns a
    :class:`Lost`. Call :meth:`end` in any case."""

    def __init__(self, ttl_ms: int) -> None:
        self.ttl_ms = ttl_ms
        self._is_told = False
        """Whether the caller may know of the grant."""
        self._lost: asyncio.Future[Lost] = asyncio.get_running_loop().create_future()

    @abstractmethod
    def tell(self) -> Grant | Renewed | Lost:
        """Return the first event. From now on the caller may rely on the lock. Raises ``LockLost`` if the lock was lost
        before its grant could be sent."""

    @abstractmethod
    async def news(self) -> Renewed | Lost:
        """Wait for the next renewal, or for the loss of the lock."""

    @abstractmethod
    async def over(self) -> None:
        """After a loss, wait for as long as the connection is still of use."""

    @abstractmethod
    def end(self, *, hung_up: bool) -> None:
        """Stop renewing. ``hung_up``: the other end has closed the connection."""

    def _lose(self, reason: str, text: str) -> None:
        if not self._lost.done():
            self._lost.set_result(Lost(reason=reason, text=text))


class ConnectionHolding(Holding):
    """A lock that its caller releases by hanging up. It is the listener of its hold."""

    def __init__(self, hold: Hold) -> None:
        super().__init__(hold.ttl_ms)
        self._hold = hold
        self.lock_id = ""
        self._until_ms = 0.0
        """The end of the lease, as the caller knows it."""
        self._ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def hold_lost(self, reason: Reason, text: str) -> None:
        self._lose(reason.name.lower(), text)

    def tell(self) -> Grant:
        hold = self._hold
        if hold.until_ms <= hold.core.clock():
            raise LockLost(hold.name, hold.token, hold.reason or Reason.EXPIRED, hold.text)
        self._is_told, self._until_ms = True, hold.until_ms
        return Grant(name=hold.name, token=hold.token, lock_id=self.lock_id, expires_in_ms=self._expires_in_ms())

    def _expires_in_ms(self) -> int:
        delivery_ms = min(self.ttl_ms * DELIVERY_PART, DELIVERY_MS_MAX)
        return max(int(self._until_ms - self._hold.core.clock() - delivery_ms), 1)

    async def news(self) -> Renewed | Lost:
        while not self._lost.done():
            until_ms = self._hold.until_ms
            if until_ms > self._until_ms:
                self._until_ms = until_ms
                return Renewed(expires_in_ms=self._expires_in_ms())
            await asyncio.wait((self._lost,), timeout=self.ttl_ms / 1000 / LOOKS_PER_TTL)
        return self._lost.result()

    async def over(self) -> None:
        """Wait until the lease has ended: until then a hang-up passes the lock on sooner."""
        await asyncio.wait((self._ended,), timeout=(self._until_ms - self._hold.core.clock()) / 1000)

    def end(self, *, hung_up: bool) -> None:
        if self._ended.done():
            return
        self._ended.set_result(None)
        if hung_up or not self._is_told:
            self._hold.give_up()
        elif self._hold.until_ms:
            self._hold.leave_to_its_caller()
        self._lose("left", "this router is stopping: renew the lock by its token at another one")
