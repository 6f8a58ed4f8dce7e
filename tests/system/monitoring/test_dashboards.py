"""The dashboards match Grafana's types, and use only the spans, exemplars and metrics that Holdfast produces."""

from __future__ import annotations

import json
import re
import secrets
import shlex
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml

from docs.generate.metrics import sdk_metrics
from holdfast.cluster import LocalCluster, Shape
from loadtests.harness.otlp_receiver import OtlpReceiver
from tests.support.optional import needs
from tests.support.polling import wait_until

from .shipped import INFRA, MONITORING, ROOT, dashboards, output_of, panels_of

MODULES = ROOT / ".venv" / "grafana" / "node_modules"
OWN = MONITORING / "tenant" / "dashboard.json"
TENANT_BOARDS = [MONITORING / "dashboards" / "holdfast-tenant.json", OWN]


def grafana_types() -> str:
    return "" if MODULES.exists() else "Grafana's types are not installed: make monitoring"


@pytest.mark.long
@needs("node", grafana_types)
def test_dashboards_match_grafana_types_and_typos_do_not(tmp_path: Path) -> None:
    typos = {
        "field": ('"graphTooltip"', '"graphToolTip"'),
        "option": ('"colorMode": "value"', '"colorMode": "values"'),
        "style": ('"lineWidth"', '"lineWith"'),
        "collapsed": ('"showHeader"', '"showHeaders"'),
        "query": ('"tableType": "traces"', '"tableType": "trace"'),
    }
    for name, (right, wrong) in typos.items():
        (tmp_path / name).write_text(OWN.read_text().replace(right, wrong, 1))
    files = [*MONITORING.rglob("*.json"), *tmp_path.iterdir()]
    errors = output_of("node", Path(__file__).with_name("dashboard_types.cjs"), MODULES, *files)
    assert {line.partition(":")[0] for line in errors.splitlines()} == typos.keys(), errors


def test_only_histograms_with_exemplars_promise_them() -> None:
    def promised(board: dict[str, Any]) -> set[str]:
        found = set()
        for panel in panels_of(board):
            queries = [target["expr"] for target in panel["targets"] if target.get("exemplar")]
            assert bool(queries) == ("dots" in panel["description"].lower()), panel["title"]
            found.update(*(re.findall(r"(\w+)_bucket", query) for query in queries))
        return found

    assert promised(json.loads(OWN.read_text())) == set()
    histograms = set().union(*map(promised, dashboards().values()))
    assert histograms == {"holdfast_tenant_request_seconds", "holdfast_group_commit_seconds"}


def test_sdk_metrics_in_panels_exist() -> None:
    used = set(re.findall(r"holdfast_client_\w+", json.dumps(dashboards())))
    assert used
    assert used <= {f"{each.name.replace('.', '_')}_total" for each in sdk_metrics() if each.kind == "counter"}


def test_compose_provides_a_trace_source_of_the_dashboards() -> None:
    provided = yaml.safe_load((INFRA / "docker" / "grafana" / "datasources" / "holdfast.yaml").read_text())
    for file in TENANT_BOARDS:
        board = json.loads(file.read_text())
        sources = {each["query"]: each["name"] for each in board["templating"]["list"] if each["type"] == "datasource"}
        assert sources.keys() == {"tempo", *(each["type"] for each in provided["datasources"])}
        for source in (panel["datasource"] for panel in panels_of(board)):
            assert source["uid"] == f"${{{sources[source['type']]}}}"


def text_of(value: Any) -> str:
    """Return an attribute's value as the string that Jaeger compares with a tag."""
    content = getattr(value, value.WhichOneof("value"))
    return json.dumps(content) if isinstance(content, bool) else str(content)


def is_found(target: dict[str, Any], tenant: str, service: str, span: Any) -> bool:
    """Evaluate a search for one span. This supports only the parts of Jaeger's and Tempo's syntax that are in use.

    A tenant may run any Jaeger, so the model is the memory store of 2.8 to 2.16. It reads every value of the tag
    ``error`` as false, and then selects the spans with the status OK.
    """
    target = json.loads(json.dumps(target).replace("${tenant_traced:doublequote}", f'\\"{tenant}\\"'))
    attributes = {each.key: text_of(each.value) for each in span.attributes}
    has_failed = span.status.code == span.status.STATUS_CODE_ERROR
    took_ms = (span.end_time_unix_nano - span.start_time_unix_nano) / 1e6
    if target["queryType"] == "search":
        tags = dict(each.split("=") for each in shlex.split(target["tags"]))
        if tags.pop("error", None) and span.status.code != span.status.STATUS_CODE_OK:
            return False
        has_tags = tags.items() <= attributes.items()
        return has_tags and service == target["service"] and took_ms >= int(target.get("minDuration", "0ms")[:-2])
    key, value, least_ms = re.fullmatch(
        r'{ span\.(\S+) = "(.*)" && (?:duration > (\d+)ms|status = error) } with \(most_recent=true\)', target["query"]
    ).groups()
    return attributes.get(key) == value and (took_ms > int(least_ms) if least_ms else has_failed)


@pytest.mark.long
def test_trace_tables_find_the_slow_and_failed_requests_of_one_tenant(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "50")
    receiver = OtlpReceiver()
    try:
        with LocalCluster(shape=Shape(1, 1, 1), otlp_endpoint=receiver.url) as cluster:

            def post(path: str, **body: object) -> str:
                trace_id = secrets.token_hex(16)
                headers = {"Authorization": f"Bearer {cluster.api_key}", "traceparent": f"00-{trace_id}-{'1' * 16}-01"}
                httpx.post(f"{cluster.http_url}/v1/{path}", json=body, headers=headers, timeout=30)
                return trace_id

            granted = post("acquire", name="a", ttl_ms=60_000, mode="permits", capacity=1)
            slow = post("acquire", name="a", wait_ms=200, mode="permits", capacity=1)
            failed = post("acquire", name="a", mode="permits", capacity=2)

            def ended() -> set[str]:
                return {span.trace_id.hex() for _, span in receiver.spans() if span.name.startswith("POST")}

            wait_until(lambda: ended() == {granted, slow, failed}, "the traces")
    finally:
        receiver.close()
    spans = receiver.spans()
    for file in TENANT_BOARDS:
        tables = [each for each in panels_of(json.loads(file.read_text())) if each["title"].endswith("traces")]
        assert len(tables) == 4
        for table in tables:
            own, other = (
                {span.trace_id.hex() for service, span in spans if is_found(table["targets"][0], id_, service, span)}
                for id_ in ("default", "other")
            )
            assert slow in own if table["title"] == "Slow traces" else own == {failed}
            assert not other

    # The collector's filter forwards whole traces only if every span names the tenant.
    (dropped,) = yaml.safe_load(OWN.with_name("collector.yaml").read_text())["processors"]["filter/shop"]["traces"][
        "span"
    ]
    (key,) = re.findall(r'^attributes\["(.+)"\] != "shop"$', dropped)
    assert all({each.key: each.value.string_value for each in span.attributes}[key] == "default" for _, span in spans)
