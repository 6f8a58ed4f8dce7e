"""Sessions for threads."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import Self

import holdfast._client.session
from holdfast._client.factories import new_lock, new_semaphore
from holdfast._client.session import SessionLostCallback
from holdfast._sync.process import ProcessClient
from holdfast._util.arguments import Seconds
from holdfast._util.blocks import Block, watch_block, watched
from holdfast.core.session import SessionCore
from holdfast.errors import OutcomeUnknown, Rejected

from .lock import Lock


class Session:
    """A session for threads; see :class:`holdfast.Session`."""

    def __init__(self, process: ProcessClient, make: Callable[[], holdfast._client.session.Session]) -> None:
        """``make`` returns a new session on the current link, also in a forked child."""
        self._process = process
        self._make = make
        self._callbacks: list[SessionLostCallback] = []
        self._block: Block | None = None
        self._begin()

    def _begin(self) -> None:
        self._session = self._make()
        self._link = self._process.link
        lost = self._lost = threading.Event()
        self._restarts = self._process.restarts
        self._session.on_lost(lambda loss: lost.set())
        for callback in self._callbacks:
            self._session.on_lost(partial(self._link.call_back, callback))

    @property
    def lost(self) -> threading.Event:
        """An event that is set when a part of the session is lost."""
        if self._restarts != self._process.restarts:
            self._begin()
        return self._lost

    def on_lost(self, callback: SessionLostCallback) -> None:
        """Call ``callback(loss)`` in a thread of the client whenever a part of the session is lost."""
        session = self.wrapped
        self._callbacks.append(callback)
        session.on_lost(partial(self._link.call_back, callback))

    @property
    def id(self) -> str:
        return self.wrapped.id

    @property
    def wrapped(self) -> holdfast._client.session.Session:
        """The session on the current link."""
        if self._link is not self._process.link:
            self._begin()
        return self._session

    def _core(self) -> SessionCore:
        return self.wrapped.core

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
        """See :meth:`holdfast.Session.lock`."""
        core = self._core()
        lock = new_lock(Lock, self._link, name, 0, wait, shared, metadata, lock_delay, core, reentrant, True, tree)
        return lock._bind(self._process, self._core)

    def semaphore(
        self,
        name: str,
        capacity: int,
        permits: int = 1,
        *,
        wait: Seconds | None = None,
        metadata: bytes | str = b"",
        lock_delay: Seconds = 0.0,
    ) -> Lock:
        """See :meth:`holdfast.Session.semaphore`."""
        core = self._core()
        lock = new_semaphore(Lock, self._link, name, capacity, permits, 0, wait, metadata, lock_delay, core, True)
        return lock._bind(self._process, self._core)

    def end(self) -> None:
        """Release everything that is held through the session."""
        try:
            self._process.run(self.wrapped.end())
        except BaseException:
            self._end_in_background()
            raise

    def _end_in_background(self) -> None:
        self._block = None
        if self._link is self._process.link:  # else its locks have ended with their link, or are a parent's
            self._link.surely(partial(self._session.core.end, None))

    def __enter__(self) -> Self:
        self._block = watch_block(self, self._end_in_background)
        return self

    @watched
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        with contextlib.suppress(OutcomeUnknown, Rejected):
            self.end()
        self._block = None
