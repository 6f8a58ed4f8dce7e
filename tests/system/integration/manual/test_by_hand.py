"""Manual deployment and replacement of a lost disk, as described in ``docs/reference/node-form.md``."""

from __future__ import annotations

import json
import os
import shutil
import socket
from pathlib import Path

import pytest

from tests.support.polling import wait_until
from tests.support.ports import free_ports
from tests.system.integration.running import Deployment, holdfast


def start(deployment: Deployment, directories: list[Path], formation: Path) -> str:
    for directory in directories:
        deployment.run(directory.name, "node", "run", "--data", str(directory))
    return deployment.run("router", "router", "--formation", str(formation), "--listen", "127.0.0.1:0")


@pytest.mark.guarantee
@pytest.mark.long
def test_manually_deployed_cluster_recovers_from_lost_disk(deployment: Deployment, tmp_path: Path) -> None:
    out = tmp_path / "cluster"
    addresses = ",".join(f"127.0.0.1:{port}" for port in free_ports(3))
    formed = json.loads(holdfast("node", "form", "--nodes", addresses, "--groups", "1", "--out", str(out)).stdout)
    nodes = [out / f"node-{number}" for number in (1, 2, 3)]
    settings = {**os.environ, "HOLDFAST_API_KEY": formed["api_key"], "HOLDFAST_OPERATOR_KEY": formed["operator_key"]}

    def tokens() -> int:
        settings["HOLDFAST_URL"] = f"holdfast://{start(deployment, nodes, out / 'formation.json')}"
        done = holdfast("lock", "deploy", "--", "sh", "-c", "echo $HOLDFAST_LOCK_TOKEN", environment=settings)
        assert done.returncode == 0, done.stderr
        return int(done.stdout)

    before = tokens()
    assert deployment.stop() == [0, 0, 0, 0]
    shutil.rmtree(nodes[1])
    arguments = [str(nodes[0]), "--node", "2", str(nodes[2]), "--out", str(out / "node-2-new")]
    replaced = holdfast("node", "replace", *arguments)
    assert replaced.returncode == 0, replaced.stderr
    nodes[1] = out / "node-2-new"
    assert tokens() > before
    wait_until(lambda: holdfast("status", environment=settings).returncode == 0, "the new disk to have caught up")
    assert deployment.stop() == [0, 0, 0, 0]


def test_node_form_rejects_non_empty_directory(tmp_path: Path) -> None:
    arguments = ["node", "form", "--nodes", "127.0.0.1:7001", "--replicas", "1", "--out", str(tmp_path)]
    assert holdfast(*arguments).returncode == 0
    again = holdfast(*arguments)
    assert again.returncode == 2
    assert "not empty" in again.stderr


def test_servers_exit_with_code_5_when_port_is_in_use(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        holdfast("node", "form", "--nodes", address, "--replicas", "1", "--out", str(tmp_path))
        node = holdfast("node", "run", "--data", str(tmp_path / "node-1"))
        router = holdfast("router", "--formation", str(tmp_path / "formation.json"), "--listen", address)
    assert (node.returncode, router.returncode) == (5, 5)
    assert f"cannot listen on {address}" in node.stderr
    assert f"cannot listen on {address}" in router.stderr
    for server, done in (("node", node), ("router", router)):
        *lines, plain = done.stderr.splitlines()
        first, second, *_, last = [json.loads(line) for line in lines]
        assert (first["event"], first["server"]) == ("the server starts", server)
        assert (second["event"], second["level"]) == ("the server is not compiled", "warning")
        assert "HOLDFAST_COMPILE=1" in second["advice"]
        assert {"event", "level", "timestamp"} <= first.keys()
        assert (last["event"], last["exit_code"]) == ("the server ends", 5)
        assert plain == f"holdfast {server}: {last['why']}"


def test_server_commands_exit_with_the_code_of_their_server(tmp_path: Path) -> None:
    holdfast("node", "form", "--nodes", "127.0.0.1:7001", "--replicas", "1", "--out", str(tmp_path))
    data, formation = str(tmp_path / "node-1"), str(tmp_path / "formation.json")
    for listen in ("127.0.0.1:99999", "no.such.host.invalid:1", ""):
        assert holdfast("node", "run", "--data", data, "--listen", listen).returncode == 2
        assert holdfast("router", "--formation", formation, "--listen", listen).returncode == 2
    missing = str(tmp_path / "none")
    assert holdfast("router", "--formation", formation, "--tls-cert", missing, "--tls-key", missing).returncode == 2
    (tmp_path / "node-1" / "identity").write_bytes(b"\xff")
    assert holdfast("node", "run", "--data", data).returncode == 3
