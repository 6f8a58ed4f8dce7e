"""A cluster whose servers can each run a different release."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from holdfast._transport.url import parse_url
from holdfast.cluster.status import ClusterStatus, fetch_status
from holdfast_common.protocol.layout import meta_replicas
from tests.support import offline
from tests.support.agent import AgentProcess
from tests.support.polling import wait_until
from tests.support.ports import free_addresses, free_ports

from ..integration.running import HOLDFAST, holdfast
from .checkout import environment_of

WORKER = Path(__file__).with_name("worker.py")


def form_with(release: Mapping[str, str], *options: str) -> dict[str, str]:
    """Form a cluster with ``holdfast node form``, which the releases up to 0.12.0 have, and return its keys."""
    done = holdfast("node", "form", *options, environment=release)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


class Servers:
    """A formed cluster whose servers are stopped and started one by one, each with any release.

    ``formed_by`` is the environment of an earlier release. Without it, the current code forms the cluster.
    """

    def __init__(self, directory: Path, formed_by: Mapping[str, str] | None = None, node_count: int = 3) -> None:
        self._data = directory / "cluster"
        *nodes, first, second = free_ports(node_count + 2)
        addresses = ",".join(f"127.0.0.1:{port}" for port in nodes)
        options = ("--nodes", addresses, "--replicas", str(min(node_count, 3)), "--out", str(self._data))
        formed = offline.form(*options) if formed_by is None else form_with(formed_by, *options)
        self.addresses = addresses
        self.store = directory / "tokens"
        self.store.mkdir()
        self._replica_count = meta_replicas(node_count) + 2 * min(node_count, 3)
        self._routers = {"router-1": first, "router-2": second}
        self.workers: list[subprocess.Popen[str]] = []
        self.environment = {
            "HOLDFAST_URL": f"holdfast://127.0.0.1:{first},127.0.0.1:{second}",
            "HOLDFAST_API_KEY": formed["api_key"],
            "HOLDFAST_OPERATOR_KEY": formed["operator_key"],
        }
        self.address, self.api_key = ("127.0.0.1", first), formed["api_key"]
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def url_of(self, router: str) -> str:
        return f"holdfast://127.0.0.1:{self._routers[router]}"

    def log_of(self, name: str) -> str:
        return self._data.with_name(f"{name}.log").read_text()

    def start(self, name: str, release: Mapping[str, str], *options: str) -> None:
        if name.startswith("node"):
            arguments = ["node", "run", "--data", str(self._data / name)]
        else:
            listen = f"127.0.0.1:{self._routers[name]}"
            arguments = ["router", "--formation", str(self._data / "formation.json"), "--listen", listen]
            arguments += ["--http", "", "--grpc", ""]  # else the ports behind that one, which others may have by now
        with self._data.with_name(f"{name}.log").open("ab") as log:
            self.running[name] = subprocess.Popen(
                [HOLDFAST, *arguments, *options], env=release, stdout=subprocess.PIPE, stderr=log
            )

    def stop(self, name: str) -> None:
        server = self.running.pop(name)
        server.send_signal(signal.SIGTERM)
        server.wait(20)
        assert server.stdout is not None
        server.stdout.close()

    def replace(self, name: str, release: Mapping[str, str]) -> None:
        """What an operator does in a rolling upgrade: one server, then wait until all is well again."""
        self.stop(name)
        self.start(name, release)
        said = self.running[name].stdout
        assert said is not None
        assert b"listening" in said.readline()
        wait_until(self.is_well, f"{name} is back and has caught up", 30)

    def status(self) -> ClusterStatus:
        url, key = self.environment["HOLDFAST_URL"], self.environment["HOLDFAST_OPERATOR_KEY"]
        return fetch_status(parse_url(url), key)

    def is_well(self) -> bool:
        """Each router connects to a restarted node at a time of its own."""
        return all(self._reports())

    def _reports(self) -> Iterator[bool]:
        """Yield whether all is well, according to each running router."""
        return (self._is_well_at(router) for router in self._routers if router in self.running)

    def _is_well_at(self, router: str) -> bool:
        try:
            status = fetch_status(parse_url(self.url_of(router)), self.environment["HOLDFAST_OPERATOR_KEY"])
        except Exception:  # noqa: BLE001 - a router that is not there yet
            return False
        assert not status.diverged()
        groups = [group for node in status.nodes for group in node.groups]
        behind = any(group.commit > group.applied + 50 for group in groups)
        return len(groups) == self._replica_count and len(status.leaders()) == 3 and not behind

    def run(self, *arguments: str, **settings: str) -> subprocess.CompletedProcess[str]:
        """Run a command of the current release as the operator."""
        return holdfast(*arguments, environment={**os.environ, **self.environment, **settings}, timeout_s=150)

    def install(self, release: Mapping[str, str], names: Iterable[str]) -> None:
        for name in names:
            self.replace(name, release)
            wait_until(lambda: self.run("status").returncode == 0, f"'holdfast status' to pass after {name}", 60)

    def result_of(self, *arguments: str) -> Any:
        done = self.run(*arguments, "--json")
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def join(self, number: int, address: str | None = None) -> None:
        """Add a node of the current release, by default at a new address, and check that it gets this number."""
        name, token = f"node-{number}", self.result_of("node", "token")["token"]
        environment = {**os.environ, "HOLDFAST_NODE_JOIN_TOKEN": token}
        self.start(name, environment, "--join", self.addresses, "--advertise", address or free_addresses(1)[0])
        said = self.running[name].stdout
        assert said is not None
        assert json.loads(said.readline())["node"] == number

    def replace_disk(self, lost: int, successor: int) -> None:
        """Kill one of the first nodes and erase its disk. Let a node join at its address, and take its replicas."""
        with self.running.pop(f"node-{lost}") as node:
            node.kill()
        shutil.rmtree(self._data / f"node-{lost}")
        self.join(successor, self.addresses.split(",")[lost - 1])
        state = self.result_of("cluster", "wait")
        assert lost not in [node["node"] for node in state["nodes"]]
        assert all(successor in group["voters"] and lost not in group["voters"] for group in state["groups"])
        wait_until(self.is_well, f"node {successor} to catch up", 60)

    def levels(self) -> set[int]:
        return {group.level for node in self.status().nodes for group in node.groups}

    def snapshots(self) -> set[Path]:
        """Return the snapshot files of the shard groups."""
        return {file for file in self._data.glob("node-*/snapshot-*.snap") if int(file.stem.split("-")[1])}

    def close(self) -> None:
        processes: list[subprocess.Popen[Any]] = [*self.running.values(), *self.workers]
        for process in processes:
            process.kill()
            process.communicate()


class Worker:
    """A program that keeps some locks and cycles through others, with the SDK of the given release."""

    def __init__(self, servers: Servers, release: Mapping[str, str], tenant: str = "default", **settings: str) -> None:
        store = servers.store / tenant  # The tokens of different tenants are unrelated.
        store.mkdir(exist_ok=True)
        self._process = subprocess.Popen(
            [sys.executable, WORKER, store], env={**release, **servers.environment, **settings},
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
        )  # fmt: skip
        servers.workers.append(self._process)
        assert self._process.stdout is not None
        assert self._process.stdout.readline() == "ready\n"

    def check(self) -> None:
        """Assert that the program still gets locks, and has seen no error, lost lock or falling token."""
        assert self._process.stdout is not None
        print(file=self._process.stdin, flush=True)
        report = json.loads(self._process.stdout.readline())
        assert report == {"errors": [], "lost": [], "falls": []}, report

    def end(self) -> None:
        self.check()
        self._process.communicate(timeout=30)
        assert self._process.returncode == 0


class Agent(AgentProcess):
    """An agent on a machine whose installed release can be exchanged."""

    def __init__(self, servers: Servers, directory: Path, tree: Path) -> None:
        self._installed = directory / "installed"
        self._installed.symlink_to(tree)
        super().__init__(directory / "agent.sock", env=environment_of(self._installed) | servers.environment)
        self.spawn()
        servers.workers.append(self.process)
        self.wait_until_ready()

    def install(self, tree: Path) -> None:
        """Install the release in ``tree``, and make the agent run it."""
        self._installed.unlink()
        self._installed.symlink_to(tree)
        self.reload()

    def is_ready(self) -> bool:
        is_ready = super().is_ready()
        assert '"level": "error"' not in self.said(), self.said()
        return is_ready
