"""redis-py's blocking Lock."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from redis import Redis
from redis.exceptions import RedisError
from redis.lock import Lock

TTL_S = 30.0
ERRORS = (RedisError,)


class RedisPy:
    def __init__(self, redis: Redis) -> None:
        self._redis = redis

    def acquire(self, name: str) -> Lock:
        # The exclusion check may release the lock from another thread.
        lock = self._redis.lock(name, timeout=TTL_S, thread_local=False)
        lock.acquire()
        return lock

    def release(self, held: Lock) -> None:
        held.release()


def connect(target: Mapping[str, Any], workers: int) -> RedisPy:
    return RedisPy(Redis(host="127.0.0.1", port=target["ports"][0], password=target.get("password")))
