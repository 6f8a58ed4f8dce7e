"""The faults of the zone check. The clients are on the hub, outside all zones, so guarantee 8 covers every holder."""

from __future__ import annotations

import itertools
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from holdfast.cluster import ServerProcess
from loadtests.harness.relays import HUB
from loadtests.harness.zones import NODE_HOSTS, ROUTER_HOSTS, ZONES, ZonedCluster, hosts_in

from .scene import FaultFailed
from .steady import OUTAGE_S, PATIENCE_S

DNS_CACHE_S: Final = 30.0
"""The time for which a name still leads to a node's old address, as in Kubernetes."""


@dataclass(frozen=True, slots=True)
class ZoneFault:
    name: str
    act: Callable[[ZonedCluster], None]
    """The function that causes the fault and returns after the repair."""
    leading: str = ""
    """The zone whose node must lead a lock group for the fault to matter."""


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        if time.monotonic() > deadline:
            raise FaultFailed(f"waited {PATIENCE_S:g} s for {what}")
        time.sleep(0.2)


def _cut(these: Iterable[int], those: Iterable[int], cluster: ZonedCluster) -> None:
    links = [*itertools.product(these, those), *itertools.product(those, these)]
    for link in links:
        cluster.relays.cut(*link)
    time.sleep(OUTAGE_S)
    for link in links:
        cluster.relays.mend(*link)


def _move_nodes(cluster: ZonedCluster) -> None:
    """Restart each node at a new address, which it announces. The old address stays silent."""
    for zone, node in cluster.nodes.items():
        _stop(node)
        cluster.relays.hide(cluster.node_addresses[zone])
        node.arguments = cluster.assign_address(zone)
        _start_node(cluster, zone)


def _move_nodes_behind_dns(cluster: ZonedCluster) -> None:
    """Restart each node under a name that still leads to its old address. It can connect, but cannot be reached."""
    caches = []
    try:
        for zone, node in cluster.nodes.items():
            _stop(node)
            cluster.relays.hide(cluster.node_addresses[zone])
            caches.append(threading.Timer(DNS_CACHE_S, cluster.relays.reveal, [cluster.node_addresses[zone]]))
            caches[-1].start()
            _start_node(cluster, zone)
    finally:
        for cache in caches:
            cache.join()


def _move_routers(cluster: ZonedCluster) -> None:
    """Restart each router under a name that leads to its old address until just before the next router stops."""
    for zone, router in cluster.routers.items():
        _stop(router)
        for address in cluster.relayed[zone].values():
            cluster.relays.hide(address)
        router.arguments = cluster.router_arguments(zone)
        router.start()
        time.sleep(OUTAGE_S)
        cluster.ready()
        for address in cluster.relayed[zone].values():
            cluster.relays.reveal(address)


def _stop(server: ServerProcess) -> None:
    server.signal(signal.SIGTERM)
    if (code := server.wait(time.monotonic() + PATIENCE_S)) != 0:
        raise FaultFailed(f"{server.name} must exit with code 0, got {code}{server.log_tail()}")


def _start_node(cluster: ZonedCluster, zone: str) -> None:
    """Start a node and wait only for its readiness probe, as a rolling update does."""

    def is_ready() -> bool:
        with suppress(OSError), socket.create_connection(cluster.ready_addresses[zone].split(":"), 1):
            return True
        return False

    cluster.nodes[zone].start()
    cluster.nodes[zone].await_listening(time.monotonic() + PATIENCE_S)
    wait_until(is_ready, f"node {zone} to be ready")


def _faults() -> Iterator[ZoneFault]:
    yield ZoneFault("restart-nodes-stale-dns", _move_nodes_behind_dns)
    yield ZoneFault("restart-nodes", _move_nodes)
    yield ZoneFault("restart-routers", _move_routers)
    for zone, following in itertools.pairwise(ZONES + ZONES[0]):
        node, inside = [NODE_HOSTS[zone]], hosts_in(zone)
        outside = [host for other in ZONES if other != zone for host in hosts_in(other)]
        cuts = {
            f"node-{zone}/node-{following}": (node, [NODE_HOSTS[following]]),
            **{f"router-{other}/node-{zone}": ([ROUTER_HOSTS[other]], node) for other in ZONES},
            f"clients/router-{zone}": ([HUB], [ROUTER_HOSTS[zone]]),
            f"zone-{zone}/zone-{following}": (inside, hosts_in(following)),
            f"zone-{zone}/servers": (inside, outside),
            f"zone-{zone}/all": (inside, [*outside, HUB]),
        }
        for name, sides in cuts.items():
            yield ZoneFault(name, partial(_cut, *sides), zone)


ZONE_FAULTS: Final = {fault.name: fault for fault in _faults()}
