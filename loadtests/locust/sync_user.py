"""A user that calls ``holdfast.sync`` in its own greenlet, because only that client reads through an agent's cache."""

from __future__ import annotations

import time
from typing import Any

import holdfast.sync
from holdfast.errors import HoldfastError
from holdfast.locust import Grant
from holdfast.locust._messages import Result
from holdfast.locust._sdk import failure_of

from .user import TenantUser


class SyncUser(TenantUser):
    """A user who can read locks and hold one at a time. Its latencies include waiting for other greenlets."""

    abstract = True
    uses_cache = False
    _client: holdfast.sync.Client

    def on_stop(self) -> None:
        if self._is_open:
            self._client.close()

    def _connect(self) -> None:
        self._client = holdfast.sync.connect(self.address() or None, self.api_key(), telemetry=False)
        self._is_open = True

    def _send_to_host(self, verb: str, arguments: dict[str, Any]) -> Result:
        started_s = time.perf_counter()
        try:
            value = getattr(self, f"_{verb}")(**arguments)
        except HoldfastError as error:
            why = failure_of(error)
            return Result(0, 1000 * (time.perf_counter() - started_s), None, why.code, why.text, why.retry_after_ms)
        return Result(0, 1000 * (time.perf_counter() - started_s), value)

    def _get(self, name: str) -> int:
        return self._client.get(name, cache=self.uses_cache).holder_count

    def _acquire(self, name: str, wait_s: float, ttl_s: float, **_: object) -> Grant:
        lock = self._lock = self._client.lock(name, ttl=ttl_s, wait=wait_s).acquire()
        return Grant(name, lock.token, "", time.monotonic() + lock.remaining(), ttl_s)

    def _release(self, **_: object) -> None:
        self._lock.release()
