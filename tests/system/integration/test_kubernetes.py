"""The pods of the Kubernetes base, run as local processes, form a cluster that scales and survives a lost volume."""

from __future__ import annotations

import json
import os
import shutil
import ssl
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
import yaml

from tests.support.polling import wait_until

from .infra import INFRA, with_lock
from .pods import NODES, Pods
from .running import holdfast

PATIENCE_S = 90


@pytest.fixture
def pods(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Pods]:
    """The three nodes and a router, after ``form.sh`` has run."""
    pods = Pods(tmp_path)
    try:
        for pod in NODES[:3]:
            pods.start(pod)
        forming = pods.form()
        wait_until((tmp_path / "holdfast-keys").exists, "the router's secrets", PATIENCE_S)
        pods.start("holdfast-router")
        assert forming.wait(PATIENCE_S) == 0, (tmp_path / "form.log").read_text()
        monkeypatch.setenv("HOLDFAST_CA", str(tmp_path / "holdfast-authority" / "authority.pem"))
        yield pods
    finally:
        pods.delete(*pods.running)


def secret(pods: Pods, key: str) -> str:
    return (pods.root / "holdfast-keys" / key).read_text()


def operate(pods: Pods, *arguments: str) -> dict[int, str]:
    """Run a command that waits until the cluster has settled, and return the address of each node."""
    variables = {"HOLDFAST_URL": f"holdfasts://{pods.router}", "HOLDFAST_OPERATOR_KEY": secret(pods, "operator_key")}
    done = holdfast(*arguments, "--json", environment=os.environ | variables, timeout_s=PATIENCE_S)
    assert done.returncode == 0, done.stderr
    nodes = json.loads(done.stdout)["nodes"]
    assert all(node["up"] and node["replicas"] for node in nodes), nodes
    return {node["node"]: node["address"] for node in nodes}


def start_and_wait(pods: Pods, pod: str) -> None:
    pods.start(pod)
    wait_until(lambda: pods.is_ready(pod) or pods.running[pod].poll() is not None, f"{pod} to be ready", PATIENCE_S)
    assert pods.is_ready(pod), (pods.root / f"{pod}.log").read_text()


@pytest.mark.long
@pytest.mark.timeout(400)
def test_pods_serve_scale_up_replace_a_lost_volume_and_scale_down(pods: Pods) -> None:
    first, second, third, fourth = NODES
    key, socket = secret(pods, "api_key"), pods.root / "holdfast-agent" / "agent.sock"
    socket.parent.mkdir()
    pods.start("holdfast-agent")
    wait_until(socket.exists, "the agent", PATIENCE_S)
    with_lock(f"holdfast+unix://{socket}", key)
    metrics = httpx.get(f"http://127.0.0.1:{pods.ports['holdfast-agent'][7003]}/metrics", timeout=20)
    assert "holdfast_agent_connections" in metrics.text

    (pods.root / fourth).mkdir()
    start_and_wait(pods, fourth)
    assert operate(pods, "cluster", "wait") == dict(enumerate(map(pods.address, NODES), start=1))
    assert "holdfast_group_leading" in scraped_as_the_monitor_says(pods.root, pods.ports[fourth][7002])

    pods.delete(first)
    shutil.rmtree(pods.root / first / "node")
    start_and_wait(pods, first)
    nodes = operate(pods, "cluster", "wait")
    assert (list(nodes), nodes[5]) == ([2, 3, 4, 5], pods.address(first))

    assert list(operate(pods, "node", "remove", "4", "--yes")) == [2, 3, 5]
    assert pods.running[fourth].wait(PATIENCE_S) == 3
    pods.start(fourth)
    assert pods.running[fourth].wait(PATIENCE_S) == 3, "a pod that is restarted before the scaling must not join again"
    with_lock(f"holdfasts://{pods.router}", key)

    pods.delete(second, third)
    wait_until(lambda: not pods.is_ready(first), "the last node to be unready", PATIENCE_S)


def scraped_as_the_monitor_says(secrets: Path, port: int) -> str:
    monitors = yaml.safe_load_all((INFRA / "kubernetes" / "base" / "monitoring.yaml").read_text())
    monitor = next(each for each in monitors if each["metadata"]["name"] == "holdfast-node")
    tls = monitor["spec"]["podMetricsEndpoints"][0]["tlsConfig"]
    named = (tls["ca"]["configMap"], tls["cert"]["secret"], tls["keySecret"])
    authority, certificate, key = (secrets / each["name"] / each["key"] for each in named)
    context = ssl.create_default_context(cafile=authority)
    context.load_cert_chain(certificate, key)
    with httpx.Client(verify=context, timeout=20) as client:
        return client.get(f"https://127.0.0.1:{port}/metrics", extensions={"sni_hostname": tls["serverName"]}).text
