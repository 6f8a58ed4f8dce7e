"""Two Prometheus servers count a tenant's first burst, also after a change of leader and after restarts."""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path
from string import Template
from uuid import uuid4

import httpx
import pytest
import yaml

from holdfast.cluster import LocalCluster, Shape
from loadtests.harness.leaders import leader_of
from tests.support.optional import needs
from tests.support.ports import free_ports

from .shipped import dashboards
from .watched import NODES, PATIENCE_S, eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), needs("prometheus")]
BURST = 50


class Scraped(LocalCluster):
    def __init__(self, root: Path) -> None:
        super().__init__(root / "cluster", shape=Shape(groups=1))
        self.metrics = {node: f"127.0.0.1:{port}" for node, port in zip(NODES, free_ports(len(NODES)), strict=True)}

    def node_arguments(self, number: int) -> list[str]:
        return ["--metrics", self.metrics[number], "--keep-leaders"]


@contextlib.contextmanager
def prometheus(cluster: Scraped, folder: Path, interval: str) -> Iterator[str]:
    """Run a Prometheus server that scrapes the servers and a tenant's page, and yield the URL for its queries."""
    router = cluster.http_url.removeprefix("http://")
    job = {
        "job_name": "holdfast",
        "scrape_interval": interval,
        "authorization": {"credentials": cluster.operator_key},
        "static_configs": [{"targets": [router, *cluster.metrics.values()]}],
    }
    own = job | {
        "job_name": "holdfast-tenant",
        "authorization": {"credentials": cluster.api_key},
        "static_configs": [{"targets": [router], "labels": {"namespace": "own"}}],
    }
    folder.mkdir()
    (folder / "prometheus.yml").write_text(yaml.safe_dump({"scrape_configs": [job, own]}))
    address = f"127.0.0.1:{free_ports(1)[0]}"
    command = ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=.", f"--web.listen-address={address}"]
    with subprocess.Popen(command, cwd=folder, stderr=subprocess.DEVNULL) as process:
        try:
            yield f"http://{address}/api/v1/query"
        finally:
            process.kill()


def test_first_bursts_are_counted_once_by_each_prometheus(tmp_path: Path) -> None:
    panels = dashboards()["holdfast-tenant"]["panels"]
    (grants,) = (each["targets"][0]["expr"] for each in panels if each["title"] == "Grants")
    admitted = 'sum(increase(holdfast_admission_operations_total{namespace=~"$namespace",outcome="admitted"}[1h]))'
    queries = [
        Template(query).substitute(namespace=namespace, tenant="default", __range="1h")
        for query in (grants, admitted)
        for namespace in ("", "own")
    ]
    with (
        Scraped(tmp_path) as cluster,
        prometheus(cluster, tmp_path / "fast", "1s") as fast,
        prometheus(cluster, tmp_path / "slow", "2s") as slow,
        httpx.Client(timeout=30) as http,
    ):

        def shows(query: str, wanted: int) -> None:
            def value_at(url: str) -> float:
                with contextlib.suppress(httpx.HTTPError):
                    found = http.get(url, params={"query": query}).raise_for_status().json()["data"]["result"]
                    return sum(float(each["value"][1]) for each in found)
                return 0

            def mismatches() -> list[float]:
                # increase() extrapolates.
                return [value for value in map(value_at, (fast, slow)) if not wanted <= value <= 1.2 * wanted]

            eventually(mismatches)

        def burst(total: int) -> None:
            shows("sum(up)", len(NODES) + 2)
            body = {"operations": [{"op": "acquire", "name": uuid4().hex} for _ in range(BURST)]}
            headers = {"Authorization": f"Bearer {cluster.api_key}"}
            http.post(f"{cluster.http_url}/v1/batch", json=body, headers=headers).raise_for_status()
            for query in queries:
                shows(query, total)

        burst(BURST)
        leader = leader_of(cluster, 1)
        cluster.kill(leader)
        cluster.router.kill()
        cluster.restart(leader, PATIENCE_S)
        cluster.restart_router(PATIENCE_S)
        cluster.ready(PATIENCE_S)
        burst(2 * BURST)
