"""The client for threads."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from datetime import tzinfo
from types import TracebackType
from typing import Any, Self

import holdfast._client.client
from holdfast._client.factories import new_claim, new_lock, new_lock_set, new_once, new_semaphore, new_steal
from holdfast._client.info import LockInfo, SessionInfo
from holdfast._client.recipes.gate import GATE_KEPT
from holdfast._sync.process import ProcessClient
from holdfast._util.arguments import Seconds, max_hold_ms_of
from holdfast._util.blocks import Block, watch_block, watched
from holdfast.errors import LockTimeout
from holdfast.protocol.limits import LIST_PAGE_MAX

from .lock import Lock
from .recipes import Claim, Election, LockSet, Once
from .session import Session


class Client:
    """Made by :func:`connect`; any thread may use it. See :class:`holdfast.Client` for arguments and errors."""

    def __init__(self, process: ProcessClient, holder: ProcessClient | None = None) -> None:
        """``process`` talks to a router. ``holder`` holds ordinary locks instead, if there is an agent."""
        self._process = process
        self._holder = holder or process
        self._block: Block | None = None

    @property
    def _client(self) -> holdfast._client.client.Client:
        return self._process.client

    # Life cycle.

    def __enter__(self) -> Self:
        self._block = watch_block(self, self._end)
        return self

    @watched
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()
        self._block = None

    def close(self) -> None:
        """Release all locks and disconnect."""
        try:
            for process in {self._holder: None, self._process: None}:
                process.close()
        except BaseException:
            self._end()
            raise

    def _end(self) -> None:
        """Close without waiting, after an interruption: the program will not call :meth:`close` again."""
        self._block = None
        for process in {self._holder: None, self._process: None}:
            process.close_in_background()

    @property
    def connected(self) -> bool:
        """Whether the client is connected to a router or to the agent. Calls wait up to ``timeout`` for that."""
        return self._holder.link.is_connected()

    def on_connection(self, callback: Callable[[bool], object]) -> None:
        """Call ``callback(connected)`` in a thread of the client whenever a connection is made or lost."""
        self._holder.link.listen(callback)

    # Locks. An agent knows neither sessions nor tree locks, so those pass through it to a router.

    def lock(
        self,
        name: str,
        *,
        ttl: Seconds = 30.0,
        wait: Seconds | None = None,
        shared: bool = False,
        metadata: bytes | str = b"",
        lock_delay: Seconds = 0.0,
        session: Session | None = None,
        reentrant: bool = False,
        renew: bool = True,
        tree: bool = False,
        max_hold: Seconds | None = None,
    ) -> Lock:
        """See :meth:`holdfast.Client.lock`.

        ``max_hold``: the seconds for which an agent renews the lock without hearing from this process, up to the
        agent's own limit. Without an agent, the lock of a silent process expires with its TTL.
        """
        max_hold_ms = 0 if max_hold is None else max_hold_ms_of(max_hold)
        if session is not None:
            return session.lock(
                name, wait=wait, shared=shared, metadata=metadata, lock_delay=lock_delay, reentrant=reentrant, tree=tree
            )
        holder = self._process if tree else self._holder
        lock = new_lock(Lock, holder.link, name, ttl, wait, shared, metadata, lock_delay, None, reentrant, renew, tree)
        return lock._bind(holder, None, max_hold_ms)

    def try_lock(
        self,
        name: str,
        *,
        ttl: Seconds = 30.0,
        shared: bool = False,
        metadata: bytes | str = b"",
        lock_delay: Seconds = 0.0,
        session: Session | None = None,
        reentrant: bool = False,
        renew: bool = True,
        tree: bool = False,
        max_hold: Seconds | None = None,
    ) -> Lock | None:
        lock = self.lock(
            name, ttl=ttl, wait=0, shared=shared, metadata=metadata, lock_delay=lock_delay, session=session,
            reentrant=reentrant, renew=renew, tree=tree, max_hold=max_hold,
        )  # fmt: skip
        try:
            lock.acquire()
        except LockTimeout:
            return None
        lock.handed_out = True
        return lock

    def semaphore(
        self,
        name: str,
        capacity: int,
        permits: int = 1,
        *,
        ttl: Seconds = 30.0,
        wait: Seconds | None = None,
        metadata: bytes | str = b"",
        lock_delay: Seconds = 0.0,
        session: Session | None = None,
        renew: bool = True,
        max_hold: Seconds | None = None,
    ) -> Lock:
        max_hold_ms = 0 if max_hold is None else max_hold_ms_of(max_hold)
        if session is not None:
            return session.semaphore(name, capacity, permits, wait=wait, metadata=metadata, lock_delay=lock_delay)
        holder = self._holder
        lock = new_semaphore(Lock, holder.link, name, capacity, permits, ttl, wait, metadata, lock_delay, None, renew)
        return lock._bind(holder, None, max_hold_ms)

    def session(self, *, ttl: Seconds = 30.0, metadata: bytes | str = b"") -> Session:
        return Session(self._process, lambda: self._client.session(ttl=ttl, metadata=metadata))

    def steal(
        self,
        name: str,
        *,
        ttl: Seconds = 30.0,
        wait: Seconds | None = None,
        metadata: bytes | str = b"",
        session: Session | None = None,
        reason: str = "",
        now: bool = False,
        renew: bool = True,
    ) -> Lock:
        holder, core = (self._holder, None) if session is None else (self._process, session._core)
        lock = new_steal(Lock, holder.link, name, ttl, wait, metadata, core() if core else None, reason, now, renew)
        lock._bind(holder, core).acquire()
        lock.handed_out = True
        return lock

    def release(self, lock_id: str) -> None:
        if not self._holder.release(lock_id):
            self._process.run(self._client.release(lock_id))

    def force_release(self, name: str, *, token: int = 0, reason: str = "", now: bool = False) -> None:
        self._process.run(self._client.force_release(name, token=token, reason=reason, now=now))

    def end_session(self, session_id: str, *, reason: str = "", now: bool = False) -> None:
        self._process.run(self._client.end_session(session_id, reason=reason, now=now))

    # Recipes.

    def once(
        self,
        name: str,
        *,
        every: Seconds,
        timezone: str | tzinfo | None = None,
        offset: Seconds = 0,
        tolerance: Seconds = 0,
        retry: bool = False,
        ttl: Seconds = 30.0,
        wait: Seconds | None = 0,
        metadata: bytes | str = b"",
    ) -> Once:
        once = new_once(Once, self._client._link, name, every, retry, ttl, wait, metadata, timezone, offset, tolerance)
        return once._bind(self._process)

    def claim_any(
        self,
        names: Iterable[str] | None = None,
        *,
        prefix: str | None = None,
        ttl: Seconds = 30.0,
        wait: Seconds | None = None,
        metadata: bytes | str = b"",
        lock_delay: Seconds = 0.0,
    ) -> Claim:
        client = self._client
        claim = new_claim(Claim, client._link, names, prefix, ttl, wait, metadata, lock_delay, client._claimed)
        return claim._bind(self._process)

    def try_any(
        self,
        names: Iterable[str] | None = None,
        *,
        prefix: str | None = None,
        ttl: Seconds = 30.0,
        metadata: bytes | str = b"",
        lock_delay: Seconds = 0.0,
    ) -> Claim | None:
        claim = self.claim_any(names, prefix=prefix, ttl=ttl, wait=0, metadata=metadata, lock_delay=lock_delay)
        try:
            claim = claim.acquire()
        except LockTimeout:
            return None
        claim.handed_out = True
        return claim

    def offer(self, *names: str) -> int:
        return self._process.run(self._client.offer(*names))

    def withdraw(self, *names: str) -> int:
        return self._process.run(self._client.withdraw(*names))

    def lock_all(
        self,
        names: Iterable[str],
        *,
        ttl: Seconds = 30.0,
        wait: Seconds | None = None,
        shared: bool = False,
        metadata: bytes | str = b"",
        lock_delay: Seconds = 0.0,
    ) -> LockSet:
        client = self._client
        locks = new_lock_set(LockSet, client._link, names, ttl, wait, shared, metadata, lock_delay, client._contended)
        return locks._bind(self._process)

    def election(self, name: str, *, ttl: Seconds = 10.0) -> Election:
        return Election(self._process, lambda: self._client.election(name, ttl=ttl))

    def gate(self, resource: str, token: int, *, keep: Seconds | None = GATE_KEPT) -> None:
        self._process.run(self._client.gate(resource, token, keep=keep))

    # Inspection.

    def get(self, name: str, *, cache: bool = False) -> LockInfo:
        return self._holder.get_cached(name) if cache else self._process.run(self._client.get(name))

    def check(self, lock: str, token: int | None = None) -> bool:
        return self._process.run(self._client.check(lock, token))

    def status(self) -> dict[str, Any]:
        return self._process.run(self._client.status())

    def list(self, prefix: str = "", *, page: int = LIST_PAGE_MAX) -> Iterator[LockInfo]:
        return self._process.iterate(self._client.list(prefix, page=page))

    def watch(self, name: str = "", *, prefix: str | None = None) -> Iterator[LockInfo]:
        """See :meth:`holdfast.Client.watch`. ``next`` blocks until there is a change, or the client is closed."""

        async def watching() -> AsyncIterator[LockInfo]:
            return self._client.watch(name, prefix=prefix)

        return self._process.iterate(self._process.run(watching()))

    def sessions(self, *, page: int = LIST_PAGE_MAX) -> Iterator[SessionInfo]:
        return self._process.iterate(self._client.sessions(page=page))
