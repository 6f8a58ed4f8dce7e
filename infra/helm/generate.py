"""Generates the chart's schema of settings and monitoring files, and the kustomize base: make manifests"""

from __future__ import annotations

import json
import shutil
import subprocess
from collections import defaultdict
from pathlib import Path
from typing import Any

import yaml

from holdfast_common.servers.settings import AGENT, LOG_LEVELS, NODE, ROUTER, SERVERS, Setting, settings_of

HERE = Path(__file__).parent
CHART = HERE / "holdfast"
BASE = HERE.parent / "kubernetes" / "base"
MONITORING = HERE.parent / "monitoring"
NOTICE = "# Generated from infra/helm by 'make manifests'. To change it, use an overlay.\n"

_OF_THE_CLUSTER = {"cluster", "join", "join-token-file", "listen", "ready", "processes"}
FIXED = {
    NODE: {*_OF_THE_CLUSTER, "data", "advertise", "metrics"},
    ROUTER: {*_OF_THE_CLUSTER, "http", "grpc"},
    AGENT: {"listen", "metrics"},
}
"""The settings on which the chart's volumes, Services, probes and resources depend."""


def schema_of(setting: Setting) -> dict[str, Any]:
    if setting.name == "log-level":
        return {"enum": LOG_LEVELS}
    if setting.repeatable or setting.join_list:
        return {"type": "array" if setting.repeatable else ["array", "string"], "items": {"type": "string"}}
    if setting.metavar in ("SECONDS", "SIZE"):
        return {"type": ["number", "string"]}
    return {"type": {str: "string", bool: "boolean", int: "integer", float: "number"}[setting.toml_type]}


def schema() -> dict[Path, str]:
    """Return the chart's schema with today's settings. Secret settings do not belong in a ConfigMap."""
    file = CHART / "values.schema.json"
    found = json.loads(file.read_text())
    for role in SERVERS:
        allowed = (each for each in settings_of(role) if not each.secret and each.name not in FIXED[role])
        found["definitions"][f"{role}Settings"] = {
            "type": "object",
            "additionalProperties": False,
            "properties": {each.name: schema_of(each) for each in allowed},
        }
    return {file: json.dumps(found, indent=2) + "\n"}


def monitoring() -> dict[Path, str]:
    """Return the chart's copies of the rules and dashboards. Flux leaves symbolic links out of a chart."""
    sources = [MONITORING / "rules.yaml", *MONITORING.glob("dashboards/*.json")]
    return {CHART / "monitoring" / each.relative_to(MONITORING): each.read_text() for each in sources}


def base() -> dict[Path, str]:
    """Return the generated files of the base, which are named after the chart's templates."""
    command = ["helm", "template", "holdfast", str(CHART), "--values", str(HERE / "base-values.yaml")]
    rendered = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    files, maps = defaultdict(list), {}
    for source, _, text in (each.partition("\n") for each in rendered.split("---\n# Source: ")[1:]):
        found, name = yaml.safe_load(text), Path(source).name
        if name == "rules.yaml":
            continue  # kustomization.yaml includes infra/monitoring itself.
        if found["kind"] == "ConfigMap":
            maps[found["metadata"]["name"]] = found["data"]
        else:
            files[name].append(_for_kustomize(found))
    _follow_node_settings(files["updater.yaml"])
    texts = {name: yaml.safe_dump_all(found, sort_keys=False) for name, found in files.items()}
    texts["holdfast.toml"] = "".join("\n" + maps[f"holdfast-{role}"]["holdfast.toml"] for role in SERVERS)
    texts |= maps["holdfast-updater"]
    return {BASE / name: NOTICE + text for name, text in texts.items()}


def _for_kustomize(found: dict[str, Any]) -> dict[str, Any]:
    """Remove the marks of a Helm release, and leave the settings to kustomize, which restarts pods in its own way."""
    metadata = found["metadata"]
    found["metadata"] = {"name": metadata["name"]}
    if "app" in metadata["labels"]:
        found["metadata"]["labels"] = {"app": metadata["labels"]["app"]}
    if pod := found.get("spec", {}).get("template"):
        del pod["metadata"]["annotations"]
        for volume in pod["spec"]["volumes"]:
            if volume["name"] == "settings":
                volume["configMap"]["name"] = "holdfast-settings"
    for rule in found.get("rules", ()):
        if rule["apiGroups"] == [""]:
            rule.pop("resourceNames", None)  # An overlay sets the number of nodes, so the pods' names are unknown.
    return found


def _follow_node_settings(objects: list[dict[str, Any]]) -> None:
    """Make the updater refer to the nodes' ConfigMaps, whose generated names replace the chart's checksum."""
    (updater,) = (each for each in objects if each["kind"] == "Deployment")
    sources = [{"configMap": {"name": name}} for name in ("holdfast-settings", "holdfast-node-settings")]
    updater["spec"]["template"]["spec"]["volumes"].append({"name": "node-settings", "projected": {"sources": sources}})


if __name__ == "__main__":
    shutil.rmtree(CHART / "monitoring", ignore_errors=True)
    for generate in (schema, monitoring, base):
        for path, content in generate().items():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(content)
