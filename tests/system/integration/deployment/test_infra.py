"""The commands that the systemd files in ``infra/`` specify work as local processes."""

from __future__ import annotations

import json
import os
import re
import socket
from pathlib import Path

import pytest

from holdfast.cluster import LocalCluster, Shape
from tests.support.offline import form
from tests.support.ports import free_ports
from tests.system.integration.infra import INFRA, agent_running, replaced, with_lock
from tests.system.integration.running import Deployment, formation, holdfast

HOSTS = "host-1.example:{0},host-2.example:{0},host-3.example:{0}"


@pytest.mark.long
def test_systemd_unit_commands_start_working_cluster(
    deployment: Deployment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = tmp_path / "holdfast.toml"

    def command_of(unit: str) -> list[str]:
        (line,) = re.findall("^ExecStart=/opt/holdfast/bin/holdfast (.+)$", (units / unit).read_text(), re.MULTILINE)
        return replaced(line, {"/etc/holdfast/holdfast.toml": str(settings)}).split()

    units = INFRA / "systemd"
    address = f"127.0.0.1:{free_ports(1)[0]}"
    holdfast("certs", "--cluster", "prod", "--out", str(tmp_path / "tls"))
    ports = dict.fromkeys(("[::]:8420", "[::]:7002", "127.0.0.1:7003"), "127.0.0.1:0")
    text = replaced(
        (units / "holdfast.toml").read_text(), {"/var/lib/holdfast/": "", HOSTS.format(7001): address} | ports
    )
    settings.write_text(text)
    deployment.start("node", *command_of("holdfast-node.service"))
    deployment.start("router", *command_of("holdfast-router.service"))
    founded = holdfast("init", "--config", str(settings), "--replicas", "1", "--out", str(tmp_path / "prod.json"))
    key = json.loads(founded.stdout)["api_key"]
    settings.write_text(replaced(text, {HOSTS.format(8420): deployment.address("router")}))
    monkeypatch.setenv("HOLDFAST_AGENT_LISTEN", str(tmp_path / "agent.sock"))
    with agent_running(command_of("holdfast-agent.service"), tmp_path / "agent.sock") as url:
        with_lock(url, key)


@pytest.mark.long
def test_systemd_starts_end_on_the_first_host_and_report_when_the_cluster_is_up(
    deployment: Deployment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for unit in ("node", "node@", "router"):
        assert "\nType=notify\n" in (INFRA / "systemd" / f"holdfast-{unit}.service").read_text()
    nodes, out = ",".join(f"127.0.0.1:{port}" for port in free_ports(3)), tmp_path / "cluster"
    form("--nodes", nodes, "--groups", "1", "--out", str(out))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NOTIFY_SOCKET", "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:

        def await_statuses(*statuses: str) -> None:
            missing = [f"READY=1\nSTATUS={status}" for status in statuses]
            while missing:
                if (message := manager.recv(4096).decode()) in missing:
                    missing.remove(message)

        manager.bind("notify")
        manager.settimeout(60)
        deployment.run("node-1", "node", "run", "--data", str(out / "node-1"))
        deployment.run("router", "router", "--formation", str(out / "formation.json"), "--listen", "127.0.0.1:0")
        await_statuses(
            "Waiting for the cluster: no leader is known in groups [0, 1]",
            "Waiting for the cluster: the router does not reach the leaders",
        )
        deployment.run("node-2", "node", "run", "--data", str(out / "node-2"))
        await_statuses("Running", "Running", "Running")


@pytest.mark.long
def test_systemd_template_adds_a_node_in_the_zone_of_its_machine(
    deployment: Deployment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = free_ports(1)[0]
    places = {"[::]:71%i": f"127.0.0.1:{port}", "%H:71%i": f"127.0.0.1:{port}", "[::]:72%i": "127.0.0.1:0"}
    places |= {"%i": "01", "%H": "host-1.example", "/var/lib/holdfast": str(tmp_path), "/etc/holdfast": str(tmp_path)}
    unit = replaced((INFRA / "systemd" / "holdfast-node@.service").read_text(), places)
    with LocalCluster(tmp_path, shape=Shape(1, 1, 1), tls=True) as cluster:
        operator = os.environ | cluster.environment
        token = json.loads(holdfast("node", "token", "--json", environment=operator).stdout)["token"]
        (tmp_path / "tls" / "token").write_text(token)
        joining = {HOSTS.format(7001): formation(cluster)["nodes"][0][1]}
        (tmp_path / "holdfast.toml").write_text(replaced((INFRA / "systemd" / "holdfast.toml").read_text(), joining))
        for variable, value in re.findall(r"^Environment=(\w+)=(.+)$", unit, re.MULTILINE):
            monkeypatch.setenv(variable, value)
        deployment.run("node", *re.findall(r"^ExecStart=\S+ (.+)$", unit, re.MULTILINE)[0].split())
        _, node = json.loads(holdfast("cluster", "wait", "--json", environment=operator).stdout)["nodes"]
    assert (node["address"], node["zone"]) == (f"127.0.0.1:{port}", "host-1.example")
    assert (tmp_path / "node-01" / "identity").exists()
