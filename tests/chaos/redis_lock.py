"""A lock that is held with redis-py's ``Lock``, for the recorder."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import redis.asyncio as redis
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

from .events import now
from .fronts import AGAIN_S, ANSWER_S, FrontLock
from .recorder import Wish

USABLE: Final = 0.99
"""The share of the TTL that is left after a margin for clock drift."""

TokenOf = Callable[[redis.Redis, str, str], Awaitable[int | None]]


def connect(url: str) -> redis.Redis:
    """Return a client that never sends a command again, so that a recorded call is one attempt to acquire."""
    return redis.from_url(url, socket_timeout=ANSWER_S, retry=Retry(NoBackoff(), 0))


async def fencing_token(client: redis.Redis, name: str, value: str) -> int | None:
    return await client.execute_command("HOLDFAST.TOKEN", name, value)


class RedisLock(FrontLock):
    """The holder relies on the lock until its last deadline, even after an extension has been refused."""

    def __init__(self, wish: Wish, client: redis.Redis, token_of: TokenOf = fencing_token) -> None:
        super().__init__(wish)
        self._client = client
        self._token_of = token_of
        self._lock = client.lock(wish.name, timeout=wish.ttl, thread_local=False)

    async def _hold(self, metadata: str) -> None:
        ttl_s, sent = self._wish.ttl, now()
        gives_up = sent + (self._wish.wait or 0.0)
        while not await self._lock.acquire(blocking=False, token=metadata):
            if now() >= gives_up:
                return
            await asyncio.sleep(AGAIN_S)
            sent = now()
        self.token = await self._token_of(self._client, self.name, metadata) or 0
        self._granted.set()
        while self.token:
            self._until = sent + USABLE * ttl_s
            await asyncio.sleep(ttl_s / 3)
            sent = now()
            await self._lock.reacquire()

    async def _release(self) -> None:
        await self._lock.release()
