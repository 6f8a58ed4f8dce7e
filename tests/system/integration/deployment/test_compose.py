"""The services of the Compose file, run as processes with their own addresses and volumes, form a cluster."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import yaml

from tests.support.containers import PATIENCE_S, REQUIREMENTS, Container, Network
from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.system.integration.infra import INFRA

pytestmark = [pytest.mark.long, pytest.mark.timeout(300), needs(*REQUIREMENTS)]
DOCKER = INFRA / "docker"
NODES = ("node-1", "node-2", "node-3")


class Compose:
    """Runs Holdfast's own services. They must do without Redis and the collector."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self.services = yaml.safe_load((DOCKER / "compose.yaml").read_text())["services"]
        self.volumes = network.root / "volumes"

    def start(self, name: str, *command: str) -> Container:
        """Start a service, or run another command in its place."""
        service, mounts = self.services[name], {}
        for source, target, *_ in (each.split(":") for each in service["volumes"]):
            mounts[target] = DOCKER / source if source.startswith(".") else self.volumes / source
            if not mounts[target].exists():
                mounts[target].mkdir(parents=True)
        self._network.add(name)
        words = command or [*service.get("entrypoint", ["holdfast"]), *service.get("command", ())]
        return self._network.start(name, [*self._network.sandbox(name, mounts, service.get("environment", {})), *words])

    def up(self) -> tuple[str, list[Container]]:
        """Return the output of the service ``form``, and the servers."""
        self.start("volumes").finish()
        servers = [self.start(name) for name in (*NODES, "router-1")]
        return self.start("form").finish(), servers

    def holdfast(self, arguments: str) -> str:
        keys = "HOLDFAST_API_KEY=$(cat /keys/api_key) HOLDFAST_OPERATOR_KEY=$(cat /keys/operator_key)"
        return self.start(
            "form", "sh", "-c", f"{keys} HOLDFAST_URL=holdfast://router-1:8420 holdfast {arguments}"
        ).finish()


@pytest.fixture
def compose(tmp_path: Path) -> Iterator[Compose]:
    with closing(Network(tmp_path)) as network:
        yield Compose(network)


def test_up_founds_one_cluster_however_often_it_runs(compose: Compose) -> None:
    _, servers = compose.up()
    compose.holdfast("lock deploy --wait 30s -- true")
    compose.holdfast("backup /keys/cluster.backup")

    key = compose.volumes / "keys" / "api_key"
    first = key.read_text()
    key.unlink()  # as after an interruption
    compose.start("volumes").finish()
    compose.start("form").finish()
    assert key.read_text() == first

    for server in servers:
        server.kill()
    for node in NODES:
        shutil.rmtree(compose.volumes / node)
    assert "restore it" in compose.up()[0]
    options = ["--from", "/keys/cluster.backup", "--closed-for", "1s", "--out", "/keys/restored-1.json"]
    compose.start("form", "holdfast", "init", *options).finish()
    compose.holdfast("lock deploy --wait 30s -- true")

    fourth = compose.start("node-4")
    wait_until(lambda: "node-4:7001" in compose.holdfast("cluster show --json"), "the fourth node", PATIENCE_S)
    assert fourth.process.poll() is None


def test_variable_runs_several_nodes_in_a_container(compose: Compose) -> None:
    environment = compose.services["node-1"]["environment"]
    assert environment["HOLDFAST_NODE_PROCESSES"] == "1"
    compose.services["node-1"]["environment"] = environment | {"HOLDFAST_NODE_PROCESSES": "2"}
    compose.up()
    compose.holdfast("lock deploy --wait 30s -- true")

    def nodes_up() -> set[str]:
        return {node["address"] for node in json.loads(compose.holdfast("cluster show --json"))["nodes"] if node["up"]}

    wait_until(lambda: nodes_up() == {"node-1:7302", *(f"{node}:7001" for node in NODES)}, "four nodes", PATIENCE_S)
