"""Sessions for asyncio. A session holds many locks under one lease in each shard group."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, replace
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Never, Self, Unpack, overload

from holdfast._client.decorators import LockDecorator
from holdfast._client.factories import lock_options, new_lock, semaphore_options
from holdfast._client.lock import Lock, Semaphore
from holdfast._client.ownership import calling_tasks, mark_as_coroutine_function
from holdfast._client.signals import Signal
from holdfast._transport.confinement import held_elsewhere_error
from holdfast._util.arguments import Release, Seconds
from holdfast._util.fork import after_fork_in_child, notice_fork
from holdfast._util.local_object import LocalObject
from holdfast._util.mistakes import NEEDS_ASYNC_WITH, hide_unknown, keyword_error
from holdfast.core.session import SessionCore
from holdfast.core.spared import Closer
from holdfast.errors import OutcomeUnknown, Rejected
from holdfast_common.protocol.frames import Reason

if TYPE_CHECKING:
    from holdfast._client.options import SessionLockOptions, SessionSemaphoreOptions
    from holdfast._transport.base import Transport


@dataclass(frozen=True, slots=True)
class SessionLoss:
    """The loss of a session, or of its lease in one shard group.

    Attributes:
        reason: The cause, as far as the client knows it.
        names: The names of the locks that were lost.
        text: An explanation, such as the ``reason`` that was passed to ``end_session``. It may be empty.
    """

    reason: Reason
    names: tuple[str, ...]
    text: str = ""


SessionLostCallback = Callable[[SessionLoss], object]


class Session(LocalObject):
    """A lease that covers many locks. Create it with :meth:`holdfast.Client.session`.

    The session has one lease in each shard group in which it holds or awaits a lock, and one keepalive renews all its
    locks in that group. If one of these leases expires, its locks are lost and :attr:`lost` is set. The locks in other
    groups stay held, but the session accepts no new ones. If ``end_session`` ends the session, all its locks are lost
    together.

    ``async with session:`` ends the session at the end of the block.
    """

    def __init__(self, transport: Transport, ttl_ms: int, metadata: bytes) -> None:
        notice_fork()
        self._callbacks: list[SessionLostCallback] = []
        self._start(transport, ttl_ms, metadata)

    def _start(self, transport: Transport, ttl_ms: int, metadata: bytes) -> None:
        self._transport = transport
        self._client = transport.client_ref()
        self._core = SessionCore(transport.core, self, transport.rng.randbytes(16), ttl_ms, metadata)
        self._lost: Signal[SessionLoss] = Signal()
        _sessions.add(self)

    def __repr__(self) -> str:
        return f"<holdfast.Session {self._describe()}>"

    def _describe(self) -> str:
        """Return the details for the ``repr``. The id is shortened, because it is meant to be hard to guess."""
        core = self._core
        state = "lost" if core.end_reason else "ended" if core.closed or core.core.closed else "open"
        return f"{core.id.hex()[:8]}... ttl={core.ttl_ms / 1000:g} {state}"

    @property
    def _has_leases(self) -> bool:
        return not self._transport.core.closed and self._core.id in self._transport.core.sessions

    def _follow_restart(self) -> None:
        """Become a new session if the test kit has restarted the client, unless this one still has locks."""
        notice_fork()
        if (transport := self._transport.latest()) is not self._transport and not self._has_leases:
            self._start(transport, self._core.ttl_ms, self._core.metadata)

    @property
    def id(self) -> str:
        """The id of the session. Any process of the tenant can pass it to :meth:`Client.end_session`."""
        self._follow_restart()
        self._core.is_id_exposed = True
        return self._core.id.hex()

    @property
    def core(self) -> SessionCore:
        """The protocol state of the session on the client's current transport.

        :meta private:
        """
        self._follow_restart()
        if self._transport.successor is not None:
            raise held_elsewhere_error()
        return self._core

    @property
    def lost(self) -> Signal[SessionLoss]:
        """A signal that is set when the session loses a lease.

        ``await session.lost`` returns a :class:`SessionLoss` with the first cause, and the names of all locks that were
        lost with the session's leases so far.
        """
        self._follow_restart()
        self._transport.follow_loop()
        return self._lost

    def on_lost(self, callback: SessionLostCallback) -> None:
        """Register a function to call whenever the session loses a lease.

        If a lease is already lost, the function is called soon.

        Args:
            callback: The function. It runs in the event loop and receives the :class:`~holdfast.SessionLoss`.
        """
        self._follow_restart()
        self._transport.follow_loop()
        self._callbacks.append(callback)
        if self._lost.value is not None:
            self._transport.notify(callback, self._lost.value)

    @overload
    def lock(self, name: str, **options: Unpack[SessionLockOptions]) -> Lock: ...

    @overload
    def lock(self, name: Callable[..., str], **options: Unpack[SessionLockOptions]) -> LockDecorator[Lock]: ...

    @hide_unknown
    def lock(
        self,
        name: str | Callable[..., str],
        *,
        wait: Seconds | None = None,
        shared: bool = False,
        metadata: bytes | str = b"",
        lock_delay: Seconds = 0.0,
        reentrant: bool = False,
        tree: bool = False,
        release: Release = "eager",
        max_duration: Seconds | None = None,
        **unknown: Never,
    ) -> Lock | LockDecorator[Lock]:
        """Create a lock object that uses the session's lease. No request is sent until the lock is acquired.

        For the arguments, see :meth:`holdfast.Client.lock`. With ``reentrant``, the session may hold the lock several
        times.

        Returns:
            The lock, which is not held yet.

        Raises:
            InvalidArgument: If an argument is invalid. An invalid name raises the subclass ``InvalidName``.
        """
        if unknown:
            raise keyword_error(self.lock, unknown)
        if callable(name):
            create = partial(
                self.lock, wait=wait, shared=shared, metadata=metadata, lock_delay=lock_delay, reentrant=reentrant,
                tree=tree, release=release, max_duration=max_duration,
            )  # fmt: skip
            return LockDecorator(name, create)
        self._follow_restart()
        options = lock_options(name, shared, metadata, lock_delay, reentrant, tree, in_session=True)
        return new_lock(Lock, self._transport, name, 0, wait, options, self._core, True, release, max_duration)

    @overload
    def semaphore(
        self, name: str, capacity: int, permits: int = ..., **options: Unpack[SessionSemaphoreOptions]
    ) -> Semaphore: ...

    @overload
    def semaphore(
        self, name: Callable[..., str], capacity: int, permits: int = ..., **options: Unpack[SessionSemaphoreOptions]
    ) -> LockDecorator[Semaphore]: ...

    @hide_unknown
    def semaphore(
        self,
        name: str | Callable[..., str],
        capacity: int,
        permits: int = 1,
        *,
        wait: Seconds | None = None,
        metadata: bytes | str = b"",
        lock_delay: Seconds = 0.0,
        release: Release = "eager",
        max_duration: Seconds | None = None,
        **unknown: Never,
    ) -> Semaphore | LockDecorator[Semaphore]:
        """Create a lock object for some permits of a semaphore, which uses the session's lease.

        For the arguments, see :meth:`holdfast.Client.semaphore` and :meth:`holdfast.Client.lock`.

        Returns:
            The semaphore, which is not held yet.

        Raises:
            InvalidArgument: If an argument is invalid. An invalid name raises the subclass ``InvalidName``.
        """
        if unknown:
            raise keyword_error(self.semaphore, unknown)
        if callable(name):
            create = partial(
                self.semaphore, capacity=capacity, permits=permits, wait=wait, metadata=metadata, lock_delay=lock_delay,
                release=release, max_duration=max_duration,
            )  # fmt: skip
            return LockDecorator(name, create)
        self._follow_restart()
        options = semaphore_options(capacity, permits, metadata, lock_delay)
        return new_lock(Semaphore, self._transport, name, 0, wait, options, self._core, True, release, max_duration)

    @mark_as_coroutine_function
    def end(self) -> Coroutine[Any, Any, None]:
        """Release the locks of the session, even if another process has ended it. It cannot be used afterwards.

        A lock that another running task has acquired or entered, or that was handed over, is lost instead. It passes
        on when its holder releases it or its lease ends.

        Raises:
            OutcomeUnknown: If a shard group did not respond in time. The release continues in the background.
            Unavailable: If the service could not be reached in time. The release continues in the background.
        """
        # Like ``Client.close``, this must see its caller before gather or shield move it to another task.
        return self._end(Closer(calling_tasks(), ends_own_blocks=True))

    async def _end(self, closer: Closer) -> None:
        self._follow_restart()
        if not self._transport.core.closed:
            self._transport.check_caller()
        waiter = self._transport.waiter()
        self._core.end(waiter, closer)
        await waiter

    __enter__ = NEEDS_ASYNC_WITH

    async def __aenter__(self) -> Self:
        self._follow_restart()
        self._transport.core.check_open()
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        with contextlib.suppress(OutcomeUnknown, Rejected):
            await self.end()

    def session_lost(self, reason: Reason, names: tuple[str, ...], text: str) -> None:
        """Handle the loss of a lease and its locks ``names``, for ``reason`` and with the explanation ``text``.

        :meta private:
        """
        loss = SessionLoss(reason, names, text)
        if (earlier := self._lost.value) is None:
            self._lost.set(loss)
        else:  # Leases in different groups can expire at different times, and a signal is set only once.
            self._lost = Signal()
            self._lost.set(replace(earlier, names=earlier.names + names))
        for callback in self._callbacks:
            self._transport.notify(callback, loss)


_sessions: weakref.WeakSet[Session] = weakref.WeakSet()


def _after_fork() -> None:
    """Give each session that a forked child can still use an id of its own. Otherwise all children would share it."""
    for session in list(_sessions):
        if not session._transport.core.closed:
            session._core.id = session._transport.rng.randbytes(len(session._core.id))


after_fork_in_child(_after_fork)
