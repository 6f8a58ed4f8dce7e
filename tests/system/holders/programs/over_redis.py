"""Hold a lock with redis-py's ``Lock``, or with commands like those of Redisson's ``RLock``.

Both follow the advice for Redis clients in ``docs/reference/guarantees.md``.
"""

from __future__ import annotations

import contextlib
import os
import time
import uuid

import redis
from redis.backoff import NoBackoff
from redis.exceptions import AuthenticationError, LockNotOwnedError
from redis.retry import Retry

from tests.support.reentrant_lock import channel_of, enter, leave, renew
from tests.system.holders.programs.lease import CA, Lease, Refused, TryAgain, main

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
        url = f"rediss://{router}?ssl_ca_certs={CA}" if CA else f"redis://{router}"
        client = redis.from_url(url, password=key, socket_timeout=self.call_s, retry=retry)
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
        self._renew()
        self.extend(sent_at + USABLE * self.options.ttl)
        self._renewed_at = sent_at

    def _renew(self):
        self._lock().reacquire()

    def keep(self):
        self.await_renewal(self._renewed_at)
        if not self.is_over.is_set():
            with errors():
                self._set_ttl()

    def release(self):
        self.is_over.set()
        with errors():
            self._lock().release()


class ReentrantLock(RedisLock):
    """A hash that is awaited through its channel, entered again and left, and renewed together with a second lock."""

    def _call(self, *command):
        return self._lock().redis.execute_command(*command)

    def _enter(self, name):
        """Return None if the lock was entered, and otherwise its remaining TTL in milliseconds."""
        return self._call(*enter(name, self.request_id, int(self.options.ttl * 1000)))

    def _leave(self, name, request):
        return self._call(*leave(name, self.request_id, int(self.options.ttl * 1000), request))

    def acquire(self):
        name, deadline = self.options.name, time.monotonic() + self.options.wait
        with errors():
            if self._enter(name) is not None:
                with self._lock().redis.pubsub() as channel:
                    channel.subscribe(channel_of(name))
                    channel.get_message(timeout=self.call_s)
                    while (ttl_ms := self._enter(name)) is not None:
                        if (left_s := deadline - time.monotonic()) <= 0:
                            raise Refused("lock-timeout", True)
                        channel.get_message(timeout=min(left_s, ttl_ms / 1000) if ttl_ms >= 0 else left_s)
            self._enter(name)
            self._leave(name, uuid.uuid4().hex)
            self._enter(self.request_id)
            self._set_ttl()
            self.token = self._call("HOLDFAST.TOKEN", name, self.request_id)

    def _renew(self):
        owners = dict.fromkeys((self.options.name, self.request_id), self.request_id)
        if not self._call(*renew(owners, int(self.options.ttl * 1000)))[0]:
            raise LockNotOwnedError

    def release(self):
        """Leave until the locks are free. An acquire that was sent again has added entries."""
        self.is_over.set()
        with errors():
            for name in (self.request_id, self.options.name):
                while (result := self._leave(name, uuid.uuid4().hex)) == 0:
                    pass
            if result is None:
                raise LockNotOwnedError


if __name__ == "__main__":
    main("HOLDFAST_RESP_URL", {"lock": RedisLock, "hash": ReentrantLock})
