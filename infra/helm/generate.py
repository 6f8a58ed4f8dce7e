"""Generates the kustomize base from the chart, and the chart's schema of settings from the servers: make manifests"""

from __future__ import annotations

import json
import subprocess
from collections import defaultdict
from pathlib import Path
from typing import Any

import yaml

from holdfast.servers.settings import AGENT, LOG_LEVELS, NODE, ROUTER, SERVERS, Setting, settings_of

HERE = Path(__file__).parent
CHART = HERE / "holdfast"
BASE = HERE.parent / "kubernetes" / "base"
NOTICE = "# Generated from infra/helm by 'make manifests'. To change it, use an overlay.\n"

_OF_THE_CLUSTER = {"cluster", "join", "join-token-file", "listen", "ready"}
FIXED = {
    NODE: {*_OF_THE_CLUSTER, "data", "advertise", "metrics"},
    ROUTER: {*_OF_THE_CLUSTER, "http", "grpc"},
    AGENT: {"listen", "metrics"},
}
"""The settings on which the chart's volumes, Services and probes depend."""


def schema_of(setting: Setting) -> dict[str, Any]:
    if setting.name == "log-level":
        return {"enum": LOG_LEVELS}
    if setting.repeatable or setting.join_list:
        return {"type": "array" if setting.repeatable else ["array", "string"], "items": {"type": "string"}}
    if setting.metavar == "SECONDS":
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


def base() -> dict[Path, str]:
    """Return the generated files of the base, which are named after the chart's templates."""
    command = ["helm", "template", "holdfast", str(CHART), "--values", str(HERE / "base-values.yaml")]
    rendered = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    files, tables = defaultdict(list), {}
    for source, _, text in (each.partition("\n") for each in rendered.split("---\n# Source: ")[1:]):
        found, name = yaml.safe_load(text), Path(source).name
        if name == "rules.yaml":
            continue  # kustomization.yaml includes infra/monitoring itself.
        if found["kind"] == "ConfigMap":
            tables[found["metadata"]["name"]] = found["data"]["holdfast.toml"]
        else:
            files[name].append(_for_kustomize(found))
    texts = {name: yaml.safe_dump_all(found, sort_keys=False) for name, found in files.items()}
    texts["holdfast.toml"] = "".join(f"\n{tables[f'holdfast-{role}']}" for role in SERVERS)
    return {BASE / name: NOTICE + text for name, text in texts.items()}


def _for_kustomize(found: dict[str, Any]) -> dict[str, Any]:
    """Remove the marks of a Helm release, and leave the settings to kustomize, which restarts pods in its own way."""
    metadata = found["metadata"]
    found["metadata"] = {"name": metadata["name"]}
    if "app" in metadata["labels"]:
        found["metadata"]["labels"] = {"app": metadata["labels"]["app"]}
    if pod := found["spec"].get("template"):
        del pod["metadata"]["annotations"]
        (settings,) = (each for each in pod["spec"]["volumes"] if each["name"] == "settings")
        settings["configMap"]["name"] = "holdfast-settings"
    return found


if __name__ == "__main__":
    for generate in (schema, base):
        for path, content in generate().items():
            path.write_text(content)
