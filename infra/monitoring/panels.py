"""Builds Grafana's JSON for the panels, variables and layout of the dashboards in ``dashboards.py``."""

from __future__ import annotations

import copy
import re
from itertools import count
from typing import Any, NamedTuple

from queries import LINES_MAX, counted_once, in_namespace, peak, quantile, top_together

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
LAST = {"calcs": ["lastNotNull"], "fields": "", "values": False}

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
    if any("topk" in query for query in queries.values()):
        description += f" Shows at most {LINES_MAX} lines, those that stand out most in the time range."
    return panel("timeseries", title, description, queries, field, options)


def counts(title: str, description: str, queries: dict[str, str]) -> Json:
    """Return a chart of ``events``, which are too rare for a rate per second."""
    made = lines(title, f"{description} Each point counts the preceding rate interval, usually a minute.", queries)
    made["fieldConfig"]["defaults"]["decimals"] = 0
    made["fieldConfig"]["defaults"]["custom"]["lineInterpolation"] = "stepAfter"
    return made


def chart(title: str, description: str, query: str, legend: str, unit: str = "short") -> Json:
    return lines(title, description, {legend: query}, unit)


def latency(title: str, description: str, histogram: str, by: str, matchers: str, *, exemplars: bool = False) -> Json:
    """Return a chart of the median and the 99th percentile. Set ``exemplars`` only if the histogram has them."""
    queries = {f"p{percent}": quantile(percent / 100, histogram, by, matchers) for percent in (50, 99)}
    query = top_together(queries, f"{peak(queries['p99'])} >= 0")  # An idle histogram has the quantile NaN.
    if exemplars:
        description += " Dots link to traces, if Prometheus stores exemplars."
    made = chart(title, description, query, f"{by} {{{{{by}}}}} {{{{line}}}}", "s")
    made["targets"][0]["exemplar"] = exemplars
    return made


def table(title: str, description: str, query: str, first: str = "") -> Json:
    """Return a table of the labels of the query's results. It starts with those that the query ``first`` also has."""
    if first:
        query = f"sort_desc(2 * {first} or {query})"
    made = panel("table", title, description, {"": query}, {}, {"showHeader": True})
    made["targets"][0]["format"] = "table"
    made["transformations"] = [{"id": "organize", "options": {"excludeByName": {"Time": True, "Value": True}}}]
    return made


def time_table(title: str, description: str, columns: dict[str, str]) -> Json:
    """Return a table with a column of dates for each query in ``columns``. The results are Unix times in seconds."""
    queries = {column: f"1000 * {query}" for column, query in columns.items()}
    made = panel("table", title, description, queries, {}, {"showHeader": True})
    made["fieldConfig"]["overrides"] = [
        {"matcher": {"id": "byType", "options": "number"}, "properties": [{"id": "unit", "value": "dateTimeAsIso"}]}
    ]
    for target in made["targets"]:
        target["format"] = "table"
    names = {f"Value #{target['refId']}": target["legendFormat"] for target in made["targets"]}
    made["transformations"] = [
        {"id": "merge", "options": {}},
        {"id": "organize", "options": {"excludeByName": {"Time": True}, "renameByName": names}},
    ]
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


def deduplicated(rows: list[Row]) -> list[Row]:
    """Return rows in whose queries each series is ``counted_once``."""
    rows = copy.deepcopy(rows)
    for row in rows:
        for cell in row if isinstance(row, list) else ():
            for target in cell["targets"]:
                target["expr"] = counted_once(target["expr"])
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
