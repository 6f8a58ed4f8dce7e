"""The load client for the asyncio SDK."""

from __future__ import annotations

import re
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, ParamSpec, TypeVar

import holdfast
from holdfast.errors import HoldfastError

from .base import LISTED_MAX, TTL_S, Grant, RequestFailed

P = ParamSpec("P")
T = TypeVar("T")


def _translating(method: Callable[P, Awaitable[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Make a coroutine function raise :class:`RequestFailed` instead of the SDK's errors."""

    async def call(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return await method(*args, **kwargs)
        except HoldfastError as error:
            raise failure_of(error) from None

    return call


class SdkClient:
    def __init__(self, client: holdfast.Client) -> None:
        self._client = client
        self._locks: dict[tuple[str, int], holdfast.Lock] = {}
        self._sessions: dict[str, holdfast.Session] = {}
        self._of_session: dict[str, list[tuple[str, int]]] = {}

    @_translating
    async def acquire(
        self, name: str, wait_s: float = 0.0, permits: int = 0, capacity: int = 0, session: str = ""
    ) -> Grant:
        within = self._sessions[session] if session else None
        lock: holdfast.Lock
        if capacity:
            lock = self._client.semaphore(name, capacity, permits, ttl=TTL_S, wait=wait_s, session=within)
        else:
            lock = self._client.lock(name, ttl=TTL_S, wait=wait_s, session=within)
        await lock.acquire()
        grant = Grant(name, lock.token, lock.id, time.monotonic() + lock.remaining())
        self._locks[name, grant.token] = lock
        if session:
            self._of_session[session].append((name, grant.token))
        return grant

    @_translating
    async def release(self, name: str, token: int, lock_id: str) -> None:
        # A retry has nothing to do, because the SDK itself retries a release that got no response.
        if lock := self._locks.pop((name, token), None):
            await lock.release()

    @_translating
    async def renew(self, name: str, token: int, lock_id: str) -> None:
        await self._locks[name, token].renew()

    @_translating
    async def check(self, name: str, token: int, lock_id: str) -> bool:
        return await self._client.check(name, token)

    @_translating
    async def get(self, name: str) -> int:
        return (await self._client.get(name)).holder_count

    @_translating
    async def list(self, prefix: str) -> int:
        found = 0
        async for _ in self._client.list(prefix, page=LISTED_MAX):
            found += 1
            if found == LISTED_MAX:
                break
        return found

    @_translating
    async def open_session(self) -> str:
        session = self._client.session(ttl=TTL_S)
        self._sessions[session.id] = session
        self._of_session[session.id] = []
        return session.id

    @_translating
    async def end_session(self, session: str) -> None:
        for held in self._of_session.pop(session):
            self._locks.pop(held, None)
        await self._sessions.pop(session).end()

    async def close(self) -> None:
        await self._client.close()


@_translating
async def connect(address: str, api_key: str) -> SdkClient:
    return SdkClient(await holdfast.connect(address, api_key))


def failure_of(error: HoldfastError) -> RequestFailed:
    """Convert an SDK error. The code is the name of its class in lower case with hyphens."""
    code = re.sub(r"(?<=[a-z])(?=[A-Z])", "-", type(error).__name__).lower()
    return RequestFailed(code, str(error), getattr(error, "retry_after_ms", 0))
