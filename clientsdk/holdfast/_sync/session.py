"""Sessions for threads."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Never, Self, Unpack, overload

import holdfast
from holdfast._client.decorators import LockDecorator
from holdfast._client.factories import lock_options, new_lock, semaphore_options
from holdfast._client.ownership import calling_tasks
from holdfast._client.session import SessionLostCallback
from holdfast._sync.process import ProcessClient, ThreadTransport
from holdfast._transport.confinement import held_elsewhere_error
from holdfast._util.arguments import Release, Seconds
from holdfast._util.blocks import WithBlock, detect_skipped_exit, watch_block
from holdfast._util.fork import process_mutex
from holdfast._util.interruptible import InterruptibleEvent
from holdfast._util.local_object import LocalObject
from holdfast._util.mistakes import NEEDS_PLAIN_WITH, hide_unknown, keyword_error
from holdfast.core.session import SessionCore
from holdfast.core.spared import Closer
from holdfast.errors import OutcomeUnknown, Rejected

from .lock import Lock

if TYPE_CHECKING:
    from holdfast._client.options import SessionLockOptions, SessionSemaphoreOptions


class Session(LocalObject):
    """A lease that covers many locks. Create it with :meth:`holdfast.sync.Client.session`.

    The session has one lease in each shard group in which it holds or awaits a lock, and one keepalive renews all its
    locks in that group. If one of these leases expires, its locks are lost and :attr:`lost` is set. The locks in other
    groups stay held, but the session accepts no new ones. If ``end_session`` ends the session, all its locks are lost
    together.

    ``with session:`` ends the session at the end of the block.
    """

    def __init__(self, process: ProcessClient, create_session: Callable[[], holdfast.Session]) -> None:
        self._process = process
        self._create_session = create_session
        """The function that creates a new session on the current transport, also in a forked child."""
        self._callbacks: list[SessionLostCallback] = []
        self._block: WithBlock | None = None
        self._start()

    def __repr__(self) -> str:
        return f"<holdfast.sync.Session {self._session._describe()}>"

    def _start(self) -> None:
        self._session = self._create_session()
        transport = self._process.transport
        lost = self._lost = InterruptibleEvent()
        self._restarts = self._process.restarts
        self._session.on_lost(lambda loss: lost.set())
        for callback in self._callbacks:
            self._session.on_lost(partial(transport.submit_user_callback, callback))
        self._transport: ThreadTransport = transport  # set last, because other threads read it without the mutex

    @property
    def lost(self) -> threading.Event:
        """An event that is set when the session loses a lease."""
        if self._restarts != self._process.restarts:
            _ = self.wrapped
        return self._lost

    def on_lost(self, callback: SessionLostCallback) -> None:
        """Register a function to call whenever the session loses a lease.

        If a lease is already lost, the function is called soon.

        Args:
            callback: The function. It runs in a thread of the client and receives the :class:`~holdfast.SessionLoss`.
        """
        session = self.wrapped
        self._callbacks.append(callback)
        session.on_lost(partial(self._transport.submit_user_callback, callback))

    @property
    def id(self) -> str:
        """The id of the session. Any process of the tenant can pass it to :meth:`Client.end_session`."""
        return self.wrapped.id

    @property
    def wrapped(self) -> holdfast.Session:
        """The asyncio session that implements this one on the current transport.

        :meta private:
        """
        if self._transport is not self._process.transport:
            with process_mutex():  # Several threads of a child may make their first calls together.
                if self._transport is not self._process.transport and not self._session._has_leases:
                    self._start()
        return self._session

    def _core(self) -> SessionCore:
        """Return the session's protocol state. Raise an error if the test kit has left it in another cluster."""
        core = self.wrapped.core
        if self._transport is not self._process.transport and not self._transport.core.closed:
            raise held_elsewhere_error()
        return core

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
        core = self._core()
        options = lock_options(name, shared, metadata, lock_delay, reentrant, tree, in_session=True)
        lock = new_lock(Lock, self._transport, name, 0, wait, options, core, True, release, max_duration)
        return lock._bind(self._process, self._core)

    @overload
    def semaphore(
        self, name: str, capacity: int, permits: int = ..., **options: Unpack[SessionSemaphoreOptions]
    ) -> Lock: ...

    @overload
    def semaphore(
        self, name: Callable[..., str], capacity: int, permits: int = ..., **options: Unpack[SessionSemaphoreOptions]
    ) -> LockDecorator[Lock]: ...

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
    ) -> Lock | LockDecorator[Lock]:
        """Create a lock object for some permits of a semaphore, which uses the session's lease.

        For the arguments, see :meth:`holdfast.Client.semaphore` and :meth:`holdfast.Client.lock`.

        Returns:
            A lock on the permits, which is not held yet.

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
        core = self._core()
        options = semaphore_options(capacity, permits, metadata, lock_delay)
        lock = new_lock(Lock, self._transport, name, 0, wait, options, core, True, release, max_duration)
        return lock._bind(self._process, self._core)

    def end(self) -> None:
        """Release the locks of the session, even if another process has ended it. It cannot be used afterwards.

        A lock that another running thread has acquired or entered, or that was handed over, is lost instead. It passes
        on when its holder releases it or its lease ends.

        Raises:
            OutcomeUnknown: If a shard group did not respond in time. The release continues in the background.
            Unavailable: If the service could not be reached in time. The release continues in the background.
        """
        try:
            session = self.wrapped
            self._transport.run(session._end(session_closer()))
        except BaseException:
            self._end_in_background()
            raise

    def _end_in_background(self) -> None:
        self._block = None
        if (
            self._transport is self._process.transport
        ):  # else its locks have ended with their transport, or are a parent's
            self._transport.call_in_background(partial(self._session.core.end, None, session_closer()))

    __aenter__ = NEEDS_PLAIN_WITH

    def __enter__(self) -> Self:
        self._block = watch_block(self, self._end_in_background)
        return self

    @detect_skipped_exit
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        with contextlib.suppress(OutcomeUnknown, Rejected):
            self.end()
        self._block = None


def session_closer() -> Closer:
    """Return the calling thread as the one that ends a session."""
    # The tasks of an event loop share its thread, so a block of that thread may be another task's.
    return Closer([threading.current_thread()], ends_own_blocks=not calling_tasks())
