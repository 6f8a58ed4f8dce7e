"""Installs the chart on a real control plane, and runs its pods as processes. The network has only IPv6."""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import trustme

from tests.support.containers import Network
from tests.support.optional import needs

from .control_plane import MACHINES, REQUIREMENTS, ControlPlane
from .manifests import CHART, KUBERNETES, SWITCHES
from .pods import Pods

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), needs(*REQUIREMENTS, "curl")]
LOCK = ("lock", "deploy", "--wait", "30s", "--", "true")


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with closing(Network(tmp_path_factory.mktemp("helm"), ipv6=True)) as network:
        yield ControlPlane(network)


def helm(plane: ControlPlane, verb: str, release: str, namespace: str, values: dict[str, Any]) -> str:
    return plane.run("helm", verb, release, CHART, "--namespace", namespace, "--values=-", given=json.dumps(values))


def add_secret(pods: Pods, name: str, data: dict[str, str]) -> None:
    metadata = {"name": name, "namespace": pods.namespace}
    pods.plane.apply({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": data})


def issue(pods: Pods, names: dict[str, list[str]]) -> None:
    """Create a Secret with a certificate for each list of names, as cert-manager does."""
    authority = trustme.CA()
    for secret, hosts in names.items():
        made = authority.issue_cert(*hosts)
        files = {"tls.crt": made.cert_chain_pems[0], "tls.key": made.private_key_pem, "ca.crt": authority.cert_pem}
        add_secret(pods, secret, {key: blob.bytes().decode() for key, blob in files.items()})
    pods.refresh()


def start(pods: Pods, *names: str) -> None:
    for name in names:
        pods.start(name)


def job_of(pods: Pods) -> str:
    pods.refresh()
    (name,) = (name.removeprefix("Job/") for name in pods.objects if name.startswith("Job/"))
    return name


@pytest.mark.guarantee
def test_default_release_is_founded_by_hand_and_grows_and_replaces_a_lost_volume(plane: ControlPlane) -> None:
    nodes, router = [f"holdfast-node-{number}" for number in range(4)], "holdfast-router"
    plane.add_namespace("locks", "restricted")
    plane.add_volumes(4)
    assert "exec holdfast-node-0 -- holdfast init --groups 6\n" in helm(plane, "install", "holdfast", "locks", {})
    plane.await_scheduled("locks", {"holdfast-node": 3, router: 1})

    def settled_nodes(*arguments: str) -> dict[int, str]:
        found = json.loads(pods.holdfast(router, keys, *arguments, "--json"))["nodes"]
        assert all(node["up"] and node["replicas"] for node in found), found
        return {node["node"]: node["address"].removesuffix(".holdfast-node:7001") for node in found}

    with closing(Pods(plane, "locks")) as pods:
        add_secret(pods, "holdfast-join", {"token": secrets.token_hex()})
        hosts = {"node": ["node.holdfast.holdfast"], "router": ["router.holdfast.holdfast", router]}
        issue(pods, {f"holdfast-{role}-tls": names for role, names in hosts.items()})
        start(pods, *nodes[:3], router)
        pods.await_probe(router, "startupProbe")
        assert pods.passes(router, "livenessProbe")
        assert not pods.passes(router, "readinessProbe")
        founded = pods.execute(nodes[0], "holdfast", "init")
        assert founded.returncode == 0, founded.stderr
        keys = json.loads(founded.stdout)
        pods.await_ready(router, *nodes[:3])
        pods.holdfast(router, keys, *LOCK)

        helm(plane, "upgrade", "holdfast", "locks", {"node": {"replicas": 4}})
        plane.await_scheduled("locks", {"holdfast-node": 4})
        pods.refresh()
        pods.start(nodes[3])
        pods.await_ready(nodes[3])
        assert settled_nodes("cluster", "wait") == dict(enumerate(nodes, start=1))

        pods.erase(nodes[0])
        pods.start(nodes[0])
        pods.await_ready(nodes[0])
        assert settled_nodes("cluster", "wait") == dict(enumerate([*nodes[1:], nodes[0]], start=2))
        assert "belongs to cluster" in pods.execute(nodes[0], "holdfast", "init").stderr

        assert list(settled_nodes("node", "remove", "4", "--yes")) == [2, 3, 5]
        pods.running[nodes[3]].finish(3)
        pods.start(nodes[3]).finish(3)  # A pod that restarts before the scaling must not join again.


@pytest.mark.soak
def test_pods_run_several_nodes_and_one_command_removes_a_pod(plane: ControlPlane) -> None:
    nodes, router = [f"holdfast-node-{number}" for number in range(4)], "holdfast-router"
    plane.add_namespace("large", "restricted")
    plane.add_volumes(4)
    helm(plane, "install", "holdfast", "large", {"node": {"replicas": 4, "processes": 2}})
    plane.await_scheduled("large", {"holdfast-node": 4, router: 1})
    with closing(Pods(plane, "large")) as pods:
        add_secret(pods, "holdfast-join", {"token": secrets.token_hex()})
        hosts = {"node": ["node.holdfast.holdfast"], "router": ["router.holdfast.holdfast", router]}
        issue(pods, {f"holdfast-{role}-tls": names for role, names in hosts.items()})
        start(pods, *nodes, router)
        founded = pods.execute(nodes[0], "holdfast", "init")
        assert founded.returncode == 0, founded.stderr
        keys = json.loads(founded.stdout)
        pods.await_ready(router, *nodes)

        left = pods.holdfast(router, keys, "node", "remove", f"{nodes[3]}.holdfast-node", "--yes", "--json")
        expected = {f"{pod}.holdfast-node:{port}" for pod in nodes[:3] for port in (7001, 7302)}
        assert {node["address"] for node in json.loads(left)["nodes"]} == expected
        pods.running[nodes[3]].finish(3)
        pods.holdfast(router, keys, *LOCK)


def test_job_founds_once_and_after_its_time_leaves_empty_nodes_to_a_restore(plane: ControlPlane) -> None:
    name, values = (
        "holdfast-shop",
        SWITCHES | {"agent": {}, "cluster": "prod", "backup": SWITCHES["backup"] | {"keep": 1}},
    )
    nodes, router = [f"{name}-node-{number}" for number in range(3)], f"{name}-router"
    plane.add_namespace("123", "restricted")
    plane.add_volumes(3)
    helm(plane, "install", "shop", "123", values)
    plane.run("kubectl", "-n", "123", "create", "job", "--dry-run=server", f"--from=cronjob/{name}-backup", "once")
    plane.await_scheduled("123", {f"{name}-node": 3, router: 1, f"{name}-init": 1})

    with closing(Pods(plane, "123")) as pods:
        certificates = [each["spec"] for each in plane.get("123", "certificates").values()]
        issue(pods, {each["secretName"]: each["dnsNames"] for each in certificates})
        start(pods, *nodes, router)
        job = job_of(pods)
        pods.start(job)
        pods.await_secret(f"{name}-join")
        log = pods.running[job].finish()
        pods.refresh()
        keys, record = pods.secret(f"{name}-keys"), pods.objects[f"Secret/{name}-init"]
        assert "hf_" not in log
        assert "hfj_" not in log
        assert record["immutable"]
        assert_job_may_only_create(pods, f"{name}-init")

        pods.await_ready(router, *nodes)
        shown = json.loads(pods.holdfast(router, keys, "cluster", "show", "--json"))
        assert len({node["zone"] for node in shown["nodes"] if node["zone"].startswith("eu/zone-")}) == 3
        assert "holdfast_group_leading" in scrape(pods, f"PodMonitor/{name}-node", nodes[0], 7002)
        assert "holdfast_" in scrape(pods, f"ServiceMonitor/{router}", router, 8421)
        backups = pods.root / f"{name}-backup" / "backup"
        backups.mkdir(parents=True)
        old = f"{name}-20200101T000000Z.backup"
        for file in (old, f"{old}.k2x9.tmp", "other.backup"):
            (backups / file).touch()
        pods.start(f"{name}-backup").finish()
        backup, other = sorted(backups.iterdir())
        assert (backup.stat().st_size > 0, other.name) == (True, "other.backup")

        # A new image runs the Job again, and adds the agents, which need more permissions.
        plane.add_namespace("123", "privileged")
        helm(plane, "upgrade", "shop", "123", values | {"image": "holdfast:next", "agent": {"enabled": True}})
        plane.await_scheduled("123", {f"{name}-agent": MACHINES})
        assert job_of(pods) != job
        assert "serves" in pods.start(job_of(pods)).finish()
        pods.start(f"{name}-agent")
        pods.await_ready(f"{name}-agent")

        pods.stop(router, f"{name}-agent")
        for node in nodes:
            pods.erase(node)
        start(pods, *nodes)
        assert "cannot serve" in pods.start(job_of(pods)).finish(1)

        # The record is lost too, as when the namespace is deleted and synced again.
        plane.run("kubectl", "-n", "123", "delete", "secret", f"{name}-init")
        plane.run("kubectl", "-n", "123", "delete", "statefulset", f"{name}-node")
        helm(plane, "upgrade", "shop", "123", values | {"init": {"before": "2020-01-01T01:00:00+01:00"}})
        assert "founds nothing" in pods.start(job_of(pods)).finish()
        pods.refresh()
        assert f"Secret/{name}-init" not in pods.objects
        assert f"StatefulSet/{name}-node" in pods.objects
        restored = pods.execute(nodes[0], "holdfast", "init", "--from", "-", "--closed-for", "1s", given=backup)
        assert restored.returncode == 0, restored.stderr
        pods.start(router)
        pods.await_ready(router)
        pods.holdfast(router, keys, *LOCK)


def assert_job_may_only_create(pods: Pods, name: str) -> None:
    account = f"--as=system:serviceaccount:{pods.namespace}:{name}"
    for verb, what in (
        *((verb, f"secret/{name}") for verb in ("update", "patch", "delete")),
        ("get", f"secret/{name.removesuffix('-init')}-node-tls"),
        ("list", "secrets"),
    ):
        assert (
            pods.plane.attempt("kubectl", "-n", pods.namespace, "auth", "can-i", verb, what, account).stdout == "no\n"
        )


def scrape(pods: Pods, monitor: str, pod: str, port: int) -> str:
    """Request a pod's metrics with the credentials that its monitor names."""
    spec = pods.plane.get(pods.namespace, "podmonitors,servicemonitors")[monitor]["spec"]
    (endpoint,) = spec.get("endpoints") or spec["podMetricsEndpoints"]
    tls = endpoint["tlsConfig"]

    def stored(source: dict[str, str]) -> Path:
        (pods.root / source["key"]).write_text(pods.secret(source["name"])[source["key"]])
        return pods.root / source["key"]

    options = ["--cacert", stored(tls["ca"]["secret"]), "--connect-to", f"::[{pods.plane.network.addresses[pod]}]:"]
    if "cert" in tls:
        options += ["--cert", stored(tls["cert"]["secret"]), "--key", stored(tls["keySecret"])]
    if "authorization" in endpoint:
        options += ["--oauth2-bearer", stored(endpoint["authorization"]["credentials"]).read_text()]
    return pods.plane.run("curl", "-fsS", *options, f"{endpoint['scheme']}://{tls['serverName']}:{port}/metrics")


def test_pod_starts_in_its_last_zone_while_it_cannot_read_its_machine(plane: ControlPlane) -> None:
    pod = "holdfast-zones-node-0"
    plane.add_namespace("zones", "restricted")
    plane.add_volumes(1)
    helm(plane, "install", "zones", "zones", {"zones": {"enabled": True}, "node": {"replicas": 1}})
    plane.await_scheduled("zones", {"holdfast-zones-node": 1})
    with closing(Pods(plane, "zones")) as pods:
        add_secret(pods, "holdfast-zones-node-tls", {"tls.crt": ""})  # The node stops with code 2.
        pods.refresh()
        assert "cannot read the labels" in pods.start(pod, {"MACHINE": "unknown"}).finish(1)
        pods.start(pod).finish(2)
        assert "cannot read the labels" in pods.start(pod, {"KUBERNETES_SERVICE_PORT": "1"}).finish(2)
        assert (pods.root / pod / "data" / "zone").read_text().startswith("eu/zone-")


@pytest.mark.parametrize("release", ["1.0", "a" * 53])
def test_any_release_name_gives_valid_objects(plane: ControlPlane, release: str) -> None:
    namespace = f"{len(release)}".ljust(63, "n")
    plane.add_namespace(namespace, "privileged")
    rendered = helm(plane, "template", release, namespace, SWITCHES)
    plane.run("kubectl", "create", "--dry-run=server", "-f-", given=rendered)


def test_sidecar_example_is_admitted_under_restricted(plane: ControlPlane) -> None:
    plane.add_namespace("shop", "restricted")
    plane.run("kubectl", "-n", "shop", "apply", "-f", KUBERNETES / "examples" / "sidecar.yaml")
    plane.await_scheduled("shop", {"shop": 1})
