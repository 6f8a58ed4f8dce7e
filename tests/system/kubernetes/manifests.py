"""Renders the chart and the kustomize overlays."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path
from typing import Any

import yaml

from tests.support.sources import ROOT

CHART = ROOT / "infra" / "helm" / "holdfast"
KUBERNETES = ROOT / "infra" / "kubernetes"
WORKLOADS = ("StatefulSet", "Deployment", "DaemonSet")
SWITCHES = {
    "agent": {"enabled": True},
    "monitors": {"enabled": True},
    "zones": {"enabled": True},
    "tracing": {"enabled": True, "endpoint": "http://localhost:4318"},
    "backup": {"enabled": True, "claim": "backups"},
    "init": {"before": "2100-01-01T00:00:00Z"},
    "tls": {"issuerRef": {"name": "ca", "kind": "ClusterIssuer"}},
}
"""The values that turn on everything that is off by default."""


def helm_template(values: dict[str, Any], *options: str, release: str = "holdfast") -> subprocess.CompletedProcess[str]:
    command = ["helm", "template", release, CHART, "--values=-", *options]
    text = json.dumps(values, ensure_ascii=False)
    return subprocess.run(command, input=text, capture_output=True, text=True, timeout=100, check=False)


def render(values: dict[str, Any], *options: str, release: str = "holdfast") -> dict[str, Any]:
    """Return the chart's objects by ``Kind/name``."""
    return _objects_of(helm_template(values, *options, release=release))


def build(folder: Path) -> dict[str, Any]:
    """Return the objects of a kustomization by ``Kind/name``."""
    command = ["kubectl", "kustomize", folder]
    return _objects_of(subprocess.run(command, capture_output=True, text=True, timeout=100, check=False))


def overlay(folder: Path, base: Path, *components: str, **fields: Any) -> Path:
    """Write a kustomization on top of ``base`` into ``folder``, and return that."""
    paths = [os.path.relpath(each, folder) for each in (base, *(base.parent / "components" / c for c in components))]
    folder.mkdir(exist_ok=True)
    content = {"namespace": "holdfast", "resources": paths[:1], "components": paths[1:], **fields}
    (folder / "kustomization.yaml").write_text(json.dumps(content))
    return folder


def _objects_of(done: subprocess.CompletedProcess[str]) -> dict[str, Any]:
    assert done.returncode == 0, done.stderr
    found = filter(None, yaml.load_all(done.stdout, yaml.CSafeLoader))
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in found}


def pods_of(objects: dict[str, Any]) -> dict[str, Any]:
    """Return the pod template of each workload by the workload's name."""
    specs = {name.partition("/")[2]: each.get("spec", {}) for name, each in objects.items() if _has_pods(each)}
    return {name: spec.get("jobTemplate", {"spec": spec})["spec"]["template"] for name, spec in specs.items()}


def _has_pods(found: dict[str, Any]) -> bool:
    return found["kind"] in (*WORKLOADS, "Job", "CronJob")


def images_of(objects: dict[str, Any]) -> set[str]:
    specs = [pod["spec"] for pod in pods_of(objects).values()]
    return {each["image"] for spec in specs for each in (*spec.get("initContainers", ()), *spec["containers"])}
