"""Validate the files in ``infra/`` with their own tools. ``tests/system/integration/deployment`` runs the commands
in them."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from holdfast.cluster import LocalCluster, Shape
from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.system.integration.running import HOLDFAST, holdfast

from .shipped import INFRA, dashboards, output_of, rule_file

pytestmark = pytest.mark.long
COMPOSE = INFRA / "docker" / "compose.yaml"


def of_kind(built: str, *kinds: str) -> dict[str, Any]:
    return {each["metadata"]["name"]: each for each in yaml.safe_load_all(built) if each["kind"] in kinds}


@needs("kustomize")
@needs("kubernetes-validate")
@pytest.mark.parametrize("folder", ["base", "examples/tracing", "examples/zones"])
def test_kubernetes_manifests_are_valid_and_include_monitoring(folder: str, tmp_path: Path) -> None:
    built = output_of("kustomize", "build", INFRA / "kubernetes" / folder)
    (tmp_path / "built.yaml").write_text(built)
    sidecar = INFRA / "kubernetes" / "examples" / "sidecar.yaml"
    for version in ("1.30", "1.37"):
        output_of("kubernetes-validate", "--strict", "-k", version, tmp_path / "built.yaml", sidecar)
    assert of_kind(built, "PrometheusRule")["holdfast"]["spec"] == yaml.safe_load(rule_file())
    boards = of_kind(built, "ConfigMap")["holdfast-dashboards"]["data"]
    assert {Path(name).stem: json.loads(text) for name, text in boards.items()} == dashboards()
    workloads = of_kind(built, "StatefulSet", "Deployment", "DaemonSet")
    assert of_kind(built, "PodMonitor", "ServiceMonitor").keys() == workloads.keys() - {"holdfast-updater"}
    for name, monitor in of_kind(built, "PodMonitor").items():
        pod = workloads[name]["spec"]["template"]
        assert monitor["spec"]["selector"]["matchLabels"] == pod["metadata"]["labels"]
        ports = {port["name"] for port in pod["spec"]["containers"][0]["ports"]}
        assert monitor["spec"]["podMetricsEndpoints"][0]["port"] in ports
    assert built.count("--otlp-endpoint") == (3 if folder == "examples/tracing" else 0)


@needs("kustomize")
@pytest.mark.parametrize(
    ("name", "behavior", "literal", "roles"),
    [
        ("holdfast-settings", "replace", "holdfast.toml=[node]", ["agent", "node", "router", "updater"]),
        ("holdfast-node-settings", "merge", "HOLDFAST_NODE_LOG_LEVEL=debug", ["node", "updater"]),
        ("holdfast-router-settings", "merge", "HOLDFAST_ROUTER_RESP=0.0.0.0:8423", ["router"]),
        ("holdfast-agent-settings", "merge", "HOLDFAST_AGENT_LOG_LEVEL=debug", ["agent"]),
    ],
)
def test_overlay_of_settings_restarts_only_their_roles_and_each_has_a_probe(
    name: str, behavior: str, literal: str, roles: list[str], tmp_path: Path
) -> None:
    base = INFRA / "kubernetes" / "base"
    generator = {"name": name, "behavior": behavior, "literals": [literal]}
    overlay = {"resources": [os.path.relpath(base, tmp_path)], "configMapGenerator": [generator]}
    (tmp_path / "kustomization.yaml").write_text(json.dumps(overlay))
    before, after = (
        of_kind(output_of("kustomize", "build", folder), "StatefulSet", "Deployment", "DaemonSet")
        for folder in (base, tmp_path)
    )
    assert sorted(each.removeprefix("holdfast-") for each in after if after[each] != before[each]) == roles
    assert all("readinessProbe" in each["spec"]["template"]["spec"]["containers"][0] for each in after.values())


@needs("docker-compose")
def test_compose_file_is_valid_and_mounts_existing_paths() -> None:
    services = json.loads(output_of("docker-compose", "-f", COMPOSE, "config", "--format", "json"))["services"]
    mounted = [one["source"] for each in services.values() for one in each.get("volumes", ()) if one["type"] == "bind"]
    assert mounted
    assert [source for source in mounted if not Path(source).exists()] == []


def test_every_compose_service_limits_its_log() -> None:
    for name, service in yaml.safe_load(COMPOSE.read_text())["services"].items():
        assert service["logging"]["options"].keys() == {"max-size", "max-file"}, name


@needs("promtool")
def test_compose_prometheus_loads_rules(tmp_path: Path) -> None:
    def here(text: str) -> str:
        return re.sub("/(etc/prometheus|tmp|keys)/", f"{tmp_path}/", text)

    (tmp_path / "operator_key").touch()
    shutil.copy(INFRA / "monitoring" / "rules.yaml", tmp_path)
    (tmp_path / "prometheus.yaml").write_text(here(COMPOSE.with_name("prometheus.yaml").read_text()))
    (script,) = yaml.safe_load(COMPOSE.read_text())["services"]["prometheus"]["command"]
    output_of("sh", "-c", here(script.partition("&&")[0]))
    assert (tmp_path / "holdfast.rules").read_text() == rule_file()
    assert "1 rule files found" in output_of("promtool", "check", "config", tmp_path / "prometheus.yaml")


@needs("systemd-analyze")
def test_systemd_units_are_valid(tmp_path: Path) -> None:
    for unit in (INFRA / "systemd").glob("holdfast-*"):
        assert unit.suffix != ".service" or "LimitNOFILE=" in unit.read_text()
        (tmp_path / unit.name).write_text(unit.read_text().replace("/opt/holdfast/bin/holdfast", HOLDFAST))
    done = subprocess.run(
        ["systemd-analyze", "verify", *tmp_path.iterdir()], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "holdfast-" not in done.stderr, "unknown settings are only warnings"


@needs("shellcheck")
def test_infra_scripts_pass_shellcheck() -> None:
    output_of("shellcheck", *INFRA.rglob("*.sh"))


@needs("logrotate")
def test_logrotate_loses_and_repeats_no_audit_record(tmp_path: Path) -> None:
    data, settings = tmp_path / "cluster" / "node-1", tmp_path / "holdfast.logrotate"
    text = (INFRA / "systemd" / settings.name).read_text()
    settings.write_text(text.replace("/var/lib/holdfast", str(data.parent)).replace("su holdfast holdfast", ""))
    settings.chmod(0o644)
    audit = data / "audit.jsonl"
    with LocalCluster(data.parent, shape=Shape(nodes=1, groups=1, replicas=1)) as cluster:
        for tenant in ("one", "two", "three"):
            assert (
                holdfast("tenant", "create", tenant, environment={**os.environ, **cluster.environment}).returncode == 0
            )
            wait_until(lambda: audit.exists() and audit.stat().st_size > 0, "the record")
            output_of("logrotate", "--force", "--state", tmp_path / "state", settings)
            if tenant == "two":
                cluster.restart(1)
                cluster.ready()
    lines = output_of("zcat", "--force", *sorted(data.glob("audit.jsonl*"), reverse=True)).splitlines()
    assert [json.loads(line)["seq"] for line in lines] == [1, 2, 3]
