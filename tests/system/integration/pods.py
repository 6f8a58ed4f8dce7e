"""Runs the pods of ``infra/kubernetes/base`` as local processes, with the secrets and volumes of a stand-in kubectl."""

from __future__ import annotations

import os
import re
import shlex
import signal
import socket
import subprocess
from functools import cache
from pathlib import Path
from typing import Any

import yaml

from tests.support import kubectl
from tests.support.ports import free_ports

from .infra import INFRA
from .running import HOLDFAST

BASE = INFRA / "kubernetes" / "base"
NODES = [f"holdfast-node-{number}" for number in range(4)]
NODE_PORTS = (7001, 7002, 7004)


@cache
def pod_spec(name: str) -> dict[str, Any]:
    """Return the specification of a pod, which is named after its workload."""
    files = (BASE / file for file in ("nodes.yaml", "routers.yaml", "agents.yaml"))
    workloads = (each for file in files for each in yaml.safe_load_all(file.read_text()) if "template" in each["spec"])
    return next(each for each in workloads if name.startswith(each["metadata"]["name"]))["spec"]["template"]["spec"]


class Pods:
    """Replaces the pods' mount points with directories under ``root``, and their addresses with local ports."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        free = iter(free_ports(len(NODES) * len(NODE_PORTS) + 2))
        self.ports = {pod: {port: next(free) for port in NODE_PORTS} for pod in NODES}
        self.ports["holdfast-agent"] = {7003: next(free)}
        self.ports["holdfast-router"] = {8420: next(free)}
        self.router = f"127.0.0.1:{self.ports['holdfast-router'][8420]}"
        self._environment = {
            **os.environ,
            "PATH": os.pathsep.join([str(root), str(Path(HOLDFAST).parent), os.environ["PATH"]]),
            # The ports after the router's own may be taken.
            "HOLDFAST_ROUTER_HTTP": "127.0.0.1:0",
            "HOLDFAST_ROUTER_GRPC": "",
        }
        kubectl.install(root)
        self._script("sync", "#!/bin/sh\n")  # The real one waits for all writes of this machine.
        edits = f"s|localhost:8420|{self.router}|; s|/tls/|{root}/holdfast-router-tls/|"
        self._script("in-router", f"""#!/bin/sh\nexec sh -c "$(printf '%s' "$1" | sed '{edits}')"\n""")
        for pod in NODES:
            (root / f"{pod}.address").write_text(self.address(pod))
        for name in ("form.sh", "certify.sh"):
            text = (BASE.parent / name).read_text()
            self._script(name, text.replace("$pod.holdfast-node:7001", f"$(cat {root}/$pod.address)"))

    def _script(self, name: str, text: str) -> None:
        (self.root / name).write_text(text)
        (self.root / name).chmod(0o700)

    def address(self, pod: str) -> str:
        return f"127.0.0.1:{self.ports[pod][7001]}"

    def form(self) -> subprocess.Popen[bytes]:
        return self._run("form", [str(self.root / "form.sh"), str(self.root / "kept")], {})

    def start(self, pod: str) -> None:
        """Run the pod's init containers, and then its container."""
        spec = pod_spec(pod)
        (container,) = spec["containers"]
        (self.root / f"{pod}-settings").mkdir(exist_ok=True)
        settings = self._local((BASE / "holdfast.toml").read_text(), pod, container)
        (self.root / f"{pod}-settings" / "holdfast.toml").write_text(settings)
        inits = [each for each in spec.get("initContainers", ()) if pod in NODES]
        commands = [[self._local(word, pod, each) for word in each["command"]] for each in inits]
        main = ["holdfast", *(self._local(word, pod, container) for word in container["args"])]
        script = "".join(f"{shlex.join(words)} && " for words in commands) + f"exec {shlex.join(main)}"
        given = [each for each in container.get("env", ()) if "value" in each]
        self._run(
            pod, ["sh", "-c", script], {each["name"]: self._local(each["value"], pod, container) for each in given}
        )

    def _run(self, name: str, command: list[str], variables: dict[str, str]) -> subprocess.Popen[bytes]:
        with (self.root / f"{name}.log").open("ab") as log:
            environment = self._environment | variables
            self.running[name] = subprocess.Popen(
                command, env=environment, stdout=log, stderr=log, start_new_session=True
            )
        return self.running[name]

    def _local(self, text: str, pod: str, container: dict[str, Any]) -> str:
        """Replace the addresses in the text, and the paths that the container has mounted."""
        if pod in NODES:
            text = text.replace("$(POD).holdfast-node:7001", self.address(pod))
        # The headless service stands for all pods, including those that do not listen.
        text = text.replace("holdfast-node:7001", ",".join(map(self.address, reversed(NODES))))
        text = text.replace("holdfast-router:8420", self.router)
        for port, local in self.ports[pod].items():
            text = text.replace(f"0.0.0.0:{port}", f"127.0.0.1:{local}")
        places = {each["mountPath"]: self._volume(pod, each["name"]) for each in container["volumeMounts"]}
        return re.sub(rf"(?<![\w/])({'|'.join(places)})(?=/)", lambda found: str(places[found[1]]), text)

    def _volume(self, pod: str, name: str) -> Path:
        volume = next((each for each in pod_spec(pod)["volumes"] if each["name"] == name), {})
        source = volume.get("secret", {}).get("secretName") or volume.get("configMap", {}).get("name")
        return self.root / (f"{pod}-settings" if source == "holdfast-settings" else source or pod)

    def is_ready(self, pod: str) -> bool:
        """Run the readiness probe of a node."""
        (container,) = pod_spec(pod)["containers"]
        name = container["readinessProbe"]["tcpSocket"]["port"]
        port = next(each["containerPort"] for each in container["ports"] if each["name"] == name)
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.ports[pod][port])) == 0

    def delete(self, *pods: str) -> None:
        for process in map(self.running.pop, pods):
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
