"""Alerts about tenants, Redis, certificates and agents, followed by every documented metric, query and command."""

from __future__ import annotations

import datetime
import json
import re
import shlex
import ssl
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from string import Template

import httpx
import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

import holdfast.sync
from holdfast import LockTimeout
from holdfast.cluster import certificates
from holdfast_common.servers.formation import read_formation
from holdfast_common.servers.telemetry.metrics import sample_line
from holdfast_common.servers.telemetry.pages import merge_pages
from tests.support.metrics_page import undocumented_metrics
from tests.support.optional import needs

from .load import KEPT
from .shipped import MONITORING, dashboards, output_of, questions, rule_file, rules
from .watched import ALERTMANAGER, NODES, WatchedCluster, eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), needs("prometheus", "promtool", "redis-server")]


def test_healthy_cluster_raises_no_alert(cluster: WatchedCluster) -> None:
    eventually(lambda: [name for name in rules("record") if not cluster.query(name)])
    cluster.quiet(*rules("alert"))
    loaded = [rule for group in cluster.api("rules")["groups"] for rule in group["rules"]]
    assert {rule["name"]: rule["health"] for rule in loaded} == dict.fromkeys(rules("record") | rules("alert"), "ok")


def test_alerts_fire_for_throttled_tenant_and_unreachable_redis(cluster: WatchedCluster) -> None:
    def quotas(**amounts: int) -> None:
        cluster.command("tenant", "set", "shop", *(f"--quota={name}={amount}" for name, amount in amounts.items()))

    with cluster.expecting("HoldfastTenantThrottled", "HoldfastTenantNearQuota", "HoldfastRedisUnreachable"):
        cluster.redis.kill()
        quotas(rate=2, burst=2, held=KEPT)
        cluster.fires("HoldfastTenantThrottled", tenant="shop", reason="rate")
        cluster.fires("HoldfastTenantThrottled", tenant="shop", reason="held")
        cluster.fires("HoldfastTenantNearQuota", tenant="shop", quota="held")
        cluster.fires("HoldfastRedisUnreachable")
        cluster.redis.start()
        quotas(rate=2000, burst=4000, held=1000)


def test_alert_fires_while_acquires_time_out(cluster: WatchedCluster) -> None:
    def time_out() -> bool:
        with pytest.raises(LockTimeout):
            client.lock("stuck", wait=0.2).acquire()
        return not cluster.firing("HoldfastTenantTimeouts", tenant="default")

    trusting = ssl.create_default_context(cafile=cluster.authority)
    with (
        cluster.expecting("HoldfastTenantTimeouts"),
        holdfast.sync.connect(cluster.url, cluster.api_key, tls=trusting) as client,
        client.lock("stuck"),
    ):
        eventually(time_out)


def test_alert_fires_for_the_first_lost_lock_of_a_new_tenant(cluster: WatchedCluster) -> None:
    key = cluster._new_key("tenant", "create", "loser")
    trust = ssl.create_default_context(cafile=cluster.authority)
    body, headers = {"name": "forgotten", "ttl_ms": 100}, {"Authorization": f"Bearer {key}"}
    url = f"{cluster.http_url}/v1/acquire"
    httpx.post(url, json=body, headers=headers, verify=trust, timeout=30).raise_for_status()
    cluster.fires("HoldfastTenantLostLocks", tenant="loser", reason="expired")


@needs(ALERTMANAGER)
def test_broken_lock_reaches_a_webhook_with_the_link_to_its_runbook(cluster: WatchedCluster) -> None:
    received: dict[tuple[str, str | None], dict[str, str]] = {}

    class Webhook(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            for alert in json.loads(self.rfile.read(int(self.headers["Content-Length"])))["alerts"]:
                received[alert["labels"]["alertname"], alert["labels"].get("tenant")] = alert["annotations"]
            self.send_response(200)
            self.end_headers()

    def has_not_arrived() -> bool:
        server.handle_request()
        return ("HoldfastTenantLostLocks", "paged") not in received

    key = cluster._new_key("tenant", "create", "paged")
    trust = ssl.create_default_context(cafile=cluster.authority)
    with HTTPServer(("127.0.0.1", 0), Webhook) as server:
        server.timeout = 1
        cluster.send_alerts_to(f"http://127.0.0.1:{server.server_port}")
        body, headers = {"name": "stuck", "ttl_ms": 300_000}, {"Authorization": f"Bearer {key}"}
        url = f"{cluster.http_url}/v1/acquire"
        httpx.post(url, json=body, headers=headers, verify=trust, timeout=30).raise_for_status()
        cluster.command("break", "stuck", "--tenant", "paged", "--now")
        eventually(has_not_arrived)
    annotations = received["HoldfastTenantLostLocks", "paged"]
    assert annotations["summary"] == "Tenant paged has lost locks in the last 5 minutes (forced)."
    assert annotations["runbook_url"] == "https://docs.example/operations/runbooks.html#holdfasttenantlostlocks"


def test_alert_fires_during_a_deadlock(cluster: WatchedCluster) -> None:
    key = cluster._new_key("key", "create", "deadlocks", "--tenant", "shop")
    trust = ssl.create_default_context(cafile=cluster.authority)

    def wait_for_own_lock() -> None:
        with client.lock("own"), client.lock("own"):
            pass

    with cluster.expecting("HoldfastTenantDeadlock"), ThreadPoolExecutor(1) as pool:  # noqa: SIM117 - closes first
        with holdfast.sync.connect(cluster.url, key, tls=trust) as client:
            pool.submit(wait_for_own_lock)
            cluster.fires("HoldfastTenantDeadlock", tenant="shop")


def test_alert_fires_for_expiring_certificates(cluster: WatchedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    certify = ("certs", "--formation", str(cluster.formation), "--out", str(cluster.tls))
    with cluster.expecting("HoldfastCertificateExpiring"):
        monkeypatch.setattr(certificates, "CLOCK_SKEW", datetime.timedelta(days=9))
        certificates.make_certificates(cluster.tls, read_formation(cluster.formation).cluster, list(NODES), days=2)
        for job in ("holdfast-node", "holdfast-router"):
            cluster.fires("HoldfastCertificateExpiring", job=job)
        cluster.status_says(0, "node 1 has a certificate that expires", "the router has a certificate that expires")
        cluster.command(*certify, "--days", "2")


def test_alert_fires_for_an_expiring_key_until_it_is_rotated(cluster: WatchedCluster) -> None:
    with cluster.expecting("HoldfastKeyExpiring"):
        key = cluster._new_key("key", "create", "expiring", "--tenant", "shop", "--expires", "13d")
        cluster.fires("HoldfastKeyExpiring", tenant="shop")
        cluster.command("key", "rotate", key, "--overlap", "1h", "--expires", "90d")


def test_alert_fires_while_a_certificate_file_is_unusable(cluster: WatchedCluster) -> None:
    key = cluster.tls / "router-key.pem"
    good = key.read_bytes()
    with cluster.expecting("HoldfastCertificateUnusable"):
        key.write_bytes(b"")
        cluster.fires("HoldfastCertificateUnusable", job="holdfast-router")
        cluster.status_says(0, "the router keeps its previous certificates")
        key.write_bytes(good)


def test_alerts_fire_when_the_only_router_is_down(cluster: WatchedCluster) -> None:
    with cluster.expecting("HoldfastOutage", "HoldfastAgentDisconnected"):
        cluster.router.kill()
        cluster.fires("HoldfastOutage", job="holdfast-router")
        cluster.fires("HoldfastAgentDisconnected")
        cluster.restart_router()


def test_every_documented_command_prints_output(cluster: WatchedCluster) -> None:
    commands = {command for row in questions() for command in re.findall("`holdfast (.+?)`", row[2])}
    assert commands
    for command in commands:
        assert cluster.command(*shlex.split(command.replace("NAME", "orders/7"))), command


def test_every_query_returns_data(cluster: WatchedCluster) -> None:
    queries = {query for row in questions() for query in re.findall("`(.+?)`", row[3])}
    for dashboard in dashboards().values():
        queries |= {target["expr"] for panel in dashboard["panels"] for target in panel.get("targets", ())}
        for variable in dashboard["templating"]["list"]:
            queries |= set(re.findall(r"label_values\((.+), \w+\)", variable["query"]))
    values = {"namespace": "", "tenant": ".+", "group": ".+", "__rate_interval": "1m", "__range": "1h"}
    # Panels leave out the series that are 0 throughout, and no alert needs to be firing.
    unfiltered = {re.sub(r"\) > (0|scalar)", r") > -1 + \1", query) for query in queries if "ALERTS" not in query}
    empty = {Template(query).substitute(values) for query in unfiltered}

    def still_empty() -> set[str]:
        empty.difference_update([query for query in empty if cluster.query(query)])
        return empty

    # Some queries show only tenants that are being refused.
    cluster.command("tenant", "set", "shop", "--quota=rate=2", "--quota=burst=2")
    eventually(still_empty)
    cluster.command("tenant", "set", "shop", "--quota=rate=2000", "--quota=burst=4000")


def test_metrics_pass_promtool_and_are_all_documented(cluster: WatchedCluster) -> None:
    targets = cluster.api("targets")["activeTargets"]
    assert len(targets) == len(NODES) + 2
    for target in targets:
        page = cluster.get(target["scrapeUrl"]).raise_for_status().text
        output_of("promtool", "check", "metrics", given=page)
        assert "orders/7" not in page
        assert undocumented_metrics(page) == []


def series_of(page: str, **target: str) -> list[dict[str, str]]:
    """Return a page as promtool's input. Each counter grows by its value in every step."""
    return [
        {
            "series": sample_line(sample.name, sample.labels | target, 0).rpartition(" ")[0],
            "values": f"{sample.value:f}+{0 if family.type == 'gauge' else sample.value:f}x3",
        }
        for family in text_string_to_metric_families(page)
        for sample in family.samples
    ]


def test_dashboards_show_the_same_for_merged_pages_as_for_single_processes(
    cluster: WatchedCluster, tmp_path: Path
) -> None:
    eventually(lambda: not cluster.query("holdfast_tenant_wait_seconds_count > 0"))
    nodes = [cluster.get(f"https://{address}/metrics").text for address in cluster.metrics.values()]
    routers = [cluster.get(f"{cluster.http_url}/metrics").text for _ in range(2)]
    given = []
    for job, pages in {"holdfast-node": nodes, "holdfast-router": routers}.items():
        merged = merge_pages(dict(enumerate(pages, 1)))
        output_of("promtool", "check", "metrics", given=merged)
        given += series_of(f"{merged}# TYPE up gauge\nup 1\n", namespace="merged", job=job, instance=job)
        for number, page in enumerate(pages):
            given += series_of(
                f"{page}# TYPE up gauge\nup 1\n", namespace="single", job=job, instance=f"{job}-{number}"
            )
    boards = [*dashboards().values(), json.loads((MONITORING / "tenant" / "dashboard.json").read_text())]
    queries = {each["expr"] for board in boards for panel in board["panels"] for each in panel.get("targets", ())}
    values = {"tenant": ".+", "group": ".+", "__rate_interval": "3m", "__range": "3m"}
    checks = []
    for query in sorted(each for each in queries if "certificate" not in each):  # Processes share their certificates.
        for total in ("count", "sum"):
            single, several = (
                f"({total}(({Template(query).substitute(values, namespace=each)}) > -Inf) or vector(0))"
                for each in ("single", "merged")
            )
            checks.append({"expr": f"abs({single} - {several}) > 1e-9 * abs({single})", "eval_time": "3m"})
    (tmp_path / "holdfast.rules").write_text(rule_file())
    tests = [{"interval": "1m", "input_series": given, "promql_expr_test": checks}]
    (tmp_path / "tests.yaml").write_text(yaml.safe_dump({"rule_files": ["holdfast.rules"], "tests": tests}))
    output_of("promtool", "test", "rules", tmp_path / "tests.yaml")
