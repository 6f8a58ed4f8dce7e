"""A cluster with TLS, Redis and an agent under load, and a Prometheus that scrapes them with the shipped rules."""

from __future__ import annotations

import contextlib
import os
import re
import ssl
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any
from unittest.mock import patch

import httpx
import yaml

from holdfast.cluster import LocalCluster, Shape
from holdfast.cluster.certificates import ANY_NODE
from loadtests.harness.relays import Relays
from tests.support.ports import free_ports
from tests.support.redis_server import RedisServer
from tests.system.integration.examples import blocks
from tests.system.integration.running import HOLDFAST, holdfast

from .shipped import DOCS, ROOT, faster, output_of

SPEED = 20
"""How much faster time passes for the rules."""
SCRAPE_MS = 30_000 // SPEED
PATIENCE_S = 120.0
NODES = (1, 2, 3)
ALERTMANAGER = "prometheus-alertmanager"
HERE = Path(__file__).parent
PAGE = (DOCS / "operations" / "monitoring.md").read_text()


def eventually(missing: Callable[[], object]) -> None:
    """Wait until ``missing`` returns a false value. On timeout, fail with its last result."""
    deadline = time.monotonic() + PATIENCE_S
    while left := missing():
        assert time.monotonic() < deadline, left
        time.sleep(0.25)


class WatchedCluster(LocalCluster):
    """A monitored cluster with the meta group and one lock group, so that some node is never a leader.

    The controller moves no leader, so that a follower stays one while a test injects a fault into it.
    """

    def __init__(self, root: Path) -> None:
        super().__init__(root / "cluster", shape=Shape(groups=1), tls=True, history_size="64MiB")
        self.root, self.tls = root, self.directory / "tls"
        free = (f"127.0.0.1:{port}" for port in free_ports(2 * len(NODES) + 2))
        self.links = Relays(len(NODES), {node: next(free) for node in NODES})
        self.metrics = {node: next(free) for node in NODES}
        self.agent_metrics, self._prometheus = free
        self._cleanup = contextlib.ExitStack()
        self._client = self._cleanup.enter_context(httpx.Client(timeout=30))

    def start(self, timeout_s: float = PATIENCE_S) -> None:
        self.links.make()
        self._cleanup.callback(self.links.unmake)
        self.redis = RedisServer(self.root)
        self._cleanup.callback(self.redis.kill)
        with patch.dict(os.environ, HOLDFAST_REDIS_URL=self.redis.url):
            super().start(timeout_s)
        socket = self.root / "agent.sock"
        self._run("agent", HOLDFAST, "agent", "--listen", str(socket), "--metrics", self.agent_metrics)
        self._start_prometheus()
        shop = {"SHOP_KEY": self._new_key("tenant", "create", "shop")}
        eventually(lambda: not socket.exists())
        self._run("load", sys.executable, str(HERE / "load.py"), self.url, f"holdfast+unix://{socket}", more=shop)

    def stop(self) -> None:
        with self._cleanup:
            super().stop()  # its guardian kills the other programs

    def restart_router(self, timeout_s: float = PATIENCE_S) -> None:
        with patch.dict(os.environ, HOLDFAST_REDIS_URL=self.redis.url):
            super().restart_router(timeout_s)

    def node_addresses(self, count: int) -> list[str]:
        return [self.links.reach(node) for node in NODES]

    def node_prefix(self, number: int) -> list[str]:
        self._switches(number).mkdir()
        return [*self.links.prefix(number), sys.executable, str(HERE / "faulty_node.py"), str(self._switches(number))]

    def node_arguments(self, number: int) -> list[str]:
        addresses = ["--listen", self.links.listen(number), "--advertise", self.links.reach(number)]
        return [*addresses, "--metrics", self.metrics[number], "--keep-leaders"]

    def _switches(self, node: int) -> Path:
        return self.root / f"faults-{node}"

    def _run(self, name: str, *command: str, more: Mapping[str, str] = {}) -> None:
        with (self.directory / "logs" / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(
                command,
                env={**os.environ, **self.environment, **more},
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=self.guardian.enlist,  # noqa: PLW1509 - one system call, no lock is taken
            )
        self._cleanup.callback(process.wait, PATIENCE_S)

    def _new_key(self, *arguments: str) -> str:
        return re.findall(r"hf_[\w-]{40,}", self.command(*arguments, "--json"))[0]

    def _start_prometheus(self) -> None:
        """Start Prometheus with the configuration that the documentation shows."""
        key = self._new_key("key", "create", "prometheus", "--tenant", "operator", "--role", "read")
        (self.directory / "prometheus-key").write_text(key)
        (extract,) = re.findall(r"(sed .*) > holdfast.rules", PAGE)
        rules = output_of("sh", "-c", f'cd "$0" && {extract}', ROOT)
        (self.directory / "holdfast.rules").write_text(faster(rules, SPEED))
        settings = yaml.safe_load(blocks(PAGE, "yaml")[0])
        settings["global"] = dict.fromkeys(settings["global"], f"{SCRAPE_MS}ms")
        targets = {
            "holdfast-router": [self.http_url.removeprefix("https://")],
            "holdfast-node": list(self.metrics.values()),
            "holdfast-agent": [self.agent_metrics],
        }
        for job in settings["scrape_configs"]:
            job["static_configs"] = [{"targets": targets[job["job_name"]]}]
        file = self.directory / "prometheus.yaml"
        file.write_text(yaml.safe_dump(settings))
        options = [f"--storage.tsdb.path={self.root / 'series'}", f"--web.listen-address={self._prometheus}"]
        options += ["--enable-feature=exemplar-storage", "--web.enable-lifecycle"]
        self._run("prometheus", "prometheus", f"--config.file={file}", *options)
        eventually(lambda: self._is_starting(self._prometheus))

    def _is_starting(self, address: str) -> bool:
        with contextlib.suppress(httpx.TransportError):
            return self._client.get(f"http://{address}/-/ready").is_error
        return True

    # What an operator does.

    def send_alerts_to(self, webhook: str) -> None:
        """Start an Alertmanager and make Prometheus use it, with the settings that the documentation shows."""
        _, alerting, routing = blocks(PAGE, "yaml")
        address, file = f"127.0.0.1:{free_ports(1)[0]}", self.directory / "alertmanager.yaml"
        settings = yaml.safe_load(routing.replace("https://pager.example/alerts", webhook))
        settings["route"] |= {"group_wait": "0s", "group_interval": "1s"}
        file.write_text(yaml.safe_dump(settings))
        options = [f"--storage.path={self.root / 'alerts'}", f"--web.listen-address={address}"]
        self._run("alertmanager", ALERTMANAGER, f"--config.file={file}", "--cluster.listen-address=", *options)
        eventually(lambda: self._is_starting(address))
        with (self.directory / "prometheus.yaml").open("a") as prometheus:
            prometheus.write(alerting.replace("alertmanager.example:9093", address))
        self._client.post(f"http://{self._prometheus}/-/reload").raise_for_status()
        eventually(lambda: not self.api("alertmanagers")["activeAlertmanagers"])

    def command(self, *arguments: str) -> str:
        done = holdfast(*arguments, environment={**os.environ, **self.environment})
        assert done.returncode == 0, done.stderr
        return done.stdout

    def status_says(self, code: int, *texts: str) -> None:
        def mismatch() -> object:
            done = holdfast("status", environment={**os.environ, **self.environment})
            return done if done.returncode != code or not all(text in done.stderr for text in texts) else None

        eventually(mismatch)

    def get(self, url: str) -> httpx.Response:
        """Send an authenticated GET request to a server of the cluster."""
        context = ssl.create_default_context(cafile=self.authority)
        context.load_cert_chain(self.tls / "client.pem", self.tls / "client-key.pem")
        with httpx.Client(verify=context, timeout=30) as client:
            if url.startswith(self.http_url):
                return client.get(url, headers={"Authorization": f"Bearer {self.operator_key}"})
            return client.get(url, extensions={"sni_hostname": ANY_NODE})

    def api(self, path: str, **parameters: str) -> Any:
        answer = self._client.get(f"http://{self._prometheus}/api/v1/{path}", params=parameters)
        assert answer.is_success, (parameters, answer.text)
        return answer.json()["data"]

    def query(self, expression: str) -> list[dict[str, Any]]:
        """Return the series of the query result whose value is not NaN."""
        return [one for one in self.api("query", query=expression)["result"] if one["value"][1] != "NaN"]

    def firing(self, alert: str, **labels: object) -> bool:
        matchers = "".join(f',{name}="{value}"' for name, value in labels.items())
        return bool(self.query(f'ALERTS{{alertname="{alert}",alertstate="firing"{matchers}}}'))

    def fires(self, *alerts: str, **labels: object) -> None:
        for alert in alerts:
            eventually(lambda alert=alert: not self.firing(alert, **labels) and f"{alert} {labels} does not fire")

    def quiet(self, *alerts: str) -> None:
        """Wait until none of the alerts is pending or firing while all servers are scraped.

        The scrapes matter because missing data also resolves an alert.
        """
        active = f'ALERTS{{alertname=~"{"|".join(alerts)}"}} or min_over_time(up[{2 * SCRAPE_MS}ms]) == 0'
        eventually(lambda: self.query(active))

    # Faults.

    def leaders(self) -> dict[int, int]:
        while len(leaders := self.status(PATIENCE_S).leaders()) < 2:
            self.ready(PATIENCE_S)
        return leaders

    def follower(self) -> int:
        return min(set(NODES) - set(self.leaders().values()))

    @contextlib.contextmanager
    def fault(self, node: int, name: str) -> Iterator[None]:
        """Enable one of the faults in ``faulty_node.py`` for the duration of the block."""
        switch = self._switches(node) / name
        switch.touch()
        try:
            yield
        finally:
            switch.unlink(missing_ok=True)

    @contextlib.contextmanager
    def cut_off(self, node: int) -> Iterator[None]:
        """Partition a node from the other nodes. The router and Prometheus can still reach it."""
        with contextlib.ExitStack() as mending:
            for other in set(NODES) - {node}:
                for link in ((node, other), (other, node)):
                    self.links.cut(*link)
                    mending.callback(self.links.mend, *link)
            yield

    @contextlib.contextmanager
    def killed(self, *nodes: int) -> Iterator[None]:
        with contextlib.ExitStack() as restarts:
            for node in nodes:
                self.kill(node)
                restarts.callback(self.restart, node, PATIENCE_S)
            yield

    @contextlib.contextmanager
    def expecting(self, *alerts: str) -> Iterator[None]:
        """Check that the alerts are inactive before the block and resolve after it."""
        self.quiet(*alerts)
        yield
        self.quiet(*alerts)
