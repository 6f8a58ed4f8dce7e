"""Logs that the service throttles a client, whose calls otherwise only become slower."""

from __future__ import annotations

import logging
from collections.abc import Callable
from math import inf
from typing import Final

from holdfast_common.protocol.messages import Refusal

LOG_INTERVAL_MS: Final = 60_000.0
"""The minimum time between two warnings about one quota."""
_UNITS: Final = {"rate": "operations per second", "in_flight": "operations in flight to one shard group"}


class ThrottleLog:
    """Logs a warning about each exhausted quota at most once in ``LOG_INTERVAL_MS``. ``clock`` returns milliseconds."""

    def __init__(self, clock: Callable[[], float], log: Callable[..., None]) -> None:
        self._clock = clock
        self._log = log
        self._logged_ms: dict[str, float] = {}
        """The time of each quota's last warning (lock-free)."""

    def note(self, refusal: Refusal) -> None:
        """Log that a quota has throttled the client, unless that was logged recently."""
        now_ms, quota = self._clock(), refusal.quota
        if quota in _UNITS and now_ms - self._logged_ms.get(quota, -inf) >= LOG_INTERVAL_MS:
            self._logged_ms[quota] = now_ms
            text = "throttled by the tenant's quota %r (%d %s): calls are delayed, and fail if they time out"
            self._log(logging.WARNING, text, quota, refusal.limit, _UNITS[quota])
