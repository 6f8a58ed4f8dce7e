"""Reports the SDK's spans and metrics to the application's OpenTelemetry providers (``docs/reference/sdk.md``).

A span or a histogram record costs several times as much CPU as the SDK spends on the operation itself. To keep the
overhead low, the SDK creates no span below an unsampled parent, keeps its counters as plain numbers that the provider
polls, and times only a sample of the locks. All tables are lock-free (:mod:`holdfast._util.tables`).
"""

from __future__ import annotations

import contextvars
import logging
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from time import time_ns  # noqa: ICN003 - gevent replaces no clock
from typing import Any, Final
from weakref import WeakKeyDictionary

import msgspec

try:
    from opentelemetry import metrics, trace
    from opentelemetry.context import Context, attach, detach, get_current
    from opentelemetry.metrics import Histogram, MeterProvider, Observation
    from opentelemetry.trace import Span, SpanKind, StatusCode, TracerProvider
except ModuleNotFoundError as missing:
    from holdfast_common.protocol.installation import install_command

    raise ModuleNotFoundError(f"holdfast.otel needs OpenTelemetry: {install_command('otel')}") from missing

from holdfast._util.sampling import IF_SLOW_OR_FAILED, Budget, Sample, Sampler, Total
from holdfast.core.base_hold import Listener
from holdfast.core.lock import Hold
from holdfast.core.trace import TraceContext
from holdfast.errors import InvalidArgument, LockTimeout
from holdfast_common.protocol.frames import Reason
from holdfast_common.protocol.limits import TRACES_PER_SECOND
from holdfast_common.protocol.tracing import TRACESTATE_CHARS_MAX, Hop, format_traceparent

__all__ = ["Telemetry"]

SCOPE: Final = "holdfast"
BOUNDS_S: Final = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30,
                   60, 300, 3600)  # fmt: skip
SLOW_NS: Final = 100_000_000
NOTABLE_FACTOR: Final = 10
"""Slow calls (at least ``SLOW_NS``) and failed calls get a span budget of this many times ``children_per_second``."""
PENDING_MAX: Final = 10_000
"""The maximum number of spans and records that wait for a thread's next call. Beyond it, the oldest are dropped."""

_NO_SPAN: Final = trace.set_span_in_context(trace.INVALID_SPAN, Context())
_SPAN_KEY: Final = next(iter(_NO_SPAN))
"""The key of the current span in a context. Looking it up directly is far cheaper than ``get_current_span``."""
_reporting_threads: Final[set[int]] = set()
"""The threads that are currently inside an OpenTelemetry provider.

A signal handler that re-entered the provider on such a thread would deadlock.
"""


@dataclass(frozen=True, kw_only=True)
class Telemetry:
    """The telemetry settings of a client. Pass them as ``connect(telemetry=Telemetry(...))``.

    Each rate can be any number from 0 to ``math.inf``.

    Below a sampled parent, spans may come in bursts of up to 100 after an idle period. Calls that take at least 100 ms
    or end in an ``error`` have a separate allowance that is ten times as large, but their spans are not propagated to
    the servers or the console. The SDK creates no spans for connecting, automatic renewals, watches, cached responses,
    ``status()``, ``Session.end()`` or :mod:`holdfast.admin`. Calls that fail before the client's first connection are
    not reported.

    During the first second of a burst, several times as many acquires are timed as ``records_per_second`` says. After a
    burst, the client may go up to 63 calls without recording a duration or starting a new trace. A ``claim_any``,
    ``try_any`` or ``lock_all`` call has a single span, counts as one acquire and one hold, and records no durations.

    With :mod:`holdfast.sync`, spans are ended and durations are recorded when a call returns, so a blocking exporter
    cannot delay renewals. The spans and durations of lost locks and interrupted calls are queued until the next call,
    up to a limit of 10,000. In a forked child, the client checks for providers again on first use. If the child keeps
    its parent's meter provider, its counters continue from the parent's totals.

    Args:
        tracer_provider: The provider for spans. The default is the global provider, even if it is set later.
        meter_provider: The provider for metrics. The default is the global provider, even if it is set later.
        roots_per_second: The approximate rate at which calls outside any span are offered to the sampler as new traces.
        records_per_second: The approximate rate at which acquires and their holds are timed.
        children_per_second: The rate at which calls below a sampled span get their own span. Slow and failed calls have
            an additional budget.

    Raises:
        InvalidArgument: If a rate is negative or not a number, or a provider has the wrong type.
    """

    tracer_provider: TracerProvider | None = None
    meter_provider: MeterProvider | None = None
    roots_per_second: float = TRACES_PER_SECOND
    records_per_second: float = 10
    children_per_second: float = TRACES_PER_SECOND

    def __post_init__(self) -> None:
        for name in ("roots_per_second", "records_per_second", "children_per_second"):
            rate = getattr(self, name)
            if not (isinstance(rate, int | float) and rate >= 0):
                raise InvalidArgument(f"{name} must be a number of at least 0, got {rate!r}")
        for name, kind in (("tracer_provider", TracerProvider), ("meter_provider", MeterProvider)):
            if not isinstance(getattr(self, name), kind | None):
                raise InvalidArgument(f"{name} must be an OpenTelemetry {kind.__name__}, got {getattr(self, name)!r}")


def has_global_providers() -> bool:
    """Return whether the application has set a global provider. The defaults of OpenTelemetry's API do nothing."""
    providers = (trace.get_tracer_provider(), metrics.get_meter_provider())
    return not all(
        type(each).__module__.startswith(("opentelemetry.trace", "opentelemetry.metrics")) for each in providers
    )


def _context_reader() -> Callable[[], Context]:
    """Return a faster equivalent of ``get_current`` if the context is kept in a context variable, as it is by
    default."""
    token = attach(get_current())
    detach(token)
    with suppress(LookupError):
        # Check that the variable has a default, because a new thread starts with an empty context.
        if isinstance(token, contextvars.Token) and contextvars.Context().run(token.var.get) == Context():
            return token.var.get
    return get_current


_current_context: Final = _context_reader()


def context_of(span: Span, service: str, name: str, now_ms: float, outer: tuple[Hop, ...] = ()) -> TraceContext | None:
    """Return the trace context to send with the operation of a span that starts now, or None if it is not sampled."""
    context = span.get_span_context()
    if not context.trace_flags.sampled:
        return None
    state = context.trace_state.to_header()
    return TraceContext(
        format_traceparent(context.trace_id, context.span_id), state if len(state) <= TRACESTATE_CHARS_MAX else "",
        (*outer, Hop(service, name, context.span_id, 0)), now_ms,
    )  # fmt: skip


def outcome_of(error: BaseException) -> str:
    """Return the ``outcome`` label for an exception. A lock timeout and a cancellation do not count as errors."""
    if isinstance(error, LockTimeout):
        return "timeout"
    return "error" if isinstance(error, Exception) else "cancelled"


def end_span(span: Span, end_ns: int, error: BaseException | None, token: int = 0) -> None:
    outcome = "ok" if error is None else outcome_of(error)
    attributes: dict[str, str | int] = {"holdfast.outcome": outcome}
    if token:
        attributes["holdfast.lock.token"] = token
    span.set_attributes(attributes)
    if outcome == "error":
        span.set_attribute("error.type", type(error).__name__)
        span.set_status(StatusCode.ERROR, str(error))
    span.end(end_ns)


def _span_name(operation: str) -> str:
    return f"holdfast {operation}"


class _DeferredSpan(msgspec.Struct):
    """A call that got no span because of the rate limit. Its span is created afterwards if the call was slow or
    failed."""

    operation: str
    name: str
    context: Context
    start_ns: int


class _Totals(dict[str, Total]):
    def __missing__(self, label: str) -> Total:
        # With a defaultdict, two threads could each get a total of their own.
        return self.setdefault(label, Total())

    def observe(self, label: str, options: object) -> list[Observation]:
        return [Observation(float(total.count), {label: value}) for value, total in self.copy().items()]


class _Instruments:
    """The instruments that all clients of one provider share. A provider ignores a second instrument of the same
    name."""

    def __init__(self, provider: MeterProvider, counters: dict[str, _Totals]) -> None:
        meter = provider.get_meter(SCOPE)

        def counter(name: str, unit: str, label: str, description: str) -> _Totals:
            totals = counters.setdefault(name, _Totals())
            meter.create_observable_counter(
                f"holdfast.client.{name}", [partial(totals.observe, label)], unit, description
            )
            return totals

        def histogram(name: str, description: str) -> Histogram:
            return meter.create_histogram(
                f"holdfast.client.{name}", "s", description, explicit_bucket_boundaries_advisory=BOUNDS_S
            )

        self.acquires = counter(
            "acquires",
            "{acquire}",
            "outcome",
            "Acquires that have ended, by `outcome`: `ok`, `timeout`, `cancelled` or `error`",
        )
        self.holds = counter("holds", "{hold}", "outcome", "Holds that have ended, by `outcome`: `released` or `lost`")
        self.losses = counter("losses", "{hold}", "reason", "Locks that were lost, by `reason`, such as `expired`")
        self.retries = counter(
            "retries", "{operation}", "reason", "Resends, by `reason`: `throttled`, `refused` or `unanswered`"
        )
        self.wait = histogram("wait.duration", "Seconds that a sample of acquires took, by `outcome`")
        self.hold = histogram("hold.duration", "Seconds for which a sample of locks was held, by `outcome`")
        # Export this series from the start. An alert on an increase would miss the first loss in a new series.
        self.holds.setdefault("lost", Total())


_instruments: Final[WeakKeyDictionary[MeterProvider, _Instruments]] = WeakKeyDictionary()
_counters: Final[WeakKeyDictionary[MeterProvider, dict[str, _Totals]]] = WeakKeyDictionary()
"""The totals by counter name. Threads that create a provider's instruments at the same time must share them."""
_GLOBAL_PROVIDER_KEY: Final = metrics.NoOpMeterProvider()
"""The dictionary key for the global provider, whose identity changes when the application sets it."""


def _instruments_of(configured: MeterProvider | None) -> _Instruments:
    provider = configured or metrics.get_meter_provider()
    key = _GLOBAL_PROVIDER_KEY if provider is metrics.get_meter_provider() else provider
    if key not in _instruments:
        _instruments[key] = _instruments.get(provider) or _Instruments(provider, _counters.setdefault(key, {}))
    return _instruments[key]


class Reporter:
    """Runs the calls of one transport and reports their spans and metrics. After construction, provider errors are only
    logged."""

    def __init__(
        self, telemetry: Telemetry, clock: Callable[[], float], log: Callable[..., None], *, defers: bool
    ) -> None:
        """Create a reporter. With ``defers``, spans are ended and durations are recorded only in :meth:`flush`."""
        self._tracer = (telemetry.tracer_provider or trace.get_tracer_provider()).get_tracer(SCOPE)
        self._instruments = _instruments_of(telemetry.meter_provider)
        self.sampler = Sampler(
            self,
            _current_context,
            _SPAN_KEY,
            self._instruments.holds["released"],
            roots=Sample(telemetry.roots_per_second),
            children=Budget(telemetry.children_per_second),
            timed=Sample(telemetry.records_per_second),
        )
        """The sampler through which locks acquire and release."""
        self.acquired = self._instruments.acquires["ok"]
        """The count of successful acquires. Locks increment it directly, which saves a call."""
        self._slow_or_failed_budget = Budget(NOTABLE_FACTOR * telemetry.children_per_second)
        self._clock = clock
        self._log = log
        self._defers_reports = defers
        self._has_failed = False
        self.pending: deque[Callable[[], None]] = deque(maxlen=PENDING_MAX)

    async def acquire(
        self, hold: Hold, waiter: Any, listener: Listener, trace_mode: int, is_timed: bool
    ) -> float | None:
        """Run an acquire that the sampler has selected. Return the time of the grant if the hold is to be timed."""
        started_ms, span, outcome = self._clock(), None, "ok"
        if trace_mode:
            span, hold.trace = self._start_trace("acquire", hold.name, trace_mode)
        try:
            hold.acquire(waiter, listener)
            await waiter
        except BaseException as error:
            outcome = outcome_of(error)
            self._finish_span(span, error)
            raise
        finally:
            hold.trace, ended_ms = None, self._clock()
            if is_timed:
                self._record_duration(self._instruments.wait, ended_ms - started_ms, outcome, span)
        self._finish_span(span, None, hold.token)
        return ended_ms if is_timed else None

    def release(self, hold: Hold, waiter: Any, trace_mode: int, granted_ms: float | None) -> Any:
        """Send a release that the sampler has selected, and return what to await in place of ``waiter``."""
        span, ended_ms = None, self._clock()
        if trace_mode:
            span, hold.trace = self._start_trace("release", hold.name, trace_mode)
        try:
            hold.release(waiter)
        finally:
            hold.trace = None
        if granted_ms:
            self._record_duration(self._instruments.hold, ended_ms - granted_ms, "released", span)
        return waiter if span is None else self._await_and_end_span(waiter, span, hold.token)

    def call(self, operation: str, name: str, waiter: Any, send: Callable[[TraceContext | None], object]) -> Any:
        """Trace any other call, which ``send`` issues. Return what to await in place of ``waiter``."""
        trace_mode = self.sampler.choose_trace_mode()
        span, context = self._start_trace(operation, name, trace_mode) if trace_mode else (None, None)
        send(context)
        return waiter if span is None else self._await_and_end_span(waiter, span, 0)

    def not_acquired(self, error: BaseException) -> None:
        self._instruments.acquires[outcome_of(error)].count += 1

    def lost(self, reason: Reason, granted_ms: float | None) -> None:
        """Count a hold that has ended without a release through its lock object."""
        outcome = "released" if reason == Reason.RELEASED else "lost"
        self._instruments.holds[outcome].count += 1
        if reason != Reason.RELEASED:
            self._instruments.losses[reason.name.lower()].count += 1
        if granted_ms:
            self._record_duration(self._instruments.hold, self._clock() - granted_ms, outcome, None)

    def retried(self, reason: str, operations: int) -> None:
        self._instruments.retries[reason].count += operations

    def flush(self) -> None:
        """Pass the pending spans and records to the providers. This may block."""
        thread_id = threading.get_ident()
        if thread_id in _reporting_threads:
            return
        try:
            _reporting_threads.add(thread_id)
            while self.pending:
                try:
                    self.pending.popleft()()
                except IndexError:
                    pass  # another thread took the last one
                except Exception as error:  # noqa: BLE001 - a failing provider must not affect locks
                    self.failed(error)
        finally:
            _reporting_threads.discard(thread_id)

    def _start_trace(
        self, operation: str, name: str, trace_mode: int
    ) -> tuple[Span | _DeferredSpan | None, TraceContext | None]:
        """Start a span and return it with the context to send, or only note the start if it may not need a span."""
        if trace_mode == IF_SLOW_OR_FAILED:
            return _DeferredSpan(operation, name, _current_context(), time_ns()), None
        try:
            span = self._start_span(operation, name)
            return span if span.is_recording() else None, context_of(span, "sdk", _span_name(operation), self._clock())
        except Exception as error:  # noqa: BLE001 - as above
            self.failed(error)
            return None, None

    def _start_span(
        self, operation: str, name: str, context: Context | None = None, start_ns: int | None = None
    ) -> Span:
        attributes = {"rpc.system.name": "holdfast", "rpc.method": operation}
        if name:
            attributes["holdfast.lock.name"] = name
        return self._tracer.start_span(_span_name(operation), context, SpanKind.CLIENT, attributes, start_time=start_ns)

    async def _await_and_end_span(self, waiter: Any, span: Span | _DeferredSpan, token: int) -> Any:
        try:
            result = await waiter
        except BaseException as error:
            self._finish_span(span, error, token)
            raise
        self._finish_span(span, None, token)
        return result

    def _finish_span(self, span: Span | _DeferredSpan | None, error: BaseException | None, token: int = 0) -> None:
        """End a call's span. A call that has none yet gets one only if it was slow or failed, within a rate limit."""
        if span is None:
            return
        end_ns = time_ns()
        if not isinstance(span, _DeferredSpan):
            self._report(partial(end_span, span, end_ns, error, token))
            return
        is_slow_or_failed = end_ns - span.start_ns >= SLOW_NS or (error is not None and outcome_of(error) == "error")
        if is_slow_or_failed and self._slow_or_failed_budget.take():
            self._report(partial(self._emit_deferred_span, span, end_ns, error, token))

    def _emit_deferred_span(self, call: _DeferredSpan, end_ns: int, error: BaseException | None, token: int) -> None:
        end_span(self._start_span(call.operation, call.name, call.context, call.start_ns), end_ns, error, token)

    def _record_duration(
        self, histogram: Histogram, duration_ms: float, outcome: str, span: Span | _DeferredSpan | None
    ) -> None:
        # Use this call's span as the exemplar, not the span of the thread that happens to record the duration.
        context = _NO_SPAN if span is None or isinstance(span, _DeferredSpan) else trace.set_span_in_context(span)
        self._report(partial(histogram.record, duration_ms / 1000, {"outcome": outcome}, context))

    def _report(self, report: Callable[[], None]) -> None:
        self.pending.append(report)
        if not self._defers_reports:
            self.flush()

    def failed(self, error: Exception) -> None:
        if not self._has_failed:
            self._has_failed = True
            self._log(logging.WARNING, "an OpenTelemetry provider failed; further failures are not logged: %r", error)
