"""Selects the calls that are traced or timed, and passes all other calls straight to the hold.

With telemetry enabled, every acquire and release goes through this module, so it is compiled. OpenTelemetry is not
available at build time, so :mod:`holdfast.otel` passes in the parts that are needed.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from random import Random
from time import monotonic  # noqa: ICN003 - gevent replaces no clock
from typing import Any, Final, Protocol

from holdfast.core.lock import Hold
from holdfast_common.protocol.limits import TRACE_BURST_S

NEVER: Final = 0
IF_SLOW_OR_FAILED: Final = 1
"""The call gets a span only if it is slow or fails, because its parent span is sampled but the rate limit is
exceeded."""
ALWAYS: Final = 2
"""The call gets a span."""
SKIPS_MAX: Final = 64
"""The maximum number of consecutive events that a busy sampler skips without reading the clock."""

_FLAGS: Final = 3
_IS_VALID: Final = 5
"""Indexes into a ``SpanContext``, which is a tuple. Its properties would each cost a Python call."""
_SAMPLED: Final = 1
_dict_get: Final[Callable[[Any, str], Any]] = dict.get
"""A cached ``dict.get``. A context is a ``dict`` subclass, so compiled code would look the method up on every call."""
_random: Final[Callable[[], float]] = Random().random  # noqa: S311 - not a secret; leaves the program's sequence alone


class Sample:
    """Selects about ``rate`` events per second at random.

    Simply taking the first events of each second would favour the slow calls that complete after a stall.
    """

    def __init__(self, rate: float) -> None:
        self._rate = rate
        self._started_s = 0.0
        self._event_count = 0.0
        self._previous_rate = 0.0
        """The rate of events per second in the interval before ``_started_s``."""
        self._skipped = 0
        self._stride = 1
        """The sampling stride: only one in this many events is considered, and that event stands for all of them."""

    def should_sample(self) -> bool:
        """Count an event, and select it with a probability that yields about ``rate`` selections per second."""
        self._skipped += 1
        if self._skipped < self._stride:
            return False
        elapsed_s, weight = monotonic() - self._started_s, self._stride
        if elapsed_s > 1.0:
            self._previous_rate, self._event_count, self._started_s = self._event_count / elapsed_s, 0.0, monotonic()
        self._event_count += weight
        per_second = max(self._event_count, self._previous_rate)
        self._skipped = 0
        self._stride = 1 + int(_random() * SKIPS_MAX) if per_second > self._rate * SKIPS_MAX else 1
        return _random() * per_second < self._rate * weight


class Budget:
    """A rate limiter that allows ``rate`` events per second, and a burst after an idle period."""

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
    """The running total of a counter for one label value."""

    def __init__(self) -> None:
        self.count = 0


class Reports(Protocol):
    """Performs and reports the calls that were selected."""

    def acquire(self, hold: Any, waiter: Any, listener: Any, trace_mode: int, is_timed: bool) -> Any: ...
    def release(self, hold: Any, waiter: Any, trace_mode: int, granted_ms: float | None) -> Any: ...
    def failed(self, error: Exception) -> None: ...


class Sampler:
    """Decides for each call whether it is traced or timed. ``context()[span_key]`` must return the current span."""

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
        self._reporter = reports
        self._context = context
        self._span_key = span_key
        self._release_total = released
        self._root_span_sample = roots
        self._child_span_budget = children
        self._timing_sample = timed

    def acquire(self, hold: Any, waiter: Any, listener: Any) -> Any:
        """Start the acquire, and return the object to await instead of ``waiter``.

        The result of that object is the time of the grant if the lock is timed, and None otherwise.
        """
        trace_mode, is_timed = self.choose_trace_mode(), self._timing_sample.should_sample()
        if trace_mode or is_timed:
            return self._reporter.acquire(hold, waiter, listener, trace_mode, is_timed)
        if isinstance(hold, Hold):
            hold.acquire(waiter, listener)  # Compiled code calls this directly; the other branch serves agent holds.
        else:
            hold.acquire(waiter, listener)
        return waiter

    def release(self, hold: Any, waiter: Any, granted_ms: float | None) -> Any:
        """Start and count a release, and return what to await.

        ``granted_ms`` is set only if the hold is being timed.
        """
        trace_mode = self.choose_trace_mode()
        if trace_mode or granted_ms is not None:
            waiter = self._reporter.release(hold, waiter, trace_mode, granted_ms)
        elif isinstance(hold, Hold):
            hold.release(waiter)
        else:
            hold.release(waiter)
        self._release_total.count += 1
        return waiter

    def choose_trace_mode(self) -> int:
        """Return whether this call gets a span: ``NEVER``, ``IF_SLOW_OR_FAILED`` or ``ALWAYS``."""
        try:
            parent_span = _dict_get(self._context(), self._span_key)
            if parent_span is not None:
                parent: tuple[int, ...] = parent_span.get_span_context()
                if parent[_FLAGS] & _SAMPLED:
                    return ALWAYS if self._child_span_budget.take() else IF_SLOW_OR_FAILED
                if parent[_IS_VALID]:
                    return NEVER
        except Exception as error:  # noqa: BLE001 - a faulty tracer provider must not break locking
            self._reporter.failed(error)
        return ALWAYS if self._root_span_sample.should_sample() else NEVER
