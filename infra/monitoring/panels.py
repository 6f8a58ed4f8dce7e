"""Builds Grafana's JSON for the queries, panels, variables and layout of the dashboards in ``dashboards.py``."""

from __future__ import annotations

import copy
import re
from functools import partial
from itertools import count
from typing import Any, NamedTuple

Json = dict[str, Any]


class Collapsed(NamedTuple):
    """Panels that need an optional data source. Grafana runs their queries only when the user opens the row."""

    title: str
    panels: list[Json]


Row = str | list[Json] | Collapsed
"""A dashboard row: a heading, or panels that are shown side by side."""

GRID_WIDTH = 24
HEIGHTS = {"stat": 4, "text": 5}
CHART_HEIGHT = 8
DATASOURCE = {"type": "prometheus", "uid": "${datasource}"}
METRIC = re.compile(r"\b((?:\w+:)?(?:holdfast(?!_client_)|process)_[\w:]+|up|ALERTS)\b(?:\{(.*?)\})?")
LAST = {"calcs": ["lastNotNull"], "fields": "", "values": False}

# Queries.


def in_namespace(query: str) -> str:
    """Restrict a query's server metrics to the selected cluster. Without namespaces, the empty selection matches.

    The SDK's metrics are exempt, because they have the namespace of their collector, which may run anywhere.
    """
    return METRIC.sub(lambda found: f'{found[1]}{{namespace=~"$namespace"{"," + found[2] if found[2] else ""}}}', query)


def rate(counter: str, by: str) -> str:
    return f"sum by ({by}) (rate({counter}[$__rate_interval]))"


def quantile(part: float, histogram: str, by: str, matchers: str = "") -> str:
    return f"histogram_quantile({part}, {rate(f'{histogram}_bucket{matchers}', f'{by}, le')})"


def with_pool(query: str, label: str) -> str:
    """Add the label ``pool`` to results by "tenant" or "group". With a single pool, the results are unchanged."""
    pools = f"topk by ({label}) (1, holdfast_{label}_info)"
    return f"({query}) * on ({label}) group_left (pool) {pools} or on ({label}) ({query})"


# Panels.


def panel(kind: str, title: str, description: str, queries: dict[str, str], field: Json, options: Json) -> Json:
    """Return the JSON of a panel. ``queries`` maps each legend to its query."""
    over_time = kind == "timeseries"
    targets = [
        {
            "refId": chr(ord("A") + at),
            "expr": in_namespace(query),
            "legendFormat": legend,
            "range": over_time,
            "instant": not over_time,
        }
        for at, (legend, query) in enumerate(queries.items())
    ]
    return {
        "type": kind,
        "title": title,
        "description": description,
        "datasource": DATASOURCE,
        "targets": targets,
        "fieldConfig": {"defaults": field, "overrides": []},
        "options": options,
    }


def colors(base: str, **starts: float) -> Json:
    steps = [{"color": color, "value": value} for color, value in {base: None, **starts}.items()]
    return {"color": {"mode": "thresholds"}, "thresholds": {"mode": "absolute", "steps": steps}}


NEUTRAL = colors("blue")


def stat(title: str, description: str, query: str, unit: str = "short", color: Json = NEUTRAL) -> Json:
    options = {"reduceOptions": LAST, "colorMode": "value", "graphMode": "none", "textMode": "value"}
    return panel("stat", title, description, {title: query}, {"unit": unit, **color}, options)


def bars(title: str, description: str, query: str, legend: str, unit: str = "short", color: Json = NEUTRAL) -> Json:
    field = {"unit": unit, "min": 0, "displayName": re.sub(r"{{(\w+)}}", r"${__field.labels.\1}", legend), **color}
    if unit == "percentunit":
        field["max"] = 1
    options = {"reduceOptions": LAST, "orientation": "horizontal", "displayMode": "basic"}
    return panel("bargauge", title, description, {legend: query}, field, options)


def lines(title: str, description: str, queries: dict[str, str], unit: str = "short") -> Json:
    style = {"drawStyle": "line", "lineWidth": 2, "fillOpacity": 8, "showPoints": "never", "axisSoftMin": 0}
    options = {
        "legend": {"showLegend": True, "displayMode": "list", "placement": "bottom", "calcs": []},
        "tooltip": {"mode": "multi", "sort": "desc"},
    }
    field = {"unit": unit, "color": {"mode": "palette-classic"}, "custom": style}
    return panel("timeseries", title, description, queries, field, options)


def chart(title: str, description: str, query: str, legend: str, unit: str = "short") -> Json:
    return lines(title, description, {legend: query}, unit)


def latency(title: str, description: str, histogram: str, by: str, matchers: str, *, exemplars: bool = False) -> Json:
    """Return a chart of the median and the 99th percentile. Set ``exemplars`` only if the histogram has them."""
    queries = {
        f"{by} {{{{{by}}}}} p{percent}": quantile(percent / 100, histogram, by, matchers) for percent in (50, 99)
    }
    if exemplars:
        description += " Dots link to traces, if Prometheus stores exemplars."
    made = lines(title, description, queries, "s")
    made["targets"][-1]["exemplar"] = exemplars
    return made


def table(title: str, description: str, query: str) -> Json:
    """Return a table panel that shows only the labels of the query's results."""
    made = panel("table", title, description, {"": query}, {}, {"showHeader": True})
    made["targets"][0]["format"] = "table"
    made["transformations"] = [{"id": "organize", "options": {"excludeByName": {"Time": True, "Value": True}}}]
    return made


def text(title: str, content: str) -> Json:
    return {"type": "text", "title": title, "options": {"mode": "markdown", "content": content}}


# Variables and layout.


def variable(label: str, metric: str, *, several: bool = False) -> Json:
    made = {
        "type": "query",
        "name": label,
        "label": label.title(),
        "datasource": DATASOURCE,
        "query": f"label_values({metric}, {label})",
        "refresh": 2,
        "sort": 1,
    }
    everything = {"multi": True, "includeAll": True, "allValue": ".+", "current": {"text": "All", "value": "$__all"}}
    return made | everything if several else made


def counted_once(rows: list[Row]) -> list[Row]:
    """Return rows that count a series once if several routers report it, as they do on a tenant's page."""
    once = partial(re.sub, r"\b(?:rate|increase)\(.+?\]\)", r"max without (instance, process) (\g<0>)")
    rows = copy.deepcopy(rows)
    for row in rows:
        for cell in row if isinstance(row, list) else ():
            for target in cell["targets"]:
                target["expr"] = once(target["expr"])
    return rows


def laid_out(rows: list[Row]) -> list[Json]:
    ids, top = count(1), 0

    def place(cells: list[Json], height: int) -> list[Json]:
        nonlocal top
        width = GRID_WIDTH // len(cells)
        placed = [
            {"id": next(ids), **cell, "gridPos": {"x": at * width, "y": top, "w": width, "h": height}}
            for at, cell in enumerate(cells)
        ]
        top += height
        return placed

    panels: list[Json] = []
    for row in rows:
        if isinstance(row, str):
            panels += place([{"type": "row", "title": row, "collapsed": False, "panels": []}], 1)
        elif isinstance(row, Collapsed):
            panels += place([{"type": "row", "title": row.title, "collapsed": True}], 1)
            panels[-1]["panels"] = place(row.panels, CHART_HEIGHT)
        else:
            panels += place(row, HEIGHTS.get(row[0]["type"], CHART_HEIGHT))
    return panels


def dashboard(name: str, rows: list[Row], *variables: Json, found_by: str = "holdfast_group_led") -> Json:
    """Return a dashboard. ``found_by`` is a metric whose labels name the clusters."""
    source = {"type": "datasource", "name": "datasource", "label": "Data source", "query": "prometheus"}
    return {
        "uid": f"holdfast-{name}",
        "title": f"Holdfast / {name.title()}",
        "tags": ["holdfast"],
        "schemaVersion": 39,
        "graphTooltip": 1,
        "refresh": "30s",
        "time": {"from": "now-1h", "to": "now"},
        "links": [
            {"type": "dashboards", "title": "Holdfast", "tags": ["holdfast"], "keepTime": True, "includeVars": True}
        ],
        "templating": {"list": [source, variable("namespace", found_by), *variables]},
        "panels": laid_out(rows),
    }
