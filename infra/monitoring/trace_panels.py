"""Builds the tables of a tenant's slow and failed traces, for Jaeger and for Tempo.

Jaeger matches attributes only exactly, so the tables show one of the selected tenants at a time. No selection widens
them to other tenants, not even "All". They avoid the tag ``error``, which finds nothing in Jaeger 2.8 to 2.16.
"""

from __future__ import annotations

from panels import Collapsed, Json, Row, variable
from queries import in_namespace

SLOW = "100ms"
TRACES_MAX = 20
JAEGER_NOTE = " Needs Grafana 12.0.2 or later. Some earlier versions always show an empty table."
TEMPO_NOTE = f" Shows the latest {TRACES_MAX}. Before version 2.8, Tempo returns the first that it finds."
TENANT_ID = "${tenant_traced:doublequote}"

TRACE_VARIABLES: list[Json] = [
    variable("tenant", in_namespace('holdfast_tenant_quota{tenant=~"$tenant"}'))
    | {"name": "tenant_traced", "label": "Traces of", "allowCustomValue": False},
    *({"type": "datasource", "name": kind, "label": kind.title(), "query": kind} for kind in ("jaeger", "tempo")),
]


def jaeger_search(tags: str = "", **more: str) -> Json:
    return {"queryType": "search", "service": "holdfast-router", "tags": f"holdfast.tenant={TENANT_ID}{tags}", **more}


def tempo_search(condition: str) -> Json:
    query = f"{{ span.holdfast.tenant = {TENANT_ID} && {condition} }} with (most_recent=true)"
    return {"queryType": "traceql", "query": query, "tableType": "traces", "filters": []}


def trace_table(kind: str, title: str, description: str, search: Json) -> Json:
    return {
        "type": "table",
        "title": title,
        "description": description,
        "datasource": {"type": kind, "uid": f"${{{kind}}}"},
        "targets": [{"refId": "A", **search, "limit": TRACES_MAX}],
        "fieldConfig": {"defaults": {}, "overrides": []},
        "options": {"showHeader": True},
    }


def trace_rows(source: str) -> list[Row]:
    """Return a row for each tracing system. ``source`` tells the user how traces get there."""
    slow_text = f"Traced requests that took over {SLOW}, including any wait for a lock. {source}"
    failed_text = f"Traced requests that the service rejected or could not complete. {source}"
    return [
        Collapsed(
            f"Traces in {kind.title()}",
            [
                trace_table(kind, "Slow traces", slow_text + note, slow),
                trace_table(kind, "Failed traces", failed_text + note, failed),
            ],
        )
        for kind, note, slow, failed in (
            ("jaeger", JAEGER_NOTE, jaeger_search(minDuration=SLOW), jaeger_search(" holdfast.failed=true")),
            ("tempo", TEMPO_NOTE, tempo_search(f"duration > {SLOW}"), tempo_search("status = error")),
        )
    ]
