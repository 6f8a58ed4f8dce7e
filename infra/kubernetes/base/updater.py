# Generated from infra/helm by 'make manifests'. To change it, use an overlay.
"""Replaces the outdated pods of a StatefulSet without taking away a majority: updater.py NAMESPACE NAME

The chart ships this program, and it uses only the standard library, so that it runs in the image of any release.
It keeps no state, and several copies can run at once. docs/internals/adr/0024-updater.md has the reasons.
"""

from __future__ import annotations

import http.client
import json
import os
import socket
import ssl
import sys
import time
from contextlib import closing, suppress
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

CREDENTIALS: Final = Path("/api")
DONE_PORT: Final = 7005
"""The port of the readiness probe. It is open only between updates, so that deployment tools can wait for their end."""
DONE: Final = "all nodes are up to date and ready"
POLL_S: Final = 1
API_TIMEOUT_S: Final = 10
PROBE_TIMEOUT_S: Final = 3


def request(method: str, path: str, body: object = None) -> Any:
    """Send a request to the API server, and return its response."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(CREDENTIALS / "ca.crt")
    headers = {
        "Authorization": f"Bearer {(CREDENTIALS / 'token').read_text().strip()}",
        "Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json",
    }
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
    with closing(http.client.HTTPSConnection(host, port, timeout=API_TIMEOUT_S, context=context)) as connection:
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        text = response.read().decode()
    if response.status not in (HTTPStatus.OK, HTTPStatus.CREATED):
        raise http.client.HTTPException(f"{method} {path} got {response.status}: {text.strip()}")
    return json.loads(text)


def is_open(address: str, port: int) -> bool:
    try:
        socket.create_connection((address, port), PROBE_TIMEOUT_S).close()
    except OSError:
        return False
    return True


@dataclass(frozen=True)
class Pod:
    metadata: dict[str, Any]
    spec: dict[str, Any]
    status: dict[str, Any]

    def is_outdated(self, revision: str) -> bool:
        labels = self.metadata["labels"]
        return "deletionTimestamp" not in self.metadata and labels.get("controller-revision-hash") != revision

    def is_reported_ready(self) -> bool:
        conditions = {each["type"]: each["status"] for each in self.status.get("conditions", ())}
        return "deletionTimestamp" not in self.metadata and conditions.get("Ready") == "True"

    def is_ready(self) -> bool:
        """Repeat the readiness probe, because Kubernetes reports a failed machine almost a minute late."""
        ports = [port for container in self.spec["containers"] for port in container.get("ports", ())]
        return self.is_reported_ready() and all(
            is_open(address["ip"], port["containerPort"])
            for address in self.status.get("podIPs", [])[:1]
            for port in ports
            if port.get("name") == "ready"
        )

    def is_stopped(self) -> bool:
        """Return whether the pod runs no node. A node that runs may vote, even if it is not ready."""
        containers = [each for each in self.status.get("containerStatuses", ()) if each["name"] == "node"]
        reasons = [each["state"].get("waiting", {}).get("reason") for each in containers]
        return self.status["phase"] == "Pending" or "CrashLoopBackOff" in reasons


def replace(pod: Pod) -> str:
    """Remove the pod, unless it has changed since it was read."""
    name, namespace = pod.metadata["name"], pod.metadata["namespace"]
    path = f"/api/v1/namespaces/{namespace}/pods/{name}"
    options = {"preconditions": {"resourceVersion": pod.metadata["resourceVersion"]}}
    if pod.is_reported_ready():  # The disruption budget admits only one of this eviction and a concurrent drain.
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}, "deleteOptions": options}
        request("POST", f"{path}/eviction", eviction)
    else:  # The budget would refuse the repair of a cluster that has no majority.
        request("DELETE", path, options)
    return f"replacing {name}"


def replace_next(pods: dict[str, Pod], names: list[str], revision: str) -> str:
    """Replace one outdated pod of ``names`` that has stopped, or without which all other pods are ready."""
    outdated = [name for name in reversed(names) if name in pods and pods[name].is_outdated(revision)]
    unready = {name for name in (*names, *pods) if name not in pods or not pods[name].is_ready()}
    for name in outdated:
        if pods[name].is_stopped() or unready <= {name}:
            return replace(pods[name])
    return f"waiting until these pods are ready: {sorted(unready)}; outdated pods: {sorted(outdated)}"


def step(namespace: str, name: str) -> str:
    """Take the next step of an update, and return a line for the log."""
    path = f"/apis/apps/v1/namespaces/{namespace}/statefulsets/{name}"
    found = request("GET", path)
    metadata, spec, status = found["metadata"], found["spec"], found["status"]
    if status.get("observedGeneration") != metadata["generation"]:
        return "waiting for the StatefulSet controller"
    revision = status["updateRevision"]
    if status["currentRevision"] != revision:  # The controller creates pods below the partition from this revision.
        patch = {"metadata": {"resourceVersion": metadata["resourceVersion"]}, "status": {"currentRevision": revision}}
        request("PATCH", f"{path}/status", patch)
        return f"updating to revision {revision}"
    if status.get("updatedReplicas", 0) == status.get("readyReplicas", 0) == status["replicas"] == spec["replicas"]:
        return DONE
    selector = ",".join(f"{key}%3D{value}" for key, value in spec["selector"]["matchLabels"].items())
    items = request("GET", f"/api/v1/namespaces/{namespace}/pods?labelSelector={selector}")["items"]
    pods = {each["metadata"]["name"]: Pod(each["metadata"], each["spec"], each["status"]) for each in items}
    return replace_next(pods, [f"{name}-{number}" for number in range(spec["replicas"])], revision)


class DonePort:
    def __init__(self) -> None:
        self._server: socket.socket | None = None

    def open(self) -> None:
        """Listen, and discard the probes' connections, which would otherwise fill the backlog."""
        if self._server is None:
            has_ipv6 = socket.has_dualstack_ipv6()
            family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
            self._server = socket.create_server(("", DONE_PORT), family=family, dualstack_ipv6=has_ipv6)
            self._server.setblocking(False)
        with suppress(OSError):
            while True:
                self._server.accept()[0].close()

    def close(self) -> None:
        if self._server is not None:
            self._server.close()
            self._server = None


def main(namespace: str, name: str) -> None:
    logged, done_port = "", DonePort()
    while True:
        try:
            line = step(namespace, name)
        except (OSError, http.client.HTTPException) as error:
            line = f"retrying a request to the API server: {error}"
        if line == DONE:
            done_port.open()
        else:
            done_port.close()
        if line != logged:
            print(logged := line, flush=True)
        time.sleep(POLL_S)


if __name__ == "__main__":
    main(*sys.argv[1:])
