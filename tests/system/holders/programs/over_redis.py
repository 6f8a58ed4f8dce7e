"""Hold a lock with redis-py's ``Lock``, following the advice for Redis clients in ``docs/reference/guarantees.md``."""

from __future__ import annotations

import contextlib
import os
import time

import redis
from redis.backoff import NoBackoff
from redis.exceptions import AuthenticationError, LockNotOwnedError
from redis.retry import Retry

from tests.system.holders.programs.lease import Lease, Refused, TryAgain, main

USABLE = 0.99
"""The share of the TTL that is left after a margin for clock drift."""


@contextlib.contextmanager
def errors():
    try:
        yield
    except LockNotOwnedError:
        raise Refused("lock-lost", True) from None
    except AuthenticationError:
        raise Refused("unauthenticated", True) from None
    except (redis.ConnectionError, redis.TimeoutError, redis.exceptions.TryAgainError) as error:
        raise TryAgain from error
    except redis.ResponseError as error:
        if str(error).startswith(("TRYAGAIN", "UNKNOWN")):
            raise TryAgain from error
        raise Refused(str(error), True) from None


class RedisLock(Lease):
    def __init__(self, options, routers, *times):
        super().__init__(options, routers, *times)
        self._locks = {router: self._lock_at(router) for router in routers}

    def _lock_at(self, router):
        key, retry = os.environ["HOLDFAST_API_KEY"], Retry(NoBackoff(), 0)
        client = redis.from_url(f"redis://{router}", password=key, socket_timeout=self.call_s, retry=retry)
        return client.lock(self.options.name, timeout=self.options.ttl, thread_local=False)

    def _lock(self):
        lock = self._locks[self.router]
        lock.local.token = self.request_id  # The lock may have come from another router, and a release clears this.
        return lock

    def open(self):
        """Connect to the spare routers. redis-py needs five round trips for that, which its timeout does not count."""
        for router in self._locks.keys() - {self.router}:
            with contextlib.suppress(redis.RedisError):
                self._locks[router].redis.ping()

    def acquire(self):
        with errors():
            if not self._lock().acquire(blocking_timeout=self.options.wait, token=self.request_id):
                raise Refused("lock-timeout", True)
            # The caller does not know when the last attempt was sent, so it sets the TTL again.
            self._set_ttl()
            self.token = self._lock().redis.execute_command("HOLDFAST.TOKEN", self.options.name, self.request_id)

    def _set_ttl(self):
        sent_at = time.monotonic()
        self._lock().reacquire()
        self.extend(sent_at + USABLE * self.options.ttl)
        self._renewed_at = sent_at

    def keep(self):
        self.await_renewal(self._renewed_at)
        if not self.is_over.is_set():
            with errors():
                self._set_ttl()

    def release(self):
        self.is_over.set()
        with errors():
            self._lock().release()


if __name__ == "__main__":
    main("HOLDFAST_RESP_URL", {"lock": RedisLock})
