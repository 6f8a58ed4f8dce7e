"""Builds the PromQL of the dashboards in ``dashboards.py``.

``topk`` chooses anew at each step of a chart, so alone it limits nothing. The functions here rank the series once,
over the whole time range (``@ end()``), and then draw the complete lines of the first few.
"""

from __future__ import annotations

import re

LINES_MAX = 10
"""The most lines of one chart. The queries of a panel share them."""

METRIC = re.compile(r"\b((?:\w+:)?(?:holdfast|process)_[\w:]+|up|ALERTS)\b(?:\{(.*?)\})?")
WINDOW = "[$__rate_interval]"
WHOLE_RANGE = "[$__range] @ end()"
SELECTABLE = {"tenant": "holdfast_tenant_quota", "group": "holdfast_group_led"}
"""The variables that select what a dashboard shows, each with the metric that lists its values."""


def in_namespace(query: str) -> str:
    """Restrict a query's server metrics to the selected cluster. Without namespaces, the empty selection matches.

    The SDK's metrics are exempt, because they have the namespace of their collector, which may run anywhere.
    """

    def restrict(found: re.Match[str]) -> str:
        if found[1].startswith("holdfast_client_"):
            return found[0]
        return f'{found[1]}{{namespace=~"$namespace"{"," + found[2] if found[2] else ""}}}'

    return METRIC.sub(restrict, query)


def counted_once(query: str) -> str:
    """Count a counter's growth once if several routers report it, as they do on a tenant's page."""
    growth = r"\b(?:rate|increase)\(.+?\](?: @ end\(\))?\)|\w+\{\S+ - \S+ offset \S+ >= 0"
    return re.sub(growth, r"max without (instance, process) (\g<0>)", query)


def rate(counter: str, by: str) -> str:
    return f"sum by ({by}) (rate({counter}{WINDOW}))"


def quantile(part: float, histogram: str, by: str, matchers: str = "") -> str:
    return f"histogram_quantile({part}, {rate(f'{histogram}_bucket{matchers}', f'{by}, le')})"


def with_pool(query: str, label: str) -> str:
    """Add the latest ``pool`` to results by "tenant" or "group". With a single pool, the results are unchanged."""
    pools = f"topk by ({label}) (1, holdfast_{label}_info @ end())"
    return f"({query}) * on ({label}) group_left (pool) {pools} or on ({label}) ({query})"


# Ranks. Each has one value for each series of a query, which is the same at every step.


def overall(query: str, of_gauge: str = "max") -> str:
    """Evaluate a query over the whole time range, with its average rates or the "max" or "min" of its gauges."""
    if WINDOW in query:
        return query.replace(WINDOW, WHOLE_RANGE)
    return METRIC.sub(rf"{of_gauge}_over_time(\g<0>{WHOLE_RANGE})", query)


def peak(query: str) -> str:
    """Rank a query of rates by its worst interval, which a long time range would otherwise dilute.

    The overall value stands in for what the intervals miss, such as the seconds since the last one ended.
    """
    worst = f"max_over_time(({query})[$__range:$__rate_interval] @ end())"
    return f'max without (of) ({overall(query)} or label_replace({worst}, "of", "interval", "", ""))'


def unsettled(gauge: str, wanted: str) -> str:
    """Rank groups by how much a gauge has changed, and by how far it is from the ``wanted`` value."""
    most, least = (f"{end} by (group) ({overall(gauge, end)})" for end in ("max", "min"))
    return f"{most} - {least} + abs({most} - {overall(wanted)}) or {most}"


# Limits.


def top(query: str, count: int = LINES_MAX, *, rank: str = "", pool_of: str = "") -> str:
    """Keep the ``count`` series that rank highest, by default by their ``overall`` value.

    ``pool_of`` is "tenant" or "group", and adds the label ``pool`` if there are several pools.
    """
    chosen = f"topk({count}, {rank or overall(query)})"
    return f"({with_pool(query, pool_of)}) and ignoring (pool) {chosen}" if pool_of else f"({query}) and {chosen}"


def top_together(queries: dict[str, str], rank: str) -> str:
    """Keep the same series of each query, and put the query's key into the label ``line``.

    This is one query, because separate ones would break ties differently.
    """
    every = " or ".join(f'label_replace({query}, "line", "{line}", "", "")' for line, query in queries.items())
    return f"({every}) and ignoring (line) topk({LINES_MAX // len(queries)}, {rank})"


def troubled(query: str, count: int = LINES_MAX, *, rank: str = "", pool_of: str = "") -> str:
    """Keep the ``top`` series, but those that are 0 throughout only if a single tenant or group is selected."""
    floor = "0"
    for label, metric in SELECTABLE.items():
        if f"${label}" in query:
            selected = f'count(count by ({label}) ({metric}{{{label}=~"${label}"}} @ end()))'
            floor = f"scalar(-({selected} == 1) or vector(0))"
    return top(query, count, rank=f"({rank or overall(query)}) > {floor}", pool_of=pool_of)


def events(counter: str, by: str, count: int = LINES_MAX, *, pool_of: str = "") -> str:
    """Count the events in the interval before each step, for the ``troubled`` series with the most events.

    ``increase`` extrapolates, and can show one event as two. So it only covers restarts and new series.
    """
    growth = f"{counter} - {counter} offset $__rate_interval >= 0 or increase({counter}{WINDOW})"
    return troubled(f"round(sum by ({by}) ({growth}))", count, rank=overall(rate(counter, by)), pool_of=pool_of)
