"""A Prometheus that has only a tenant's API key fills the tenant's dashboard, also while servers fail."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import ssl
import subprocess
import threading
import time
from collections.abc import Iterator
from itertools import cycle
from pathlib import Path
from string import Template
from typing import Any

import httpx
import pytest
import yaml

import holdfast.sync
from holdfast import HoldfastError
from holdfast.cluster import LocalCluster, Shape
from holdfast.cluster.server_process import ServerProcess
from loadtests.harness.leaders import leader_of
from tests.support.metrics_page import published_page
from tests.support.optional import needs
from tests.support.ports import free_ports
from tests.system.integration.running import holdfast as command

from .shipped import MONITORING, output_of
from .watched import PATIENCE_S, eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), needs("prometheus", "promtool")]
SHIPPED = MONITORING / "tenant"


class Shop:
    """The tenant ``shop`` in a cluster with TLS and two routers. Its callers contend for a lock through both."""

    def __init__(self, cluster: LocalCluster, stack: contextlib.ExitStack) -> None:
        self.cluster, self._stack = cluster, stack
        self.trusting = ssl.create_default_context(cafile=cluster.authority)
        addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
        arguments = cluster.router.arguments.copy()
        arguments[-7::2] = ["", *addresses]
        self.second = ServerProcess("second router", arguments, cluster.directory / "second.log", cluster.guardian)
        self.start_second()
        stack.callback(self.second.kill)
        self.targets = [cluster.http_url.removeprefix("https://"), addresses[0]]
        self.http = stack.enter_context(httpx.Client(verify=self.trusting, timeout=30))
        key = self._new_key("tenant", "create", "shop")
        self.key = self._new_key("key", "create", "prometheus", "--tenant", "shop", "--role", "read")
        job = {"name": "report", "every_ms": 86_400_000, "timezone": "UTC"}
        for path, body in (("once", job), ("offer", {"names": ["{orders}/1"]})):
            headers = {"Authorization": f"Bearer {key}"}
            self.http.post(f"{cluster.http_url}/v1/{path}", json=body, headers=headers).raise_for_status()
        self._stop = threading.Event()
        for url in (cluster.url, cluster.url.replace(str(cluster.address[1]), addresses[2].partition(":")[2])):
            thread = threading.Thread(target=self._contend, args=(url, key))
            thread.start()
            stack.callback(thread.join)
        stack.callback(self._stop.set)

    def start_second(self) -> None:
        self.second.start()
        self.second.await_listening(time.monotonic() + PATIENCE_S)

    def _new_key(self, *arguments: str) -> str:
        return command(*arguments, environment={**os.environ, **self.cluster.environment}).stdout.strip()

    def _contend(self, url: str, key: str) -> None:
        with holdfast.sync.connect(url, key, tls=self.trusting, lazy=True) as client:
            while not self._stop.wait(0.02):
                with contextlib.suppress(HoldfastError), client.lock("a", ttl=2, wait=1):
                    time.sleep(0.1)

    def page(self, target: str) -> str:
        headers = {"Authorization": f"Bearer {self.key}"}
        return self.http.get(f"https://{target}/metrics", headers=headers).raise_for_status().text

    def start_prometheus(self, root: Path) -> None:
        """Start Prometheus with the shipped configuration, in which only the targets and the interval are changed."""
        settings = yaml.safe_load((SHIPPED / "prometheus.yaml").read_text())
        settings["global"]["scrape_interval"] = "2s"
        settings["scrape_configs"][0]["static_configs"] = [{"targets": self.targets}]
        (root / "prometheus.yaml").write_text(yaml.safe_dump(settings))
        shutil.copy(SHIPPED / "alerts.yaml", root)
        (root / "holdfast-key").write_text(self.key)
        (root / "authority.pem").write_text(Path(str(self.cluster.authority)).read_text())
        (port,) = free_ports(1)
        self._api = f"http://127.0.0.1:{port}/api/v1/query"
        process = subprocess.Popen(
            [
                "prometheus",
                "--config.file=prometheus.yaml",
                "--storage.tsdb.path=series",
                f"--web.listen-address=127.0.0.1:{port}",
            ],
            cwd=root,
            stderr=subprocess.DEVNULL,
        )
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)

    def query(self, expression: str) -> list[float]:
        values = {"namespace": "", "tenant": ".+", "__rate_interval": "1m", "__range": "1h"}
        with contextlib.suppress(httpx.TransportError):
            answer = self.http.get(self._api, params={"query": Template(expression).substitute(values)})
            if answer.status_code != 503:
                found = answer.raise_for_status().json()["data"]["result"]
                return [float(one["value"][1]) for one in found if one["value"][1] != "NaN"]
        return []


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    root = tmp_path_factory.mktemp("shop")
    with LocalCluster(root / "cluster", shape=Shape(groups=2), tls=True) as cluster, contextlib.ExitStack() as stack:
        shop = Shop(cluster, stack)
        shop.start_prometheus(root)
        yield shop


def test_every_panel_has_data_and_counts_two_targets_once(shop: Shop) -> None:
    board: dict[str, Any] = json.loads((SHIPPED / "dashboard.json").read_text())
    of_panels = {each["title"]: [one["expr"] for one in each.get("targets", ())] for each in board["panels"]}
    del of_panels["Firing alerts"]
    queries = [query for found in of_panels.values() for query in found]
    for variable in board["templating"]["list"]:
        queries += re.findall(r"label_values\((.+), \w+\)", variable["query"])
    queries += re.findall(r"holdfast_\w+", (SHIPPED / "alerts.yaml").read_text())
    eventually(lambda: [query for query in queries if not shop.query(query)])
    eventually(lambda: shop.query("sum(up)") != [2] or shop.query(*of_panels["Sources missing"]) != [0])
    # The panel shows the increase that one target has seen, and not the sum of both.
    (grants,) = of_panels["Grants"]
    assert shop.query(f"{grants} - round(max(increase(holdfast_tenant_grants_total[1h])))") == [0]
    assert shop.query('count({__name__=~"holdfast_.+",tenant!="shop"})') == []


def test_page_passes_promtool_and_is_documented(shop: Shop) -> None:
    page, documented = shop.page(shop.targets[0]), published_page()
    output_of("promtool", "check", "metrics", given=page)
    assert [name for name in re.findall(r"# TYPE (\w+)", page) if f"`{name}`" not in documented] == []


def test_no_counter_falls_when_scrapes_alternate_and_servers_are_killed(shop: Shop) -> None:
    highest: dict[str, float] = {}

    def scrape(target: str) -> set[str]:
        """Check that no counter has fallen, and return the sources that are missing."""
        page = shop.page(target)
        for series, value in re.findall(r"^(\w+_(?:total|bucket|count|sum)\{.+\}) (.+)$", page, re.MULTILINE):
            # A node's own series start again at 0 with the node, which Prometheus handles.
            assert float(value) >= highest.get(series, 0) or 'node="' in series, series
            highest[series] = float(value)
        return set(re.findall(r'missing="(\w+)".* 1.0', page))

    first, both = shop.targets[0], cycle(shop.targets)
    for _ in range(4):
        scrape(next(both))
    node = leader_of(shop.cluster, 1)
    shop.cluster.kill(node)
    shop.second.kill()
    eventually(lambda: scrape(first) != {"nodes", "routers"})
    shop.cluster.restart(node, PATIENCE_S)
    shop.start_second()
    eventually(lambda: scrape(first))
    eventually(lambda: scrape(next(both)) | scrape(next(both)))
