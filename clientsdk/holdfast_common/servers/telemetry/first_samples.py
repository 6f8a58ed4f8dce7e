"""Starts new counters at zero, because Prometheus does not count the first sample of a series.

A tenant's series appear with its first operations, so ``rate`` and ``increase`` would miss those, and miss them again
after each restart. Zeros for all tenants would cost about 100 series for each tenant that never connects. Instead, a
new series reads 0 until every Prometheus server has scraped it.

Scrapers cannot be told apart, so this depends only on the age of the series and on the timeout that a scraper sends.
No scraper sees a value fall. Clients that send no timeout, such as curl, always get the real values.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Mapping
from typing import Final

TIMEOUT_HEADER: Final = b"x-prometheus-scrape-timeout-seconds"
INTERVAL_S_MAX: Final = 30.0
"""The longest scrape interval that the rules and dashboards support."""
TIMEOUTS_PER_INTERVAL_MAX: Final = 3
"""The ratio of that interval to Prometheus's default timeout."""
JITTER_S: Final = 1.0
GAP_S_MAX: Final = 300.0
"""The longest time without a scrape after which an unknown series still counts as new. After a longer time, it may
contain the counts of weeks, which must not look like a burst."""
FIRST_USE_LABELS: Final = frozenset({"tenant", "key", "code"})
"""The labels whose values get a series only when they are first used."""


def zero_period_s(timeout: str) -> float:
    """Return how long new series read 0 for a scraper that sends this ``TIMEOUT_HEADER``, or 0 for other clients."""
    try:
        timeout_s = float(timeout)
    except ValueError:
        return 0.0
    return min(TIMEOUTS_PER_INTERVAL_MAX * timeout_s, INTERVAL_S_MAX) + JITTER_S if timeout_s > 0 else 0.0


class SeriesAges:
    """Records when each series first appeared in a scrape.

    A series is remembered for ``GAP_S_MAX``, because one that started at 0 again would be counted twice.
    """

    def __init__(self, started_s: float) -> None:
        self._scraped_s = started_s
        self._is_after_gap = False
        self._seen_s: dict[Hashable, tuple[float, float]] = {}
        """The times of the first and the last scrape that had each series."""

    def start_scrape(self, now_s: float) -> None:
        self._is_after_gap, self._scraped_s = now_s - self._scraped_s > GAP_S_MAX, now_s
        for series in [series for series, (_, last_s) in self._seen_s.items() if now_s - last_s > GAP_S_MAX]:
            del self._seen_s[series]

    def age_s(self, metric: str, labels: Mapping[str, object]) -> float:
        """Record that the current scrape has this series, and return its age, which is infinite if it is unknown."""
        if FIRST_USE_LABELS.isdisjoint(labels):
            return math.inf
        series, now_s = (metric, *labels.values()), self._scraped_s
        first_s, _ = self._seen_s.get(series) or (-math.inf if self._is_after_gap else now_s, now_s)
        self._seen_s[series] = first_s, now_s
        return now_s - first_s
