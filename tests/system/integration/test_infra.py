"""The commands that the systemd, Compose and Kubernetes files in ``infra/`` specify work as local processes."""

from __future__ import annotations

import os
import re
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml

from tests.support import kubectl
from tests.support.polling import wait_until
from tests.support.ports import free_ports

from .running import HOLDFAST, Deployment, holdfast

INFRA = Path(__file__).parents[3] / "infra"


@pytest.fixture
def deployment() -> Iterator[Deployment]:
    deployment = Deployment()
    yield deployment
    for server in deployment.servers.values():
        server.kill()
    deployment.stop()


def with_lock(url: str, key: str) -> None:
    environment = {**os.environ, "HOLDFAST_URL": url, "HOLDFAST_API_KEY": key}
    done = holdfast("lock", "deploy", "--wait", "20s", "--", "true", environment=environment)
    assert done.returncode == 0, done.stderr


@contextmanager
def agent_running(words: list[str], listen: Path) -> Iterator[str]:
    """Run an agent and yield its URL."""
    with subprocess.Popen([HOLDFAST, *words], stderr=subprocess.DEVNULL) as agent:
        try:
            wait_until(listen.exists, "the agent")
            yield f"holdfast+unix://{listen}"
        finally:
            agent.terminate()


@pytest.fixture
def absent() -> Iterator[str]:
    """The address of a server that is down."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{taken.getsockname()[1]}"


def replaced(text: str, changes: dict[str, str]) -> str:
    for old, new in changes.items():
        assert old in text, old
        text = text.replace(old, new)
    return text


def test_systemd_unit_commands_start_working_cluster(
    deployment: Deployment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    out, settings = tmp_path / "cluster", tmp_path / "holdfast.toml"

    def command_of(unit: str) -> list[str]:
        (line,) = re.findall("^ExecStart=/opt/holdfast/bin/holdfast (.+)$", (units / unit).read_text(), re.MULTILINE)
        return replaced(line, {"/etc/holdfast/holdfast.toml": str(settings)}).split()

    units = INFRA / "systemd"
    address = f"127.0.0.1:{free_ports(1)[0]}"
    formed = holdfast("node", "form", "--nodes", address, "--groups", "1", "--replicas", "1", "--out", str(out))
    key = re.findall('"api_key": "(.+?)"', formed.stdout)[0]
    holdfast("certs", "--formation", str(out / "formation.json"), "--out", str(tmp_path / "tls"))
    places = {"/var/lib/holdfast/node": "cluster/node-1", '"formation.json"': '"cluster/formation.json"'}
    ports = dict.fromkeys(("0.0.0.0:8420", "0.0.0.0:7002", "127.0.0.1:7003"), "127.0.0.1:0")
    text = replaced((units / "holdfast.toml").read_text(), places | ports)
    settings.write_text(text)
    deployment.run("node", *command_of("holdfast-node.service"))
    router = deployment.run("router", *command_of("holdfast-router.service"))
    settings.write_text(replaced(text, {"locks.example:8420": router}))
    monkeypatch.setenv("HOLDFAST_AGENT_LISTEN", str(tmp_path / "agent.sock"))
    with agent_running(command_of("holdfast-agent.service"), tmp_path / "agent.sock") as url:
        with_lock(url, key)


@pytest.mark.long
def test_compose_service_commands_start_working_cluster(
    deployment: Deployment, absent: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "keys").mkdir()
    docker = INFRA / "docker"
    nodes = {f"node-{number}:7001": f"127.0.0.1:{port}" for number, port in enumerate(free_ports(3), start=1)}
    places = {
        "/form.sh": str(docker / "form.sh"),
        "/cluster": str(tmp_path / "cluster"),
        "/keys": str(tmp_path / "keys"),
        "0.0.0.0:7002": "127.0.0.1:0",
        # Servers start before these two, and do without them.
        "collector:4318": absent,
        "redis:6379": absent,
    }
    text = re.sub("^ +#.*|^#.*", "", (docker / "compose.yaml").read_text(), flags=re.MULTILINE)
    text = text.replace('"./form.sh:/form.sh:ro"', "")
    services: dict[str, Any] = yaml.safe_load(replaced(text, {**nodes, **places, "0.0.0.0:8420": "127.0.0.1:0"}))[
        "services"
    ]
    path = f"{Path(HOLDFAST).parent}{os.pathsep}{os.environ['PATH']}"
    for _ in range(2):  # "up" runs it each time
        subprocess.run(services["form"]["entrypoint"], env={**os.environ, "PATH": path}, check=True)
    for variable, value in (services["node-1"]["environment"] | services["router-1"]["environment"]).items():
        monkeypatch.setenv(variable, value)
    for name in ("node-1", "node-2", "node-3"):
        deployment.run(name, *services[name]["command"])
    router = deployment.run("router", *services["router-1"]["command"])
    with_lock(f"holdfast://{router}", (tmp_path / "keys" / "api_key").read_text())
    assert (tmp_path / "keys" / "operator_key").read_text().startswith("hf_")


@pytest.mark.long
def test_kubernetes_pod_commands_start_working_cluster(
    deployment: Deployment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = INFRA / "kubernetes" / "base"
    *node_ports, node_metrics, agent_metrics = free_ports(5)
    ports = {f"holdfast-node-{number}": str(port) for number, port in enumerate(node_ports)}
    for pod, port in ports.items():
        (tmp_path / f"{pod}.port").write_text(port)
    kubectl.install(tmp_path)
    for script in ("form.sh", "certify.sh"):
        text = (base.parent / script).read_text()
        (tmp_path / script).write_text(
            text.replace("$pod.holdfast-node:7001", f"127.0.0.1:$(cat {tmp_path}/$pod.port)")
        )
    for program in ("kubectl", "form.sh", "certify.sh"):
        (tmp_path / program).chmod(0o700)
    path = os.pathsep.join([str(tmp_path), str(Path(HOLDFAST).parent), os.environ["PATH"]])
    form = [tmp_path / "form.sh", tmp_path / "kept"]
    subprocess.run(form, env={**os.environ, "PATH": path}, check=True, stdout=subprocess.DEVNULL)

    def command(file: str, kind: str, pod: str, tls: str, listen: dict[str, str]) -> list[str]:
        """Return the command of the ``kind`` container in ``file``, with its settings and environment applied."""
        places = {
            "/tls": str(tmp_path / tls),
            "/data": str(tmp_path / pod),
            "/formation/": f"{tmp_path}/holdfast-formation/",
        }
        settings = tmp_path / f"{pod}.toml"
        settings.write_text(replaced((base / "holdfast.toml").read_text(), {**places, **listen}))
        found = next(each for each in yaml.safe_load_all((base / file).read_text()) if each["kind"] == kind)
        (container,) = found["spec"]["template"]["spec"]["containers"]
        for variable in container.get("env", ()):
            if "value" in variable:
                value = variable["value"].replace("$(POD).holdfast-node:7001", f"127.0.0.1:{ports[pod]}")
                monkeypatch.setenv(variable["name"], value.replace("$(POD)", pod).replace("/tls", str(tmp_path / tls)))
        return [word.replace("/etc/holdfast/holdfast.toml", str(settings)) for word in container["args"]]

    def probe() -> subprocess.CompletedProcess[str]:
        words = [sys.executable, base / "ready.py", tmp_path / "holdfast-node-2.toml"]
        return subprocess.run(words, capture_output=True, text=True, check=False)

    for pod, port in reversed(ports.items()):
        metrics = node_metrics if pod == "holdfast-node-2" else 0
        listen = {"0.0.0.0:7001": f"127.0.0.1:{port}", "0.0.0.0:7002": f"127.0.0.1:{metrics}"}
        deployment.run(pod, *command("nodes.yaml", "StatefulSet", pod, "holdfast-node-tls", listen))
        if metrics:
            assert "no leader is known" in probe().stderr
    wait_until(lambda: probe().returncode == 0, "the node to be ready")
    listen = {"0.0.0.0:8420": "127.0.0.1:0"}
    router = deployment.run("router", *command("routers.yaml", "Deployment", "router", "holdfast-router-tls", listen))
    key = (tmp_path / "holdfast-keys" / "api_key").read_text()
    listen = {
        "holdfast-router:8420": router,
        "/run/holdfast": str(tmp_path),
        "0.0.0.0:7003": f"127.0.0.1:{agent_metrics}",
    }
    words = command("agents.yaml", "DaemonSet", "agent", "holdfast-authority", listen)
    with agent_running(words, tmp_path / "agent.sock") as url:
        with_lock(url, key)
        assert "holdfast_agent_connections" in httpx.get(f"http://127.0.0.1:{agent_metrics}/metrics", timeout=20).text
    monkeypatch.setenv("HOLDFAST_CA", str(tmp_path / "holdfast-authority" / "authority.pem"))
    with_lock(f"holdfasts://{router}", key)
    assert "holdfast_group_leading" in scraped_as_the_monitor_says(tmp_path, node_metrics)
    for pod in ("holdfast-node-0", "holdfast-node-1"):
        deployment.servers[pod].kill()
    wait_until(lambda: "no leader is known" in probe().stderr, "the node to be unready")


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
