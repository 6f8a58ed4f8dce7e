"""redis-py's Lock for asyncio. It acquires with SET NX PX, releases with a script, and polls every 0.1 s to wait."""

from __future__ import annotations

from collections.abc import Awaitable, Mapping
from typing import Any

from redis.asyncio import Redis
from redis.asyncio.lock import Lock
from redis.exceptions import RedisError

TTL_S = 30.0
ERRORS = (RedisError,)


class RedisPy:
    def __init__(self, redis: Redis) -> None:
        self._redis = redis

    async def acquire(self, name: str) -> Lock:
        lock = self._redis.lock(name, timeout=TTL_S)
        await lock.acquire()
        return lock

    def release(self, held: Lock) -> Awaitable[None]:
        return held.release()


async def connect(target: Mapping[str, Any], workers: int) -> RedisPy:
    # The pool rejects calls beyond max_connections, which is 100 by default.
    return RedisPy(
        Redis(host="127.0.0.1", port=target["ports"][0], password=target.get("password"), max_connections=workers)
    )
