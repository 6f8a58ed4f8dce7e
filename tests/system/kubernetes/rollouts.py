"""Runs the updater against a real control plane. No node runs: the tests report each pod's state, as a kubelet does."""

from __future__ import annotations

import json
from typing import Any

from tests.support.containers import PATIENCE_S, Container
from tests.support.polling import wait_until
from tests.system.integration.examples import commands

from .control_plane import ControlPlane
from .pods import Pods

UPDATER = "holdfast-updater"
LISTENER = "listener"
"""A host whose ready port is open."""
CRASHING = {"name": "node", "state": {"waiting": {"reason": "CrashLoopBackOff"}}}


def name_of(number: int) -> str:
    return f"holdfast-node-{number}"


class Rollout:
    """The three nodes of one namespace, by the numbers of their pods."""

    def __init__(self, plane: ControlPlane, namespace: str) -> None:
        self.plane, self.namespace, self.pods = plane, namespace, Pods(plane, namespace)
        self._seen = 0
        plane.add_volumes(3)

    def run(self, program: str, *arguments: Any) -> str:
        return self.plane.run(program, "--namespace", self.namespace, *arguments)

    def start_nodes(self) -> None:
        self.plane.await_scheduled(self.namespace, {"holdfast-node": 3})
        for number in range(3):
            self.report(number)

    def start_updater(self) -> None:
        self.pods.refresh()
        self.pods.start(UPDATER)

    def report_updater_ready(self) -> None:
        self.plane.await_scheduled(self.namespace, {UPDATER: 1})
        patch = json.dumps({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}})
        for pod in self.run("kubectl", "get", "pods", f"--selector=app={UPDATER}", "--output=name").split():
            self.run("kubectl", "patch", pod, "--subresource=status", "--type=merge", "--patch", patch)

    def start_documented_wait(self) -> Container:
        (script,) = commands("docs/operations/kubernetes.md", "Updates")
        script = script.replace("-n holdfast ", f"-n {self.namespace} ")
        return self.plane.network.start("wait", [*self.plane.prefix, "sh", "-ec", script])

    def report(self, number: int, *, ready: bool = True, host: str = LISTENER, crashing: bool = False) -> None:
        address = self.plane.network.addresses[host]
        status = {
            "phase": "Running",
            "conditions": [{"type": "Ready", "status": str(ready)}],
            "containerStatuses": [CRASHING] if crashing else None,
            "podIP": address,
            "podIPs": [{"ip": address}],
        }
        patch = json.dumps({"status": status})
        self.run("kubectl", "patch", "pod", name_of(number), "--subresource=status", "--type=merge", "--patch", patch)

    def _nodes(self) -> dict[int, Any]:
        found = self.plane.get(self.namespace, "pods")
        return {number: found[key] for number in range(3) if (key := f"Pod/{name_of(number)}") in found}

    def stopping(self) -> list[int]:
        return [number for number, pod in self._nodes().items() if "deletionTimestamp" in pod["metadata"]]

    def images(self) -> list[str]:
        return [pod["spec"]["containers"][0]["image"] for pod in self._nodes().values()]

    def await_log(self, text: str) -> None:
        """Wait until the updater has logged ``text`` since the last such wait."""
        updater = self.pods.running[UPDATER]

        def is_logged() -> bool:
            assert updater.process.poll() is None, updater.output
            return text in updater.output[self._seen :]

        wait_until(is_logged, f"the updater to log {text!r}", PATIENCE_S)
        self._seen = updater.output.index(text, self._seen) + len(text)

    def await_pause(self, *unready: int) -> None:
        """Wait until the updater waits for these pods, and check that it has stopped none."""
        self.await_log(f"waiting until these pods are ready: {list(map(name_of, unready))}")
        assert self.stopping() == []

    def await_replacement(self, *numbers: int) -> None:
        """Wait until the updater stops exactly these pods, and until their successors exist. They are not ready."""
        for number in numbers:
            self.await_log(f"replacing {name_of(number)}")
        assert self.stopping() == sorted(numbers)
        wait_until(self._has_budget_seen_evictions, "the disruption controller", PATIENCE_S)
        self.remove(*numbers)
        self.plane.await_scheduled(self.namespace, {"holdfast-node": 3})

    def remove(self, *numbers: int) -> None:
        """Delete these pods at once, as a kubelet does when their containers have stopped."""
        for number in numbers:
            path = f"/api/v1/namespaces/{self.namespace}/pods/{name_of(number)}?gracePeriodSeconds=0"
            self.plane.run("kubectl", "delete", "--raw", path)

    def _has_budget_seen_evictions(self) -> bool:
        """Return whether a successor can appear without counting as evicted for two minutes."""
        budget = self.plane.get(self.namespace, "poddisruptionbudgets")["PodDisruptionBudget/holdfast-node"]
        return not budget["status"].get("disruptedPods")

    def complete(self, *numbers: int) -> None:
        """Let each of these pods be replaced and become ready, in this order, after which the update must be done."""
        for number in numbers:
            assert not self.pods.passes(UPDATER, "readinessProbe")
            self.await_replacement(number)
            self.report(number)
        self.await_log("all nodes are up to date and ready")
        assert self.pods.passes(UPDATER, "readinessProbe")
