"""In a large cluster, every chart has few lines, which include the tenants, groups and servers in trouble."""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
import time
from collections.abc import Iterator
from string import Template
from typing import Any

import httpx
import pytest

from tests.support.optional import needs
from tests.support.ports import free_ports

from . import crowd
from .shipped import MONITORING, dashboards, output_of, panels_of
from .watched import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(300), needs("prometheus", "promtool")]
END_S = int(time.time()) // 7200 * 7200 - 1800
BOARDS = dashboards() | {"own": json.loads((MONITORING / "tenant" / "dashboard.json").read_text())}
PANELS = {
    f"{name.removeprefix('holdfast-')}: {panel['title']}": panel
    for name, board in BOARDS.items()
    for panel in panels_of(board)
    if panel["datasource"]["type"] == "prometheus" and panel["type"] != "stat"
}
CHARTS = [name for name, panel in PANELS.items() if panel["type"] == "timeseries"]
TOTALS = {"service: Grants by agents", "service: Locks at agents", "group: Nodes", "group: Groups waiting"}
"""The charts whose lines are not tenants, groups, servers or programs."""

Lines = list[tuple[str, list[float]]]


class Grafana:
    """Sends a panel's queries as Grafana does for the last hour."""

    def __init__(self, client: httpx.Client) -> None:
        self._client = client

    def results(self, target: dict[str, Any], **selected: str) -> list[dict[str, Any]]:
        values = {"namespace": "", "tenant": ".+", "group": ".+", "__rate_interval": "1m0s", "__range": "3600s"}
        form = {"query": Template(target["expr"]).substitute(values | selected)}
        times = {"start": END_S - crowd.RANGE_S, "end": END_S, "step": 15} if target["range"] else {"time": END_S}
        answer = self._client.post("query_range" if target["range"] else "query", data=form | times)
        assert answer.is_success, answer.text
        return answer.json()["data"]["result"]

    def draw(self, name: str, **selected: str) -> Lines:
        """Return the legend and the values of each line or bar."""
        return [
            (
                re.sub(r"{{(\w+)}}", lambda found, of=each["metric"]: of.get(found[1], ""), target["legendFormat"]),
                [float(value) for _, value in each.get("values") or [each["value"]]],
            )
            for target in PANELS[name]["targets"]
            for each in self.results(target, **selected)
        ]


def named(lines: Lines) -> set[str]:
    return {name for legend, _ in lines for name in re.findall(r"\w+-\d+", legend)}


@pytest.fixture(scope="module")
def grafana(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Grafana]:
    folder = tmp_path_factory.mktemp("crowd")
    (folder / "hour").write_text(crowd.open_metrics(END_S))
    (folder / "prometheus.yml").touch()
    output_of("promtool", "tsdb", "create-blocks-from", "openmetrics", folder / "hour", folder / "data")
    address = f"127.0.0.1:{free_ports(1)[0]}"
    command = [
        "prometheus",
        "--config.file=prometheus.yml",
        "--storage.tsdb.path=data",
        f"--web.listen-address={address}",
    ]
    with (
        subprocess.Popen(command, cwd=folder, stderr=subprocess.DEVNULL) as process,
        httpx.Client(base_url=f"http://{address}/api/v1/", timeout=60) as client,
    ):

        def is_starting() -> bool:
            with contextlib.suppress(httpx.TransportError):
                return client.get("labels").is_error
            return True

        try:
            eventually(is_starting)
            yield Grafana(client)
        finally:
            process.kill()


@pytest.mark.parametrize("name", CHARTS)
def test_chart_has_at_most_ten_lines_and_names_those_in_trouble(grafana: Grafana, name: str) -> None:
    lines = grafana.draw(name)
    legends = [legend for legend, _ in lines]
    assert len(set(legends)) == len(legends) <= 10, legends
    assert [legend for legend, values in lines if not any(values)] == []
    assert {each[:-3] for each in legends if each.endswith("p50")} == {
        each[:-3] for each in legends if each.endswith("p99")
    }
    if name not in TOTALS:
        label = re.search(r"{{(tenant|group|instance|job)}}", json.dumps(PANELS[name]["targets"]))[1]
        # The groups in trouble commit few entries, and this chart is for the busiest.
        assert named(lines) >= crowd.troubled(label).keys() or (name == "group: Entries" and len(lines) == 10)


@pytest.mark.parametrize("name", ["service: Fullest quotas", "tenant: Quota used", "own: Quota used"])
def test_bars_are_few_and_start_with_the_fullest_quota(grafana: Grafana, name: str) -> None:
    bars = grafana.draw(name)
    assert len(bars) == 8
    assert bars[0] == ("tenant-83: held", [0.99])
    assert bars == sorted(bars, key=lambda bar: bar[1], reverse=True)


@pytest.mark.parametrize(("label", "healthy"), [("tenant", "tenant-3"), ("group", "group-0")])
def test_selected_healthy_tenant_or_group_is_shown_alone(grafana: Grafana, label: str, healthy: str) -> None:
    for name, panel in PANELS.items():
        if panel["type"] != "table" and re.search(rf'\${label}.*"legendFormat": "[^"]*{{{{{label}', json.dumps(panel)):
            shown = named(grafana.draw(name, **{label: healthy}))
            assert {each for each in shown if each.startswith(label)} == {healthy}, name


@pytest.mark.parametrize(
    "name",
    [
        "service: Timeouts",
        "service: Locks lost by programs",
        "tenant: Lost locks by reason",
        "own: Lost locks by reason",
    ],
)
def test_single_event_is_shown_as_one(grafana: Grafana, name: str) -> None:
    assert [set(values) for _, values in grafana.draw(name)] == [{0, 1}, {0, 1}]
    assert PANELS[name]["fieldConfig"]["defaults"]["unit"] == "short"


def test_firing_alerts_are_listed_by_name_with_critical_ones_first(grafana: Grafana) -> None:
    def listed(board: str) -> list[tuple[str, str | None]]:
        (target,) = PANELS[f"{board}: Firing alerts"]["targets"]
        return [(each["metric"]["alertname"], each["metric"].get("tenant")) for each in grafana.results(target)]

    lost = ("HoldfastTenantLostLocks", "tenant-83")
    assert listed("service") == [("HoldfastNoLeader", None), lost]
    assert listed("tenant") == listed("own") == [lost]
