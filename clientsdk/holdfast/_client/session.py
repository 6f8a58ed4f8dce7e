"""Many locks under one lease per group."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from types import TracebackType
from typing import TYPE_CHECKING, Self

from holdfast._client.factories import new_lock, new_semaphore
from holdfast._client.lock import Lock, Semaphore
from holdfast._client.signals import Signal
from holdfast._util.arguments import Seconds
from holdfast.core.session import SessionCore
from holdfast.errors import OutcomeUnknown, Rejected
from holdfast.protocol.frames import Reason

if TYPE_CHECKING:
    from holdfast._transport.base import Connector


@dataclass(frozen=True, slots=True)
class SessionLoss:
    """What ended, and the names of the locks that were lost with it."""

    reason: Reason
    names: tuple[str, ...]
    text: str = ""


SessionLostCallback = Callable[[SessionLoss], object]


class Session:
    """Locks that live and die together, kept alive by one keepalive per shard group however many they are.

    A session has a part in each group in which something is held or awaited through it. Losing a part loses its locks
    and sets ``lost``; the locks in other parts live on, but the session takes no new ones.
    """

    def __init__(self, link: Connector, ttl_ms: int, metadata: bytes) -> None:
        self._callbacks: list[SessionLostCallback] = []
        self._begin(link, ttl_ms, metadata)

    def _begin(self, link: Connector, ttl_ms: int, metadata: bytes) -> None:
        self._link = link
        self._client = link.owner()
        self._id = link.rng.randbytes(16)
        self._core = SessionCore(link.core, self, self._id, ttl_ms, metadata)
        self._lost: Signal[SessionLoss] = Signal()

    def _follow_restart(self) -> None:
        """Become a new session if the test kit has restarted the client."""
        if (link := self._link.latest()) is not self._link:
            self._begin(link, self._core.ttl_ms, self._core.metadata)

    @property
    def id(self) -> str:
        """By which any process of the tenant can end it: ``client.end_session(id)``."""
        self._follow_restart()
        return self._id.hex()

    @property
    def core(self) -> SessionCore:
        self._follow_restart()
        return self._core

    @property
    def lost(self) -> Signal[SessionLoss]:
        """``await session.lost`` ends when a part of the session is lost."""
        self._follow_restart()
        return self._lost

    def on_lost(self, callback: SessionLostCallback) -> None:
        """Call ``callback(loss)`` in the event loop whenever a part of the session is lost; soon when one is."""
        self._follow_restart()
        self._callbacks.append(callback)
        if self._lost.value is not None:
            self._link.tell(callback, self._lost.value)

    def lock(
        self,
        name: str,
        *,
        wait: Seconds | None = None,
        shared: bool = False,
        metadata: bytes | str = b"",
        lock_delay: Seconds = 0.0,
        reentrant: bool = False,
        tree: bool = False,
    ) -> Lock:
        """As :meth:`Client.lock`, under the session's lease and TTL."""
        self._follow_restart()
        return new_lock(
            Lock, self._link, name, 0, wait, shared, metadata, lock_delay, self._core, reentrant, True, tree
        )

    def semaphore(
        self,
        name: str,
        capacity: int,
        permits: int = 1,
        *,
        wait: Seconds | None = None,
        metadata: bytes | str = b"",
        lock_delay: Seconds = 0.0,
    ) -> Semaphore:
        """As :meth:`Client.semaphore`, under the session's lease and TTL."""
        self._follow_restart()
        return new_semaphore(
            Semaphore, self._link, name, capacity, permits, 0, wait, metadata, lock_delay, self._core, True
        )

    async def end(self) -> None:
        """Let go of everything held through the session. It cannot be used afterwards.

        Raises ``OutcomeUnknown`` or ``Unavailable`` when not every group answered in time; then it goes on in the
        background.
        """
        self._follow_restart()
        waiter = self._link.waiter()
        self._core.end(waiter)
        await waiter

    async def __aenter__(self) -> Self:
        self._follow_restart()
        self._link.core.check_open()
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        with contextlib.suppress(OutcomeUnknown, Rejected):
            await self.end()

    def session_lost(self, reason: Reason, names: tuple[str, ...], text: str) -> None:
        """The core's listener."""
        loss = SessionLoss(reason, names, text)
        self._lost.set(loss)
        for callback in self._callbacks:
            self._link.tell(callback, loss)
