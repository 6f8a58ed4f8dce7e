"""Measure how three large machines settle, and what they cost when idle. Each machine is a loopback address.

The cluster is started with the commands of docs/operations/deploy.md.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import msgspec
import psutil
from rich.table import Table

from holdfast import sync
from holdfast.cluster import Guardian
from holdfast.cluster.forming import free_ports
from holdfast.cluster.status import ClusterStatus, fetch_status
from holdfast_common.protocol.security.tls import client_context
from loadtests.harness.cpu import CpuMeter, MachineMeter
from loadtests.harness.servers import Server
from loadtests.harness.tables import facts
from loadtests.harness.workers import RunFailed

HOLDFAST = str(Path(sys.executable).with_name("holdfast"))
HOSTS = ("127.0.0.31", "127.0.0.32", "127.0.0.33")
ROUTERS = 2
TIMEOUT_S = 300.0
POLL_S = 2.0
QUIET_S = 12.0
"""The time without an election after which the controller has spread the leaders."""
LOCKS_PER_GROUP = 4
CONFIG = """
cluster = "large"
join = "{join}"
join-token-file = "tls/token"
tls-ca = "tls/authority.pem"

[node]
processes = {processes}
tls-cert = "tls/node.pem"
tls-key = "tls/node-key.pem"

[router]
processes = {routers}
listen = "127.0.0.1:{router_port}"
http = ""
grpc = ""
tls-cert = "tls/router.pem"
tls-key = "tls/router-key.pem"
"""


class Settling(msgspec.Struct, frozen=True):
    """The seconds from the start of the services to each stage, and the work until the last."""

    founded_s: float
    replicas_s: float
    leaders_s: float
    elections: int
    """The sum of the groups' Raft terms, which includes the planned transfers of leadership."""
    cpu_s: float


class Idling(msgspec.Struct, frozen=True):
    """The cost of all node services together, with their parents and recorders."""

    cores: float
    memory_mib: float
    syncs_per_s: float
    messages_per_s: float
    elections: int
    router_cores: float
    machine_cores: float


class Machines(msgspec.Struct, frozen=True):
    nodes: int
    groups: int
    tls: bool
    compiled: bool
    settling: Settling
    idle: Idling

    @property
    def table(self) -> Table:
        settling, idle = self.settling, self.idle
        build = f"{'compiled' if self.compiled else 'not compiled'}, {'with' if self.tls else 'without'} TLS"
        results = {
            "seconds until `init` returns": f"{settling.founded_s:.0f}",
            "seconds until all replicas are in place": f"{settling.replicas_s:.0f}",
            "seconds until the last leader is in place": f"{settling.leaders_s:.0f}",
            "CPU seconds of all servers until then": f"{settling.cpu_s:.0f}",
            "elections until then, including planned transfers": f"{settling.elections:,}",
            "idle: elections": f"{idle.elections:,}",
            "idle: % of a core per node": f"{100 * idle.cores / self.nodes:.1f}",
            "idle: % of a core per router": f"{100 * idle.router_cores / ROUTERS:.1f}",
            "idle: resident MiB per node": f"{idle.memory_mib / self.nodes:.0f}",
            "idle: messages/s to a node": f"{idle.messages_per_s / self.nodes:.0f}",
            "idle: journal syncs/s of all nodes": f"{idle.syncs_per_s:.1f}",
            "idle: busy cores, including other programs": f"{idle.machine_cores:.2f}",
        }
        return facts(f"Three machines with {self.nodes} nodes and {self.groups} groups, {build}", results)


class Deployment:
    """Three node services and a router service, whose files are in ``folder``."""

    def __init__(self, folder: Path, processes: int, guardian: Guardian, *, tls: bool) -> None:
        node_port, router_port = free_ports(2)
        join = ",".join(f"{host}:{node_port}" for host in HOSTS)
        config = CONFIG.format(join=join, processes=processes, routers=ROUTERS, router_port=router_port)
        (folder / "holdfast.toml").write_text(config if tls else re.sub(r"(?m)^tls-.*\n", "", config))
        self.folder = folder
        self.variables = {"HOLDFAST_URL": f"{'holdfasts' if tls else 'holdfast'}://127.0.0.1:{router_port}"}
        self.run("certs", "--cluster", "large", "--out", "tls", "--host", "127.0.0.1")
        self._trust = None
        if tls:
            self.variables["HOLDFAST_CA"] = str(folder / "tls" / "authority.pem")
            self._trust = client_context(self.variables["HOLDFAST_CA"])

        def service(name: str, *arguments: str) -> Server:
            return Server([HOLDFAST, *arguments, "--config", "holdfast.toml"], folder / f"{name}.log", guardian)

        self.nodes = [
            service(host, "node", "run", "--data", host, "--advertise", f"{host}:{node_port}") for host in HOSTS
        ]
        self.router = service("router", "router")

    def run(self, *arguments: str) -> str:
        """Run a ``holdfast`` command and return its output. Raise :class:`RunFailed` if it fails."""
        done = subprocess.run(
            [HOLDFAST, *arguments], cwd=self.folder, env=os.environ | self.variables, capture_output=True, text=True,
            timeout=2 * TIMEOUT_S, check=False,
        )  # fmt: skip
        if done.returncode:
            raise RunFailed(f"holdfast {arguments[0]} exited with {done.returncode}: {done.stderr}")
        return done.stdout

    def found(self, groups: int) -> None:
        for service in (*self.nodes, self.router):
            service.start()
        options = "--groups", str(groups), "--out", "large.json", "--timeout", f"{TIMEOUT_S:g}s"
        keys = json.loads(self.run("init", "--config", "holdfast.toml", *options))
        self.variables |= {"HOLDFAST_API_KEY": keys["api_key"], "HOLDFAST_OPERATOR_KEY": keys["operator_key"]}
        self.router.wait_until(lambda: self.router.log.read_text().count('"listening"') >= ROUTERS, TIMEOUT_S)

    def status(self) -> ClusterStatus:
        url, key = self.variables["HOLDFAST_URL"], self.variables["HOLDFAST_OPERATOR_KEY"]
        return fetch_status(url, key, timeout_s=TIMEOUT_S, tls=self._trust)

    def client(self) -> sync.Client:
        return sync.connect(self.variables["HOLDFAST_URL"], self.variables["HOLDFAST_API_KEY"], tls=self._trust)

    def kill(self) -> None:
        services = [service for service in (*self.nodes, self.router) if service.running()]
        processes = _processes(*services)
        for service in services:
            service.kill()
        psutil.wait_procs(processes, POLL_S)


def _processes(*services: Server) -> list[psutil.Process]:
    parents = [psutil.Process(service.pid) for service in services]
    return [each for parent in parents for each in (parent, *parent.children(recursive=True))]


def _cpu_s(*services: Server) -> float:
    return sum(sum(each.cpu_times()[:4]) for each in _processes(*services))


def _elections(status: ClusterStatus) -> int:
    replicas = sorted((each.term, each.group) for node in status.nodes for each in node.groups)
    return sum({group: term for term, group in replicas}.values())


def _polls(what: str) -> Iterator[None]:
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        yield
        time.sleep(POLL_S)
    raise RunFailed(f"{what} within {TIMEOUT_S:g} s")


def _settle(deployment: Deployment, nodes: int, groups: int) -> Settling:
    """Found the cluster, and wait until neither replicas nor leaders move."""
    started = time.monotonic()
    deployment.found(groups)
    founded_s = time.monotonic() - started
    for _ in _polls(f"fewer than {nodes} nodes have joined"):
        layout = json.loads(deployment.run("cluster", "wait", "--json", "--timeout", f"{TIMEOUT_S:g}s"))
        if len(layout["nodes"]) == nodes:
            break
    replicas_s, last = time.monotonic() - started, None
    for _ in _polls("the leaders have not come to rest"):
        elections, now_s = _elections(deployment.status()), time.monotonic() - started
        if last is None or elections != last.elections:
            last = Settling(founded_s, replicas_s, now_s, elections, _cpu_s(*deployment.nodes, deployment.router))
        elif now_s - last.leaders_s >= QUIET_S:
            break
    assert last is not None
    return last


def _idle(deployment: Deployment, seconds: float) -> Idling:
    nodes, routers = _processes(*deployment.nodes), _processes(deployment.router)
    before, started = deployment.status(), time.monotonic()
    meters = CpuMeter(each.pid for each in nodes), CpuMeter(each.pid for each in routers), MachineMeter()
    time.sleep(seconds)
    cores, router_cores, machine_cores = (meter.cores() for meter in meters)
    after, took_s = deployment.status(), time.monotonic() - started
    if not all(node.up for node in (*before.nodes, *after.nodes)):
        raise RunFailed("a node of the idle cluster has not reported its status in time")
    pairs = list(zip(before.nodes, after.nodes, strict=True))
    return Idling(
        cores,
        sum(each.memory_info().rss for each in nodes) / 2**20,
        sum(late.syncs - early.syncs for early, late in pairs) / took_s,
        sum(late.received - early.received for early, late in pairs) / took_s,
        _elections(after) - _elections(before),
        router_cores,
        machine_cores,
    )


def _check(deployment: Deployment, groups: int) -> None:
    """Raise an error unless locks work, ``holdfast status`` succeeds, and no machine has the majority of a group."""
    layout = json.loads(deployment.run("cluster", "show", "--json"))
    hosts = {node["node"]: node["address"].rpartition(":")[0] for node in layout["nodes"]}
    for group in layout["groups"]:
        [(host, count)] = Counter(hosts[node] for node in group["voters"]).most_common(1)
        if 2 * count > len(group["voters"]):
            raise RunFailed(f"{host} has the majority of group {group['group']}")
    with deployment.client() as client:
        for number in range(LOCKS_PER_GROUP * groups):
            with client.lock(f"large/{number}"):
                pass
    deployment.run("status")


def machines(processes: int, groups: int, seconds: float, *, tls: bool) -> Machines:
    """Start three machines with ``processes`` nodes each, let them settle, and measure them idle for ``seconds``."""
    nodes = processes * len(HOSTS)
    with tempfile.TemporaryDirectory(prefix="holdfast-") as folder, contextlib.closing(Guardian()) as guardian:
        deployment = Deployment(Path(folder), processes, guardian, tls=tls)
        try:
            settling, idle = _settle(deployment, nodes, groups), _idle(deployment, seconds)
            _check(deployment, groups)
            compiled = all(node.compiled for node in deployment.status().nodes)
            return Machines(nodes, groups, tls, compiled, settling, idle)
        finally:
            deployment.kill()
