"""Converts cumulative metrics to deltas, for a collector that prefers them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from opentelemetry.sdk.metrics.export import AggregationTemporality, Histogram, Metric, MetricsData, Sum


class Deltas:
    """Replaces the points of histograms, and of counters if ``counters`` is true, with their change since the last
    collection."""

    def __init__(self, *, counters: bool) -> None:
        self._kinds = (Histogram, Sum) if counters else (Histogram,)
        self._before: dict[str, dict[frozenset[object], Any]] = {}

    def of(self, data: MetricsData) -> MetricsData:
        (source,) = data.resource_metrics
        (scope,) = source.scope_metrics
        metrics = [self._metric(each) if isinstance(each.data, self._kinds) else each for each in scope.metrics]
        return MetricsData([replace(source, scope_metrics=[replace(scope, metrics=metrics)])])

    def _metric(self, metric: Metric) -> Metric:
        data: Any = metric.data
        before = self._before.get(metric.name, {})
        now = self._before[metric.name] = {frozenset(point.attributes.items()): point for point in data.data_points}
        change = _of_histogram if isinstance(data, Histogram) else _of_counter
        points = [change(before[labels], point) if labels in before else point for labels, point in now.items()]
        delta = replace(data, data_points=points, aggregation_temporality=AggregationTemporality.DELTA)
        return replace(metric, data=delta)


def _of_counter(before: Any, now: Any) -> Any:
    was_reset = now.value < before.value
    return replace(
        now, start_time_unix_nano=before.time_unix_nano, value=now.value - (0 if was_reset else before.value)
    )


def _of_histogram(before: Any, now: Any) -> Any:
    counts = [new - old for old, new in zip(before.bucket_counts, now.bucket_counts, strict=True)]
    if min(counts) < 0:  # The histogram was reset.
        return replace(now, start_time_unix_nano=before.time_unix_nano)
    return replace(
        now,
        start_time_unix_nano=before.time_unix_nano,
        count=sum(counts),
        sum=now.sum - before.sum,
        bucket_counts=counts,
        exemplars=[each for each in now.exemplars if each.time_unix_nano > before.time_unix_nano],
    )
