"""The metric instruments that all servers share, exported to Prometheus and by OTLP.

Values are read from the server's own data structures at collection time, so operations pay nothing for them.
This module builds OpenTelemetry's data points from them. A ``MeterProvider`` has no observable histogram, and never
forgets a series, so deleted tenants would fill its memory and its limit. The module also writes the Prometheus text
format, because prometheus-client needs about 11 times the CPU per scrape.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import math
import os
import platform
import resource
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache, partial
from itertools import accumulate, islice
from pathlib import Path
from typing import Final, NamedTuple

from opentelemetry.metrics import Observation
from opentelemetry.sdk.metrics import Exemplar
from opentelemetry.sdk.metrics.export import (
    AggregationTemporality,
    Gauge,
    Histogram,
    HistogramDataPoint,
    Metric,
    MetricsData,
    NumberDataPoint,
    ResourceMetrics,
    ScopeMetrics,
    Sum,
)
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.util.instrumentation import InstrumentationScope

from holdfast_common.servers.expiry import (
    Source,
    certificate_expiries,
    certificate_warning_times,
    escape_non_utf8,
    reload_errors,
)

from . import variables
from .first_samples import SeriesAges
from .histogram import Durations, recent_durations

MEDIA_TYPE: Final = "text/plain; version=1.0.0; charset=utf-8"
OPENMETRICS: Final = "application/openmetrics-text"
"""The media type of the exposition format that supports exemplars."""
_ESCAPED: Final = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})

_PROC: Final = Path("/proc/self")

LOOP_CHECK_S: Final = 0.2
CLOCK_STEP_S: Final = 0.1
"""The smallest change that counts as a clock step. Gradual NTP corrections move the clock less between two checks."""

Observations = Iterator[Observation]
Observe = Callable[[], Observations]
HistogramSeries = Iterable[tuple[Mapping[str, object], Durations]]
"""The data of a histogram: pairs of labels and durations. All pairs have the same label names."""

log = logging.getLogger("holdfast.telemetry")


class _Numbers(NamedTuple):
    """A counter or a gauge."""

    name: str
    observe: Observe
    description: str
    is_counter: bool


def observe_value(value: Callable[[], float]) -> Observe:
    """Return the callback for an instrument that has one value and no labels."""
    return lambda: iter([Observation(value())])


class Instruments:
    """The metrics of one server. Create it on the server's event loop.

    Args:
        points_max: The maximum number of data points per instrument.
        certificates: Returns the certificates in force.
        refresh: Runs on the event loop before each collection. The instruments' callbacks run in a thread.
    """

    def __init__(
        self,
        scope: str,
        points_max: int,
        certificates: Callable[[], Iterable[Source]],
        refresh: Callable[[], None] | None = None,
    ) -> None:
        self.refresh = refresh or (lambda: None)
        self._scope = InstrumentationScope(scope)
        self._started_ns = self._exported_ns = time.time_ns()
        self._series_starts_ns: dict[tuple[object, ...], int] = {}
        self._points_max = points_max
        filters = ("trace_based", "always_on", "always_off")
        self._has_exemplars = variables.choice(filters, "METRICS_EXEMPLAR_FILTER") != "always_off"
        self._numbers: list[_Numbers] = []
        self._histograms: list[tuple[str, Callable[[], HistogramSeries], str]] = []
        self._ages, self._ages_lock = SeriesAges(time.monotonic()), threading.Lock()
        self.truncated: set[str] = set()
        """The counters that omit some of their series. A series that joins one is not new, and does not start at 0."""
        self.loop_watch = LoopWatch()
        self._observe_python()
        if _PROC.exists():
            self._observe_process()
        self.histogram(
            "event_loop.late_seconds",
            lambda: [({}, self.loop_watch.lag)],
            "Delay of timers on the event loop, sampled five times per second",
        )
        self.counter(
            "clock.steps", observe_value(lambda: self.loop_watch.clock_steps), "Wall clock jumps of over 0.1 s"
        )
        self.gauge(
            "certificate.expiry_timestamp_seconds",
            lambda: (
                Observation(end.timestamp(), {"file": escape_non_utf8(file)})
                for file, end in certificate_expiries(certificates())
            ),
            "Earliest expiry of the certificates in force from each `file`, in Unix time",
        )
        self.gauge(
            "certificate.warning_timestamp_seconds",
            lambda: (
                Observation(start.timestamp(), {"file": escape_non_utf8(file)})
                for file, start in certificate_warning_times(certificates())
            ),
            "Start of the last quarter of a certificate's lifetime, or of its last 30 days if later, by `file`",
        )
        self.gauge(
            "certificate.reload_errors",
            observe_value(lambda: len(reload_errors(certificates()))),
            "Reasons why certificate files on disk are not in force",
        )

    def counter(self, name: str, observe: Observe, description: str, namespace: str = "holdfast") -> None:
        self._numbers.append(_Numbers(f"{namespace}.{name}", observe, description, is_counter=True))

    def gauge(self, name: str, observe: Observe, description: str, namespace: str = "holdfast") -> None:
        self._numbers.append(_Numbers(f"{namespace}.{name}", observe, description, is_counter=False))

    def histogram(self, name: str, series: Callable[[], HistogramSeries], description: str) -> None:
        self._histograms.append((f"holdfast.{name}", series, description))

    def _observe_python(self) -> None:
        def observe_gc(field: str) -> Observe:
            return lambda: (
                Observation(each[field], {"generation": index}) for index, each in enumerate(gc.get_stats())
            )

        labels = dict(zip(("major", "minor", "patchlevel"), platform.python_version_tuple(), strict=True))
        labels |= {"implementation": platform.python_implementation(), "version": platform.python_version()}
        self.gauge("info", lambda: iter([Observation(1, labels)]), "Python interpreter version", "python")
        self.counter("gc.collections", observe_gc("collections"), "Runs of the garbage collector", "python")
        self.counter("gc.objects_collected", observe_gc("collected"), "Objects freed by the collector", "python")
        self.counter("gc.objects_uncollectable", observe_gc("uncollectable"), "Uncollectable objects", "python")

    def _observe_process(self) -> None:
        """Register the process metrics, under the names that all Prometheus client libraries use."""
        uptime_s = time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
        started = time.time() - uptime_s + _read_proc_stat(22) / os.sysconf("SC_CLK_TCK")
        gauge = partial(self.gauge, namespace="process")
        self.counter("cpu_seconds", observe_value(time.process_time), "User and system CPU time", "process")
        gauge("start_time_seconds", observe_value(lambda: started), "Start time of the process, in Unix time")
        gauge("virtual_memory_bytes", observe_value(lambda: _read_proc_stat(23)), "Virtual memory size")
        gauge(
            "resident_memory_bytes",
            observe_value(lambda: _read_proc_stat(24) * resource.getpagesize()),
            "Resident memory size",
        )
        gauge("open_fds", observe_value(lambda: len(os.listdir(_PROC / "fd"))), "Open files and connections")
        gauge("max_fds", observe_value(lambda: resource.getrlimit(resource.RLIMIT_NOFILE)[0]), "Limit on open files")

    async def scrape(self, accept: str, zero_period_s: float = 0.0) -> tuple[str, bytes]:
        """Return the media type and body of the response to a scrape with this ``Accept`` header."""
        self.refresh()
        openmetrics = OPENMETRICS in accept
        body = await asyncio.to_thread(self.exposition, openmetrics=openmetrics, zero_period_s=zero_period_s)
        return f"{OPENMETRICS}; version=1.0.0; charset=utf-8" if openmetrics else MEDIA_TYPE, body

    def exposition(self, *, openmetrics: bool = False, zero_period_s: float = 0.0) -> bytes:
        """Return all metrics in the Prometheus text format. Call this in a thread: it is slow with many tenants.

        Counters and histograms that are younger than ``zero_period_s`` read 0 (see :mod:`.first_samples`).
        """

        def is_new(name: str, labels: Mapping[str, object]) -> bool:
            return zero_period_s > 0 and name not in self.truncated and self._ages.age_s(name, labels) < zero_period_s

        lines: list[str] = []
        with self._ages_lock:
            if zero_period_s:
                self._ages.start_scrape(time.monotonic())
            for metric in self._read_metrics():
                lines += _metric_lines(metric, openmetrics, is_new)
            for name, series, description in self._histograms:
                shown = (
                    (labels, Durations(each.bounds_s) if is_new(name, labels) else each) for labels, each in series()
                )
                lines += histogram_lines(
                    name.replace(".", "_"), shown, description, openmetrics and self._has_exemplars
                )
        if openmetrics:
            lines.append("# EOF\n")
        return "".join(lines).encode(errors="replace")

    def collect(self, source: Resource) -> MetricsData:
        """Return all metrics for an OTLP exporter. Call this in a thread."""
        known, self._series_starts_ns = self._series_starts_ns, {}
        previous_ns, self._exported_ns = self._exported_ns, time.time_ns()

        def start_ns(name: str, labels: Mapping[str, object]) -> int:
            """Return the time of the last export that lacked the series."""
            key = name, *labels.values()
            self._series_starts_ns[key] = known.get(key, self._started_ns if name in self.truncated else previous_ns)
            return self._series_starts_ns[key]

        metrics = list(self._read_metrics(start_ns))
        for name, series, description in self._histograms:
            points = [
                _histogram_point(labels, durations, start_ns(name, labels), self._has_exemplars)
                for labels, durations in series()
            ]
            if points:
                metrics.append(Metric(name, description, "s", Histogram(points, AggregationTemporality.CUMULATIVE)))
        return MetricsData([ResourceMetrics(source, [ScopeMetrics(self._scope, metrics, "")], "")])

    def _read_metrics(self, start_ns: Callable[[str, Mapping[str, object]], int] = lambda *_: 0) -> Iterator[Metric]:
        for name, observe, description, is_counter in self._numbers:
            try:
                observed = [(each.attributes or {}, each.value) for each in islice(observe(), self._points_max)]
            except Exception:  # One instrument must not hide the others.
                log.exception("cannot read a metric", extra={"metric": name})
                continue
            points = [
                NumberDataPoint(labels, start_ns(name, labels) if is_counter else 0, time.time_ns(), value)
                for labels, value in observed
                if math.isfinite(value)
            ]
            if points:
                data = Sum(points, AggregationTemporality.CUMULATIVE, True) if is_counter else Gauge(points)
                yield Metric(name, description, "", data)

    def close(self) -> None:
        self.loop_watch.close()


def _read_proc_stat(field: int) -> int:
    """Return a field of /proc/self/stat by its number in proc_pid_stat(5). Field 2, the name, may contain spaces."""
    return int((_PROC / "stat").read_bytes().rpartition(b")")[2].split()[field - 3])


def _metric_lines(
    metric: Metric, openmetrics: bool, is_new: Callable[[str, Mapping[str, object]], bool]
) -> Iterator[str]:
    kind, suffix = ("counter", "_total") if isinstance(metric.data, Sum) else ("gauge", "")
    name = metric.name.replace(".", "_") + suffix
    family = name.removesuffix(suffix) if openmetrics else name
    yield f"# HELP {family} {metric.description}\n# TYPE {family} {kind}\n"
    for point in metric.data.data_points:
        if isinstance(point, NumberDataPoint):
            labels = point.attributes or {}
            yield sample_line(name, labels, 0 if kind == "counter" and is_new(metric.name, labels) else point.value)


def histogram_lines(name: str, series: HistogramSeries, description: str, exemplars: bool) -> Iterator[str]:
    """Yield a histogram in the Prometheus text format."""
    yield f"# HELP {name} {description}\n# TYPE {name} histogram\n"
    for labels, durations in series:
        counts = list(accumulate(durations.counts))
        # Format the labels once for all buckets, because a thousand tenants have 70,000 buckets.
        bucket = f"{name}_bucket{{{_format_labels(labels)}{',' if labels else ''}le="
        for index, bound in enumerate(_format_bounds(tuple(durations.bounds_s))):
            line = f'{bucket}"{bound}"}} {counts[index]}.0\n'
            if exemplars and (exemplar := durations.exemplars.get(index)):
                span = f'trace_id="{exemplar.trace_id:032x}",span_id="{exemplar.span_id:016x}"'
                line = f"{line[:-1]} # {{{span}}} {exemplar.seconds} {exemplar.unix_s:.3f}\n"
            yield line
        yield sample_line(f"{name}_count", labels, counts[-1])
        yield sample_line(f"{name}_sum", labels, durations.sum_s)


def _histogram_point(
    labels: Mapping[str, object], durations: Durations, started_ns: int, exemplars: bool
) -> HistogramDataPoint:
    counts = list(durations.counts)
    return HistogramDataPoint(
        attributes={name: value if isinstance(value, int) else str(value) for name, value in labels.items()},
        start_time_unix_nano=started_ns,
        time_unix_nano=time.time_ns(),
        count=sum(counts),
        sum=durations.sum_s,
        bucket_counts=counts,
        explicit_bounds=durations.bounds_s,
        min=None,  # type: ignore[arg-type]  # optional in OTLP, and not kept
        max=None,  # type: ignore[arg-type]
        exemplars=[
            Exemplar({}, exemplar.seconds, int(exemplar.unix_s * 1e9), exemplar.span_id, exemplar.trace_id)
            for exemplar in list(durations.exemplars.values())
            if exemplars
        ],
    )


@cache
def _format_bounds(bounds_s: tuple[float, ...]) -> tuple[str, ...]:
    return (*map(str, bounds_s), "+Inf")


def _format_labels(labels: Mapping[str, object]) -> str:
    return ",".join(f'{key.replace(".", "_")}="{str(labels[key]).translate(_ESCAPED)}"' for key in sorted(labels))


def sample_line(name: str, labels: Mapping[str, object], value: float) -> str:
    """Return one sample in the Prometheus text format."""
    pairs = _format_labels(labels)
    return f"{name}{{{pairs}}} {float(value)}\n" if pairs else f"{name} {float(value)}\n"


class LoopWatch:
    """Measures the lag of the running event loop, and counts jumps of the wall clock."""

    def __init__(self) -> None:
        self.lag = Durations()
        self.recent_lags_s = recent_durations()
        self.clock_steps = 0
        self._last_wall_offset_s = _wall_offset_s()
        self._loop = asyncio.get_running_loop()
        self._start_timer()

    def _start_timer(self) -> None:
        # Do not use the loop's own clock, which may be cached during an iteration.
        self._due_at = time.monotonic() + LOOP_CHECK_S
        self._timer = self._loop.call_later(LOOP_CHECK_S, self._measure)

    def _measure(self) -> None:
        late_s = max(time.monotonic() - self._due_at, 0.0)
        self.lag.add(late_s)
        self.recent_lags_s.append(late_s)
        offset_s = _wall_offset_s()
        if abs(offset_s - self._last_wall_offset_s) > CLOCK_STEP_S:
            # Measure again, because the process may have been descheduled between reading the two clocks.
            offset_s = _wall_offset_s()
            self.clock_steps += abs(offset_s - self._last_wall_offset_s) > CLOCK_STEP_S
        self._last_wall_offset_s = offset_s
        self._start_timer()

    def close(self) -> None:
        self._timer.cancel()


def _wall_offset_s() -> float:
    return time.time() - time.monotonic()
