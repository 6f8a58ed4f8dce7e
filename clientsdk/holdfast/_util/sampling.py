"""Picks the calls that get a span or are timed, and sends all others on their way.

With telemetry every acquire and release passes here, so this module is compiled. :mod:`holdfast.otel` gives it what it
needs of OpenTelemetry, which a build does not have.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from random import Random
from time import monotonic
from typing import Any, Final, Protocol

from holdfast.core.lock import Hold
from holdfast.protocol.limits import TRACE_BURST_S

NEVER: Final = 0
IF_NOTABLE: Final = 1
"""Below a sampled span, but beyond the rate."""
ALWAYS: Final = 2
"""Whether a call gets a span."""
SKIPS_MAX: Final = 64
"""Events in a row that a busy sample passes over without a look at the clock."""

_FLAGS: Final = 3
_IS_VALID: Final = 5
"""Places in a ``SpanContext``, which is a tuple. Its properties are Python calls."""
_SAMPLED: Final = 1
_get: Final[Callable[[Any, str], Any]] = dict.get
"""Compiled code would look it up by name each time: a context is of a subclass."""
_random: Final[Callable[[], float]] = Random().random  # noqa: S311 - no secret; the program's own sequence stays


class Sample:
    """Picks about ``rate`` events a second, at random: the first ones after a stall would all be slow ones."""

    def __init__(self, rate: float) -> None:
        self._rate = rate
        self._began_s = 0.0
        self._seen = 0.0
        self._before = 0.0
        """Events a second before ``_began_s``."""
        self._passed = 0
        self._stride = 1
        """One of so many events is considered, and stands for them all."""

    def picks(self) -> bool:
        self._passed += 1
        if self._passed < self._stride:
            return False
        passed_s, weight = monotonic() - self._began_s, self._stride
        if passed_s > 1.0:
            self._before, self._seen, self._began_s = self._seen / passed_s, 0.0, monotonic()
        self._seen += weight
        per_second = max(self._seen, self._before)
        self._passed = 0
        self._stride = 1 + int(_random() * SKIPS_MAX) if per_second > self._rate * SKIPS_MAX else 1
        return _random() * per_second < self._rate * weight


class Budget:
    """Lets ``rate`` events a second pass, and a burst after a rest. Below that, it leaves none out."""

    def __init__(self, rate: float) -> None:
        self._interval_s = 1 / rate if rate else inf
        self._next_s = -inf if rate else inf

    def take(self) -> bool:
        now_s = monotonic()
        if now_s < self._next_s:
            return False
        self._next_s = max(self._next_s, now_s - TRACE_BURST_S) + self._interval_s
        return True


class Total:
    """Of a counter with one value of its label."""

    def __init__(self) -> None:
        self.count = 0


class Reports(Protocol):
    """Carries out the calls that were picked."""

    def acquire(self, hold: Any, waiter: Any, listener: Any, traced: int, is_timed: bool) -> Any: ...
    def release(self, hold: Any, waiter: Any, traced: int, granted_ms: float | None) -> Any: ...
    def failed(self, error: Exception) -> None: ...


class Sampler:
    """``context()[span_key]`` is the current span."""

    def __init__(
        self,
        reports: Reports,
        context: Callable[[], dict[str, Any]],
        span_key: str,
        released: Total,
        *,
        roots: Sample,
        children: Budget,
        timed: Sample,
    ) -> None:
        self._reports = reports
        self._context = context
        self._span_key = span_key
        self._released = released
        self._roots = roots
        self._children = children
        self._timed = timed

    def acquire(self, hold: Any, waiter: Any, listener: Any) -> Any:
        """Returns what to await in the place of ``waiter``, like the next. Its result is the time of the grant if the
        lock is timed, else None."""
        traced, is_timed = self.traced(), self._timed.picks()
        if traced or is_timed:
            return self._reports.acquire(hold, waiter, listener, traced, is_timed)
        if isinstance(hold, Hold):
            hold.acquire(waiter, listener)  # Compiled, this call is direct. The other is for holds of an agent.
        else:
            hold.acquire(waiter, listener)
        return waiter

    def release(self, hold: Any, waiter: Any, granted_ms: float | None) -> Any:
        traced = self.traced()
        if traced or granted_ms is not None:
            waiter = self._reports.release(hold, waiter, traced, granted_ms)
        elif isinstance(hold, Hold):
            hold.release(waiter)
        else:
            hold.release(waiter)
        self._released.count += 1
        return waiter

    def traced(self) -> int:
        """Whether the tracer is asked for a span of this call."""
        try:
            outer = _get(self._context(), self._span_key)
            if outer is not None:
                parent: tuple[int, ...] = outer.get_span_context()
                if parent[_FLAGS] & _SAMPLED:
                    return ALWAYS if self._children.take() else IF_NOTABLE
                if parent[_IS_VALID]:
                    return NEVER
        except Exception as error:  # noqa: BLE001 - no provider breaks a lock
            self._reports.failed(error)
        return ALWAYS if self._roots.picks() else NEVER
