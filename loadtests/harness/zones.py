"""A cluster in three zones, each with a node and a router, which are connected by relays."""

from __future__ import annotations

import itertools
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, Self

from holdfast._transport.url import parse_url
from holdfast.cluster import ClusterError, ClusterStatus, Guardian, ServerProcess, Shape
from holdfast.cluster.forming import form_cluster
from holdfast.cluster.status import fetch_status
from holdfast.errors import HoldfastError

from .relays import Relays, free_address

ZONES: Final = "abc"
NODE_HOSTS: Final = {"a": 1, "b": 2, "c": 3}
"""The host of each zone's node, which is also the node's number."""
ROUTER_HOSTS: Final = {"a": 4, "b": 5, "c": 6}
INTERFACES: Final = {"sdk": "--listen", "http": "--http", "grpc": "--grpc", "resp": "--resp"}
START_S: Final = 90.0


def hosts_in(zone: str) -> tuple[int, int]:
    return NODE_HOSTS[zone], ROUTER_HOSTS[zone]


def separate_zones(relays: Relays, round_trip_ms: float, megabits: float = 0, jitter: float = 0) -> None:
    """Apply :meth:`Relays.shape` to every link between two zones."""
    for one, other in itertools.combinations(ZONES, 2):
        for hosts in itertools.product(hosts_in(one), hosts_in(other)):
            relays.shape(*hosts, round_trip_ms, megabits, jitter)


class ZonedCluster:
    """The servers, which run inside a ``with`` block. All dictionaries have zones as their keys."""

    def __init__(self, directory: Path, relays: Relays, groups: int = 3, router_zones: str = ZONES) -> None:
        self.directory, self.relays, self.groups = directory, relays, groups
        self.nodes: dict[str, ServerProcess] = {}
        self.routers: dict[str, ServerProcess] = {}
        self.node_addresses: dict[str, str] = {}
        """The addresses that the nodes advertise."""
        self.ready_addresses = {zone: free_address() for zone in ZONES}
        """The nodes' readiness probes."""
        self.direct = {zone: {name: free_address() for name in INTERFACES} for zone in router_zones}
        """The routers' addresses for each interface, which bypass the relays."""
        self.relayed = {
            zone: {name: relays.expose(ROUTER_HOSTS[zone], address) for name, address in addresses.items()}
            for zone, addresses in self.direct.items()
        }
        """The routers' addresses for clients that the network should affect."""

    def __enter__(self) -> Self:
        node_arguments = {zone: self.assign_address(zone) for zone in ZONES}
        known = form_cluster(self.directory, Shape(len(ZONES), self.groups), list(self.node_addresses.values()))
        self.api_key, self.operator_key = known.api_key, known.operator_key
        self._formation = self.directory / known.formation
        (self.directory / "logs").mkdir(exist_ok=True)
        with ExitStack() as self._running:
            self.guardian = Guardian()
            self._running.callback(self.guardian.close)
            for zone, arguments in node_arguments.items():
                self.nodes[zone] = self.spawn(f"node-{zone}", NODE_HOSTS[zone], arguments)
            for zone in self.direct:
                self.routers[zone] = self.spawn(f"router-{zone}", ROUTER_HOSTS[zone], self.router_arguments(zone))
            for server in (*self.nodes.values(), *self.routers.values()):
                server.await_listening(time.monotonic() + START_S)
            self.ready()
            self._running = self._running.pop_all()
        return self

    def __exit__(self, *error: object) -> None:
        self._running.close()

    def spawn(self, name: str, host: int, arguments: list[str]) -> ServerProcess:
        """Start ``python -m ARGUMENTS`` on a host. The process is killed with the cluster."""
        log = self.directory / "logs" / f"{name}.log"
        process = ServerProcess(name, arguments, log, self.guardian, self.relays.prefix(host))
        self._running.callback(process.kill)
        process.start()
        return process

    def assign_address(self, zone: str) -> list[str]:
        """Give a node a new address, and return the arguments with which it must start."""
        host = NODE_HOSTS[zone]
        listen, self.node_addresses[zone] = self.relays.add_port(host)
        places = ["--listen", listen, "--advertise", self.node_addresses[zone], "--ready", self.ready_addresses[zone]]
        return ["holdfast_shard", "node", "--data", str(self.directory / f"node-{host}"), "--zone", zone, *places]

    def router_arguments(self, zone: str) -> list[str]:
        """Return a router's arguments, with the nodes' current addresses."""
        places = [word for name, option in INTERFACES.items() for word in (option, self.direct[zone][name])]
        nodes = ",".join(self.node_addresses.values())
        return ["holdfast_router", "--formation", str(self._formation), "--join", nodes, *places]

    def url(self, zone: str) -> str:
        """Return the URL of a router for a client right beside it."""
        return f"holdfast://{self.direct[zone]['sdk']}"

    def status(self, zone: str) -> ClusterStatus:
        return fetch_status(parse_url(self.url(zone)), self.operator_key, timeout_s=10)

    def ready(self, timeout_s: float = START_S) -> None:
        """Wait until every router reaches all nodes and knows all leaders. Raises :class:`ClusterError`."""
        deadline = time.monotonic() + timeout_s
        for zone, router in self.routers.items():
            while not self._is_whole(zone):
                if time.monotonic() > deadline:
                    raise ClusterError(f"{router.name} was not ready within {timeout_s:g} s{router.log_tail()}")
                time.sleep(0.2)

    def _is_whole(self, zone: str) -> bool:
        with suppress(HoldfastError):
            status = self.status(zone)
            return len(status.leaders()) > self.groups and all(node.up for node in status.nodes)
        return False
