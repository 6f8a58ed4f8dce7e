"""Hold a lock with redis-py's ``Lock``, following the advice for Redis clients in ``docs/guide/guarantees.md``."""

from __future__ import annotations

import contextlib
import os
import time

import redis
from redis.backoff import NoBackoff
from redis.exceptions import AuthenticationError, LockNotOwnedError
from redis.retry import Retry

from tests.system.holders.programs.lease import CALL_S, RENEW_S, Lease, Refused, TryAgain, main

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
    def __init__(self, options):
        super().__init__(options)
        url, key = os.environ["HOLDFAST_RESP_URL"], os.environ["HOLDFAST_API_KEY"]
        self._client = redis.from_url(url, password=key, socket_timeout=CALL_S, retry=Retry(NoBackoff(), 0))
        self._lock = self._client.lock(options.name, timeout=options.ttl, thread_local=False)

    def acquire(self):
        with errors():
            if not self._lock.acquire(blocking_timeout=self.options.wait, token=self.request_id):
                raise Refused("lock-timeout", True)
            # The caller does not know when the last attempt was sent, so it sets the TTL again.
            self._set_ttl()
            self.token = self._client.execute_command("HOLDFAST.TOKEN", self.options.name, self.request_id)

    def _set_ttl(self):
        sent_at = time.monotonic()
        self._lock.reacquire()
        self.extend(sent_at + USABLE * self.options.ttl)

    def keep(self):
        if not self.is_over.wait(RENEW_S):
            with errors():
                self._set_ttl()

    def release(self):
        self.is_over.set()
        self._lock.local.token = self.request_id  # An earlier attempt may have cleared it.
        with errors():
            self._lock.release()


if __name__ == "__main__":
    main({"lock": RedisLock})
