"""An update replaces every node's pod by itself, and never takes away a majority."""

from __future__ import annotations

import json
import secrets
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.containers import PATIENCE_S, Network
from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.system.released.checkout import LAST_RELEASE, check_out

from .control_plane import REQUIREMENTS, ControlPlane
from .manifests import CHART, KUBERNETES, overlay
from .rollouts import LISTENER, UPDATER, Rollout

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), needs(*REQUIREMENTS)]
LISTEN = "import socket\nserver = socket.create_server(('', 7004))\nwhile True: server.accept()[0].close()"


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with closing(Network(tmp_path_factory.mktemp("updates"))) as network:
        network.add(LISTENER)
        network.start(LISTENER, [*network.enter(LISTENER), sys.executable, "-c", LISTEN])
        wait_until(lambda: network.is_open(LISTENER, 7004), "the listener", PATIENCE_S)
        yield ControlPlane(network)


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return check_out(LAST_RELEASE, tmp_path_factory.mktemp("released")) / "infra"


@pytest.fixture
def rollout(plane: ControlPlane) -> Iterator[Rollout]:
    made = Rollout(plane, f"locks-{secrets.token_hex(4)}")
    plane.add_namespace(made.namespace, "restricted")
    with closing(made.pods):
        yield made


def test_released_chart_upgrades_its_failed_node_first_and_then_the_others(rollout: Rollout, released: Path) -> None:
    rollout.run("helm", "install", "holdfast", released / "helm" / "holdfast")
    rollout.start_nodes()
    rollout.report(0, ready=False)
    rollout.run("helm", "upgrade", "holdfast", CHART, "--reuse-values", "--set=image=next")
    rollout.start_updater()
    rollout.await_replacement(0)
    rollout.await_pause(0)
    rollout.report(0)
    rollout.complete(2, 1)
    assert rollout.images() == ["next"] * 3

    account = f"--as=system:serviceaccount:{rollout.namespace}:{UPDATER}"
    for verb, what in (("delete", "pod/other"), ("patch", "statefulset/holdfast-node"), ("get", "secrets")):
        done = rollout.plane.attempt("kubectl", "-n", rollout.namespace, "auth", "can-i", verb, what, account)
        assert done.stdout == "no\n"


def test_nodes_that_were_stopped_to_raise_the_level_all_start_with_the_new_image(
    rollout: Rollout, released: Path
) -> None:
    rollout.run("helm", "install", "holdfast", released / "helm" / "holdfast")
    rollout.start_nodes()
    rollout.start_updater()
    rollout.complete()
    rollout.run("kubectl", "scale", "statefulset", "holdfast-node", "--replicas=0")
    wait_until(lambda: len(rollout.stopping()) == 3, "the nodes to stop", PATIENCE_S)
    rollout.remove(0, 1, 2)

    consent = "--set=image=next,node.settings.raise-level=true"
    rollout.run("helm", "upgrade", "holdfast", CHART, "--reuse-values", "--force-conflicts", consent)
    rollout.await_log("updating to revision")
    rollout.plane.await_scheduled(rollout.namespace, {"holdfast-node": 3})
    # Kubernetes may have created pods of the old revision before the updater acted.
    rollout.remove(0, 1, 2)
    wait_until(lambda: rollout.images() == ["next"] * 3, "the new pods", PATIENCE_S)


def test_update_pauses_for_each_failure_and_rollback_repairs_the_nodes(rollout: Rollout) -> None:
    rollout.run("helm", "install", "holdfast", CHART)
    rollout.start_nodes()
    rollout.start_updater()
    rollout.complete()
    rollout.run("helm", "upgrade", "holdfast", CHART, "--set=image=broken")
    rollout.await_replacement(2)
    rollout.await_pause(2)
    rollout.report(0, ready=False)  # This node may still vote.
    rollout.await_pause(0, 2)
    rollout.report(2)
    rollout.await_replacement(0)

    rollout.report(2, host="hub")  # Its machine has failed, and Kubernetes still reports the pod as ready.
    rollout.await_pause(0, 2)
    rollout.report(0)
    rollout.await_pause(2)

    rollout.report(1, ready=False)
    for number in (0, 2):
        rollout.report(number, ready=False, crashing=True)
    rollout.run("helm", "rollback", "holdfast")
    rollout.await_replacement(2, 0)
    rollout.start_nodes()
    rollout.complete()
    assert rollout.images() == ["holdfast"] * 3


def test_released_base_upgrades_and_a_restart_obeys_the_disruption_budget_while_the_caller_waits(
    rollout: Rollout, released: Path, tmp_path: Path
) -> None:
    def apply(base: Path) -> None:
        folder = overlay(tmp_path, base, "without-agents", namespace=rollout.namespace)
        rollout.run("kubectl", "apply", "--server-side", "-k", folder)

    def allow_disruptions(count: int) -> None:
        patch = json.dumps({"spec": {"maxUnavailable": count}})
        rollout.run("kubectl", "patch", "poddisruptionbudget", "holdfast-node", "--patch", patch)

    apply(released / "kubernetes" / "base")
    rollout.start_nodes()
    apply(KUBERNETES / "base")
    allow_disruptions(0)
    rollout.report_updater_ready()
    rollout.run("kubectl", "rollout", "restart", "statefulset", "holdfast-node")  # This changes only the StatefulSet.
    waiting = rollout.start_documented_wait()
    rollout.start_updater()
    rollout.await_log("disruption budget")
    assert rollout.stopping() == []
    allow_disruptions(1)
    rollout.complete(2, 1, 0)
    assert waiting.process.poll() is None, waiting.output
    rollout.report_updater_ready()
    assert "successfully rolled out" in waiting.finish()
