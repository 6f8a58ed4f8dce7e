"""The chart's templates, and the kustomize base that is generated from them. These tests need no API server."""

from __future__ import annotations

import json
import runpy
import shutil
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml

from holdfast_common.protocol.limits import PROCESSES_MAX
from holdfast_common.servers.settings import SERVERS, configure
from holdfast_shard.siblings import port_offset
from tests.support.optional import needs
from tests.system.monitoring.shipped import dashboards, output_of, rule_file, rules
from tests.system.released.checkout import LAST_RELEASE, check_out

from .manifests import CHART, KUBERNETES, SWITCHES, build, helm_template, images_of, overlay, pods_of, render

pytestmark = [pytest.mark.long, needs("helm", "kubectl")]
TEXT = 'a "b" \'c\' \\n {{ fail "x" }} $(HOME) `d` #e: [f] <é😀>\n---\nkind: Pod'


def test_generated_files_are_current() -> None:
    generate = runpy.run_path(str(CHART.parent / "generate.py"))
    files = generate["schema"]() | generate["base"]()
    assert [path.name for path, text in files.items() if path.read_text() != text] == [], "run 'make manifests'"


def test_chart_passes_lint_and_renders_the_same_twice() -> None:
    output_of("helm", "lint", "--strict", CHART)
    output_of("helm", "lint", "--strict", CHART, "--values=-", given=json.dumps(SWITCHES))
    assert render(SWITCHES) == render(SWITCHES) == render(SWITCHES, "--is-upgrade")


def test_packaged_chart_has_the_shipped_rules_and_dashboards(tmp_path: Path) -> None:
    output_of("helm", "package", CHART, "--destination", tmp_path)
    rendered = output_of("helm", "template", "holdfast", *tmp_path.iterdir(), "--set", "monitors.enabled=true")
    found = {(each["kind"], each["metadata"]["name"]): each for each in yaml.load_all(rendered, yaml.CSafeLoader)}
    assert found["PrometheusRule", "holdfast"]["spec"] == yaml.safe_load(rule_file())
    boards = found["ConfigMap", "holdfast-dashboards"]["data"]
    assert {Path(name).stem: json.loads(text) for name, text in boards.items()} == dashboards()


def test_each_alert_links_to_its_runbook_at_the_given_url() -> None:
    url = "https://git.example/holdfast?path=/docs/operations/runbooks.md&version=1"
    values = json.dumps({"monitors": {"enabled": True, "runbooksUrl": url}})
    rendered = output_of("helm", "template", CHART, "--show-only=templates/rules.yaml", "--values=-", given=values)
    (spec,) = (each["spec"] for each in yaml.safe_load_all(rendered) if each["kind"] == "PrometheusRule")
    alerts = [rule for group in spec["groups"] for rule in group["rules"] if "alert" in rule]
    links = {rule["alert"]: rule["annotations"]["runbook_url"] for rule in alerts}
    assert links == {name: f"{url}#{name.lower()}" for name in rules("alert")}


@pytest.mark.parametrize(
    ("values", "named"),
    [
        ({"replicas": 3}, "replicas"),
        ({"monitors": {"runbooksUrl": "docs.example/runbooks.html"}}, "runbooksUrl"),
        ({"agent": {"enable": True}}, "enable"),
        ({"agent": {"enabled": "false"}}, "enabled"),
        ({"node": {"replicas": 0}}, "replicas"),
        ({"node": {"processes": 0}}, "processes"),
        ({"node": {"processes": PROCESSES_MAX + 1}}, "processes"),
        ({"node": {"settings": {"processes": 2}}}, "processes"),
        ({"router": {"settings": {"processes": 2}}}, "processes"),
        ({"node": {"settings": {"log-levl": "debug"}}}, "log-levl"),
        ({"node": {"settings": {"data": "/tmp"}}}, "data"),
        ({"router": {"settings": {"trace-rate": "ten"}}}, "trace-rate"),
        ({"router": {"settings": {"redis-url": "redis://:password@redis"}}}, "redis-url"),
        ({"router": {"minReplicas": 11}}, "router.minReplicas must be at most"),
        ({"cluster": "a.b"}, "cluster"),
        ({"init": {"before": "2030-01-01"}}, "before"),
        ({"init": {"before": "2030-02-30T00:00:00Z"}}, "day out of range"),
        ({"init": SWITCHES["init"], "node": {"replicas": 1}}, "init.replicas must be at most"),
        ({"tls": {"issuerRef": {"kind": "Issuer"}}}, "name"),
        ({"backup": {"enabled": True}}, "backup.claim must"),
        ({"tracing": {"enabled": True}}, "tracing.endpoint must"),
    ],
)
def test_wrong_value_is_named_in_the_error(values: dict[str, Any], named: str) -> None:
    done = helm_template(values)
    assert done.returncode != 0
    assert named in done.stderr.partition("Error")[2]


def test_all_switches_use_one_image_and_valid_settings(tmp_path: Path) -> None:
    found = render(SWITCHES | {"image": "registry.example:5000/locks:1.0"}, "--set", "tracing.ratio=0.5")
    assert images_of(found) == {"registry.example:5000/locks:1.0"}
    for role in SERVERS:
        (tmp_path / role).write_text(found[f"ConfigMap/holdfast-{role}"]["data"]["holdfast.toml"])
        settings = configure(role, {"config": str(tmp_path / role)}, {}).values
        assert (settings["otlp_endpoint"], settings.get("trace_ratio", 0.5)) == ("http://localhost:4318", 0.5)
    for name, monitor in found.items():
        if name.startswith("PodMonitor/"):
            pod = pods_of(found)[monitor["metadata"]["name"]]
            assert monitor["spec"]["selector"]["matchLabels"] == pod["metadata"]["labels"]
            ports = {port["name"] for port in pod["spec"]["containers"][0]["ports"]}
            assert monitor["spec"]["podMetricsEndpoints"][0]["port"] in ports


def test_empty_entry_in_a_values_file_means_none() -> None:
    empty = {"router": {"settings": None}, "tls": SWITCHES["tls"] | {"hosts": None}, "imagePullSecrets": None}
    assert render(SWITCHES | empty) == render(SWITCHES)


def test_consent_to_raise_the_level_reaches_the_nodes() -> None:
    settings = render({}, "--set", "node.settings.raise-level=true")["ConfigMap/holdfast-node"]["data"]["holdfast.toml"]
    assert tomllib.loads(settings)["node"]["raise-level"] is True


def test_change_restarts_only_the_pods_that_need_it() -> None:
    values = {"agent": {"enabled": True}}
    before = pods_of(render(values))

    def restarted_by(setting: str) -> list[str]:
        return sorted(name for name, pod in pods_of(render(values, "--set", setting)).items() if pod != before[name])

    for role in ("router", "agent"):
        assert restarted_by(f"{role}.settings.log-level=debug") == [f"holdfast-{role}"]
    assert restarted_by("node.settings.log-level=debug") == ["holdfast-node", "holdfast-updater"]
    assert restarted_by("node.processes=2") == ["holdfast-node", "holdfast-updater"]
    assert restarted_by("node.replicas=5,router.maxReplicas=20,monitors.enabled=true") == ["holdfast-updater"]


def test_image_and_components_of_an_overlay_restart_the_updater_with_the_nodes(tmp_path: Path) -> None:
    def pods_with(*components: str, **fields: Any) -> list[Any]:
        pods = pods_of(build(overlay(tmp_path, KUBERNETES / "base", *components, **fields)))
        return [pods["holdfast-node"], pods["holdfast-updater"]]

    changed = [pods_with(each.name) for each in (KUBERNETES / "components").iterdir()]
    changed.append(pods_with(images=[{"name": "holdfast", "newTag": "next"}]))
    old_node, old_updater = pods_with()
    assert [updater != old_updater for _, updater in changed] == [node != old_node for node, _ in changed]


def test_one_process_renders_no_setting_and_the_policy_admits_all_further_ports() -> None:
    found = render({})
    assert found == render({"node": {"processes": None}})  # An upgrade with --reuse-values has no such value.
    assert "processes" not in found["ConfigMap/holdfast-node"]["data"]["holdfast.toml"]
    further = {"port": 7001 + port_offset(2), "endPort": 7001 + port_offset(PROCESSES_MAX)}
    assert found["NetworkPolicy/holdfast-node"]["spec"]["ingress"][0]["ports"] == [{"port": 7001}, further]


@pytest.mark.parametrize(
    ("processes", "each", "total"),
    [
        (PROCESSES_MAX, {}, {"requests": {"cpu": "64", "memory": "64Gi"}, "limits": {"memory": "128Gi"}}),
        (
            3,
            {"requests": {"cpu": 0.1, "memory": 2_000_000_000}, "limits": {"cpu": "500m", "memory": "1.5Gi"}},
            {"requests": {"cpu": "0.3", "memory": "6000000000"}, "limits": {"cpu": "1500m", "memory": "4.5Gi"}},
        ),
        (3, None, None),
    ],
)
def test_processes_reach_the_settings_and_multiply_the_resources(processes: int, each: Any, total: Any) -> None:
    found = render({"node": {"processes": processes, "resources": each}})
    assert f"\nprocesses = {processes}\n" in found["ConfigMap/holdfast-node"]["data"]["holdfast.toml"]
    assert pods_of(found)["holdfast-node"]["spec"]["containers"][0].get("resources") == total


def test_job_is_renamed_only_when_its_specification_changes() -> None:
    def name_with(*options: str) -> list[str]:
        return [name for name in render(SWITCHES, *options) if name.startswith("Job/")]

    assert name_with() == name_with("--set", "router.settings.log-level=debug") != name_with("--set", "image=other")


def test_text_in_values_stays_text() -> None:
    router = {"podAnnotations": {"a": TEXT}, "env": [{"name": "A", "value": TEXT}], "podLabels": {"b": "true"}}
    found = render({"router": router | {"settings": {"tls-client-ca": TEXT, "trace-rate": 10_000_000}}})
    assert found.keys() == render({}).keys()
    pod = pods_of(found)["holdfast-router"]
    assert (pod["metadata"]["annotations"]["a"], pod["metadata"]["labels"]["b"]) == (TEXT, "true")
    assert pod["spec"]["containers"][0]["env"][-1]["value"] == TEXT
    table = tomllib.loads(found["ConfigMap/holdfast-router"]["data"]["holdfast.toml"])["router"]
    assert (table["tls-client-ca"], repr(table["trace-rate"])) == (TEXT, "10000000")


def test_nodes_never_share_a_machine_and_agents_have_a_quota() -> None:
    found = build(KUBERNETES / "base")
    nodes, pods = found["StatefulSet/holdfast-node"]["spec"], pods_of(found)
    apart = nodes["template"]["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert apart == [{"topologyKey": "kubernetes.io/hostname", "labelSelector": nodes["selector"]}]
    assert nodes["podManagementPolicy"] == "Parallel"
    assert found["Service/holdfast-node"]["spec"]["publishNotReadyAddresses"]
    (scope,) = found["ResourceQuota/holdfast-agent"]["spec"]["scopeSelector"]["matchExpressions"]
    assert scope["values"] == [pods["holdfast-agent"]["spec"]["priorityClassName"]]


def test_no_pod_has_a_local_volume_that_blocks_a_drain() -> None:
    for found in (render(SWITCHES), build(KUBERNETES / "examples" / "tracing")):
        assert [name for name, pod in pods_of(found).items() if "emptyDir" in str(pod)] == []


def test_components_combine_with_the_image_of_the_base_and_match_the_chart(tmp_path: Path) -> None:
    shutil.copytree(KUBERNETES.parent, tmp_path / "infra", symlinks=True)
    base = tmp_path / "infra" / "kubernetes" / "base"
    file = base / "kustomization.yaml"
    file.write_text(file.read_text().replace("newTag: latest", "newName: registry.example/locks"))
    found = build(overlay(tmp_path / "overlay", base, "zones", "tracing", "without-agents"))
    assert {image for image in images_of(found) if "otel" not in image} == {"registry.example/locks"}
    assert [name for name in found if "agent" in name] == []
    ours, charts = (pods_of(each)["holdfast-node"]["spec"] for each in (found, render(SWITCHES)))
    for kind in ("initContainers", "containers"):
        assert ours[kind][0]["command"] == charts[kind][0]["command"]
    assert ours["containers"][0]["args"][-1].startswith("--otlp-endpoint=")


def test_overlays_of_the_release_build_on_the_generated_base(tmp_path: Path) -> None:
    released = check_out(LAST_RELEASE, tmp_path) / "infra" / "kubernetes"
    old_settings = (released / "base" / "holdfast.toml").read_text()
    shutil.copytree(KUBERNETES / "base", released / "base", dirs_exist_ok=True)
    assert pods_of(build(released / "examples" / "zones"))["holdfast-node"]["spec"]["initContainers"]
    assert str(build(released / "examples" / "tracing")).count("--otlp-endpoint") == 3
    own = tmp_path / "own"
    generator = {"name": "holdfast-settings", "behavior": "replace", "files": ["holdfast.toml"]}
    overlay(own, released / "base", configMapGenerator=[generator])
    (own / "holdfast.toml").write_text(old_settings)
    for role in SERVERS:
        (container,) = pods_of(build(own))[f"holdfast-{role}"]["spec"]["containers"]
        mounts = tuple(f"{each['mountPath']}/" for each in container["volumeMounts"])
        paths = [value for value in tomllib.loads(old_settings)[role].values() if str(value).startswith("/")]
        assert [path for path in paths if not path.startswith(mounts)] == []
