"""A user that calls ``holdfast.sync`` in its own greenlet, for an agent's cache and for ``lock_all``."""

from __future__ import annotations

import time
from typing import Any

from gevent.lock import BoundedSemaphore

import holdfast.sync
from holdfast.errors import HoldfastError
from holdfast.locust import Grant
from holdfast.locust._messages import Result
from holdfast.locust._sdk import failure_of

from .user import TenantUser


class SyncUser(TenantUser):
    """A user who can read locks and hold one lock or set. Its latencies include waiting for other greenlets."""

    abstract = True
    uses_cache = False
    _connecting = BoundedSemaphore(4)
    _client: holdfast.sync.Client
    _lock: holdfast.sync.Lock

    def on_stop(self) -> None:
        if self._is_open:
            self._client.close()

    def _send_to_host(self, verb: str, arguments: dict[str, Any]) -> Result:
        started_s = time.perf_counter()
        try:
            value = getattr(self, f"_run_{verb.replace(' ', '_')}")(**arguments)
        except HoldfastError as error:
            why = failure_of(error)
            return Result(0, 1000 * (time.perf_counter() - started_s), None, why.code, why.text, why.retry_after_ms)
        return Result(0, 1000 * (time.perf_counter() - started_s), value)

    def _run_connect(self, address: str, api_key: str | None, **_: object) -> None:
        with self._connecting:  # Many TLS handshakes at once would all time out in a busy process.
            self._client = holdfast.sync.connect(address or None, api_key, telemetry=False)

    def _run_get(self, name: str) -> int:
        return self._client.get(name, cache=self.uses_cache).holder_count

    def _run_acquire(self, name: str, wait_s: float, ttl_s: float, **_: object) -> Grant:
        lock = self._lock = self._client.lock(name, ttl=ttl_s, wait=wait_s).acquire()
        return Grant(name, lock.token, "", time.monotonic() + lock.remaining(), ttl_s)

    def _run_release(self, **_: object) -> None:
        self._lock.release()

    def _run_acquire_all(self, names: list[str]) -> tuple[dict[str, int], float]:
        """Acquire the free names, and return their tokens and the time until which they are valid."""
        locks = self._lock = self._client.lock_all(names, skip_held=True).acquire()
        return locks.tokens, time.monotonic() + locks.remaining()

    _run_release_all = _run_release
