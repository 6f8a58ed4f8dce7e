"""The load client for the asyncio SDK."""

from __future__ import annotations

import re
import ssl
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Concatenate, ParamSpec, TypeVar

import holdfast
from holdfast.errors import HoldfastError, LockTimeout, Unavailable

from ._results import CONNECTION_FAILED, LIST_LIMIT, TTL_S, Grant, RequestFailed

P = ParamSpec("P")
T = TypeVar("T")


def _translate_errors(
    method: Callable[Concatenate[SdkClient, P], Awaitable[T]],
) -> Callable[Concatenate[SdkClient, P], Coroutine[Any, Any, T]]:
    """Make a method raise :class:`RequestFailed` instead of the SDK's errors."""

    async def call(client: SdkClient, /, *args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return await method(client, *args, **kwargs)
        except HoldfastError as error:
            raise failure_of(error, connected=client.is_connected()) from None

    return call


class SdkClient:
    def __init__(self, client: holdfast.Client) -> None:
        self._client = client
        self._locks: dict[tuple[str, int], holdfast.Lock] = {}
        self._sessions: dict[str, holdfast.Session] = {}
        self._locks_by_session: dict[str, list[tuple[str, int]]] = {}
        self.throttled_count = 0
        """The number of operations that were rejected with a 429, and that the SDK then sent again by itself."""
        client._core.on_retry = self._on_retry

    def _on_retry(self, reason: str, operations: int) -> None:
        if reason == "throttled":
            self.throttled_count += operations

    def is_connected(self) -> bool:
        return self._client.connected

    @_translate_errors
    async def acquire(
        self,
        name: str,
        wait_s: float = 0.0,
        permits: int = 0,
        capacity: int = 0,
        session: str = "",
        ttl_s: float = TTL_S,
        shared: bool = False,
    ) -> Grant:
        sdk_session = self._sessions[session] if session else None
        lock: holdfast.Lock
        if capacity:
            lock = self._client.semaphore(name, capacity, permits, ttl=ttl_s, wait=wait_s, session=sdk_session)
        else:
            lock = self._client.lock(name, ttl=ttl_s, wait=wait_s, shared=shared, session=sdk_session)
        await lock.acquire()
        grant = Grant(name, lock.token, lock.id, time.monotonic() + lock.remaining(), ttl_s)
        self._locks[name, grant.token] = lock
        if session:
            self._locks_by_session[session].append((name, grant.token))
        return grant

    @_translate_errors
    async def release(self, name: str, token: int, lock_id: str) -> None:
        # A retry has nothing to do, because the SDK itself retries a release that got no response.
        if lock := self._locks.pop((name, token), None):
            await lock.release()

    @_translate_errors
    async def renew(self, name: str, token: int, lock_id: str, ttl_s: float = TTL_S) -> None:
        await self._locks[name, token].renew()

    @_translate_errors
    async def check(self, name: str, token: int, lock_id: str) -> bool:
        return await self._client.check(name, token)

    @_translate_errors
    async def get(self, name: str) -> int:
        return (await self._client.get(name)).holder_count

    @_translate_errors
    async def list(self, prefix: str) -> int:
        count = 0
        async for _ in self._client.list(prefix, page=LIST_LIMIT):
            count += 1
            if count == LIST_LIMIT:
                break
        return count

    @_translate_errors
    async def open_session(self) -> str:
        session = self._client.session(ttl=TTL_S)
        self._sessions[session.id] = session
        self._locks_by_session[session.id] = []
        return session.id

    @_translate_errors
    async def end_session(self, session: str) -> None:
        for lock_key in self._locks_by_session.pop(session):
            self._locks.pop(lock_key, None)
        await self._sessions.pop(session).end()

    async def close(self) -> None:
        await self._client.close()


async def connect(address: str | None, api_key: str | None, tls: ssl.SSLContext | None = None) -> SdkClient:
    try:
        return SdkClient(await holdfast.connect(address, api_key, tls=tls, telemetry=False))
    except HoldfastError as error:
        raise failure_of(error, connected=False) from None


def failure_of(error: HoldfastError, *, connected: bool = True) -> RequestFailed:
    """Convert an SDK error. The code is the name of its class in lower case with hyphens."""
    if not connected and isinstance(error, Unavailable | LockTimeout):
        return RequestFailed(CONNECTION_FAILED, str(error))
    code = re.sub(r"(?<=[a-z])(?=[A-Z])", "-", type(error).__name__).lower()
    return RequestFailed(code, str(error), getattr(error, "retry_after_ms", 0))
