"""Applies the kustomize base to a real control plane, and runs its scripts against pods that are processes."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.containers import PATIENCE_S, Container, Network
from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.system.integration.running import HOLDFAST
from tests.system.released.checkout import LAST_RELEASE, RELEASE_0_5, check_out, environment_of

from .control_plane import REQUIREMENTS, ControlPlane
from .manifests import KUBERNETES, overlay
from .pods import Pods

pytestmark = [pytest.mark.long, pytest.mark.soak, pytest.mark.timeout(600), needs(*REQUIREMENTS)]
NODES, ROUTER = [f"holdfast-node-{number}" for number in range(3)], "holdfast-router"
TODAY = {"PYTHONPATH": os.environ.get("PYTHONPATH", "")}


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with closing(Network(tmp_path_factory.mktemp("kustomize"))) as network:
        yield ControlPlane(network)


def start_script(pods: Pods, release: Mapping[str, str], *command: str | Path) -> Container:
    folder = pods.kubectl_with_exec()
    (folder / "sync").write_text("#!/bin/sh\n")  # The real one can wait for all writes of this machine.
    (folder / "sync").chmod(0o700)
    path = os.pathsep.join([str(folder), str(Path(HOLDFAST).parent), os.environ["PATH"]])
    variables = [f"PATH={path}", f"PYTHONPATH={release['PYTHONPATH']}"]
    return pods.plane.network.start("script", [*pods.plane.prefix, *variables, *map(str, command)])


def holdfast(pods: Pods, *arguments: str) -> str:
    return pods.holdfast(ROUTER, pods.secret("holdfast-keys"), *arguments, ca="authority.pem")


def test_form_founds_only_once_and_restores_a_backup(plane: ControlPlane, tmp_path: Path) -> None:
    components = ("zones", "tracing", "without-agents")
    plane.add_volumes(3)
    plane.run(
        "kubectl", "apply", "-k", overlay(tmp_path / "overlay", KUBERNETES / "base", *components, namespace="new")
    )
    plane.await_scheduled("new", {"holdfast-node": 3, ROUTER: 1, "holdfast-collector": 1})

    def form(directory: str, *options: str, given: Path = Path(os.devnull)) -> Container:
        words = [KUBERNETES / "form.sh", tmp_path / directory, "new", *options]
        return start_script(pods, TODAY, "sh", "-c", 'exec "$@" <"$0"', given, *words)

    with closing(Pods(plane, "new")) as pods:
        script = [KUBERNETES / "form.sh", tmp_path / "first", "new"]
        assert "has not started" in start_script(pods, TODAY, "WAIT_SECONDS=0", *script).finish(1)
        pods.refresh()
        for pod in (*NODES, ROUTER):
            pods.start(pod)
        form("first").finish()
        pods.refresh()
        pods.await_ready(ROUTER)
        holdfast(pods, "tenant", "create", "shop")
        holdfast(pods, "backup", "/join/cluster.backup")
        assert "has another cluster" in form("other").finish(1)

        pods.stop(ROUTER)
        for node in NODES:
            pods.erase(node)
        for node in NODES:
            pods.start(node)
        assert "restore it" in form("first").finish()
        (tmp_path / "first" / "founded.json").unlink()
        backup = pods.root / ROUTER / "join" / "cluster.backup"
        form("first", "--from", "-", "--closed-for", "1s", given=backup).finish()
        pods.start(ROUTER)
        pods.await_ready(ROUTER)
        assert "shop" in holdfast(pods, "tenant", "list")


@pytest.mark.guarantee
def test_cluster_of_the_release_upgrades_in_place_and_keeps_a_lock(plane: ControlPlane, tmp_path: Path) -> None:
    tree = check_out(LAST_RELEASE, tmp_path / "released")
    released = {"PYTHONPATH": environment_of(tree)["PYTHONPATH"]}
    plane.add_volumes(3)
    plane.run("kubectl", "apply", "-k", tree / "infra" / "kubernetes" / "base")
    plane.await_scheduled("holdfast", {"holdfast-node": 3, ROUTER: 1})

    def identities() -> dict[str, str]:
        found = plane.get("holdfast", "statefulsets,deployments,daemonsets,services,persistentvolumeclaims,secrets")
        return {name: each["metadata"]["uid"] for name, each in found.items()}

    with closing(Pods(plane, "holdfast")) as pods:
        forming = start_script(pods, released, tree / "infra" / "kubernetes" / "form.sh", tmp_path / "kept")
        pods.await_secret("holdfast-join")
        for pod in (*NODES, ROUTER):
            pods.start(pod, released)
        forming.finish()
        pods.refresh()
        pods.await_ready(ROUTER)
        before, socket = identities(), pods.root / "holdfast-agent" / "socket"
        pods.start("holdfast-agent", released)
        wait_until((socket / "agent.sock").exists, "the agent", PATIENCE_S)
        variables = [f"HOLDFAST_API_KEY={pods.secret('holdfast-keys')['api_key']}"]
        variables += ["HOLDFAST_URL=holdfast+unix:///run/holdfast/agent.sock"]
        work = "cd /run/holdfast; touch held; until [ -e done ]; do sleep 0.5; done"
        lock = ["holdfast", "lock", "deploy", "--ttl", "2m", "--wait", "30s", "--", "sh", "-c", work]
        holder = plane.network.start("holder", [str(pods.root / "exec" / "holdfast-agent"), "env", *variables, *lock])
        wait_until((socket / "held").exists, "the lock", PATIENCE_S)

        plane.run("kubectl", "apply", "-k", KUBERNETES / "base")
        assert identities().items() >= before.items()
        pods.refresh()
        for pod in (ROUTER, *reversed(NODES)):  # Kubernetes starts new routers while all nodes are still old.
            pods.start(pod)
            pods.await_ready(pod)
        (socket / "done").touch()
        holder.finish()
        pods.start("holdfast-agent")
        pods.await_ready("holdfast-agent")


def test_cluster_of_0_5_0_needs_consent_to_rise_and_keeps_its_secrets(plane: ControlPlane, tmp_path: Path) -> None:
    tree = check_out(RELEASE_0_5, tmp_path / "released")
    released = {"PYTHONPATH": environment_of(tree)["PYTHONPATH"]}

    def apply(name: str, base: Path, **fields: object) -> None:
        plane.run("kubectl", "apply", "-k", overlay(tmp_path / name, base, namespace="old", **fields))

    plane.add_volumes(3)
    apply("first", tree / "infra" / "kubernetes" / "base")
    plane.await_scheduled("old", {"holdfast-node": 3, ROUTER: 1})
    with closing(Pods(plane, "old")) as pods:
        forming = start_script(pods, released, tree / "infra" / "kubernetes" / "form.sh", tmp_path / "kept", "old")
        pods.await_secret("holdfast-keys")
        status = {
            "initContainerStatuses": [{"name": "data", "state": {"running": {"startedAt": "2026-01-01T00:00:00Z"}}}]
        }
        for pod in (*NODES, ROUTER):
            pods.start(pod, released)
        for pod in NODES:
            patch = json.dumps({"status": status})
            plane.run("kubectl", "-n", "old", "patch", "pod", pod, "--subresource=status", "--patch", patch)
        forming.finish()
        pods.refresh()
        pods.await_ready(ROUTER)
        pods.stop(ROUTER, *NODES)

        apply("without-consent", KUBERNETES / "base")
        pods.refresh()
        assert "raise-level" in pods.start(NODES[0]).finish(3)
        consent = {
            "name": "holdfast-node-settings",
            "behavior": "merge",
            "literals": ["HOLDFAST_NODE_RAISE_LEVEL=true"],
        }
        apply("with-consent", KUBERNETES / "base", configMapGenerator=[consent])
        pods.refresh()
        for pod in (*NODES, ROUTER):
            pods.start(pod)
        pods.await_ready(*NODES, ROUTER)

        # Today's script renews the certificates, and adds the token that a cluster of 0.4.0 lacks.
        certificate = pods.secret("holdfast-node-tls")["node.pem"]
        plane.run("kubectl", "-n", "old", "delete", "secret", "holdfast-join")
        start_script(pods, TODAY, KUBERNETES / "form.sh", tmp_path / "kept", "old").finish()
        pods.refresh()
        assert pods.secret("holdfast-node-tls")["node.pem"] != certificate
        pods.erase(NODES[0])
        pods.start(NODES[0])
        pods.await_ready(NODES[0])
        assert [node["node"] for node in json.loads(holdfast(pods, "cluster", "wait", "--json"))["nodes"]] == [2, 3, 4]
