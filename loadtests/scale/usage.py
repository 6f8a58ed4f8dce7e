"""The CPU time and memory of servers and clients, as the operating system reports them."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from typing import ClassVar

import msgspec
import psutil

from holdfast.cluster import LocalCluster
from holdfast_shard.machine import META_GROUP
from loadtests.harness.cpu import CpuMeter, MachineMeter, with_children
from loadtests.harness.leaders import leader_of


class Cores(msgspec.Struct, frozen=True):
    """CPU usage in cores, that is, CPU seconds per elapsed second."""

    clients: float
    router: float
    nodes: float

    @property
    def total(self) -> float:
        return round(self.clients + self.router + self.nodes, 4)


class Usage:
    """The CPU time that a cluster and the processes in ``clients`` have used since this object was created."""

    def __init__(self, cluster: LocalCluster, clients: Iterable[int] = ()) -> None:
        nodes = with_children(node.pid for node in cluster.nodes.values())
        self._meters = [CpuMeter(pids) for pids in (clients, [cluster.router.pid], nodes)]

    def cores(self) -> Cores:
        return Cores(*(round(meter.cores(), 4) for meter in self._meters))

    def us_per(self, count: int) -> float:
        """Return the CPU microseconds of all the processes, divided by ``count``."""
        return round(1e6 * sum(meter.seconds() for meter in self._meters) / count, 1) if count else 0.0


class Idle(msgspec.Struct, frozen=True):
    """The cores that the meta group's leader, the mean other node, the mean router and the whole machine use."""

    meta_leader: float
    node: float
    router: float
    machine: float

    COLUMNS: ClassVar = ("% of a core: meta leader", "other node", "router", "busy cores")

    @classmethod
    def measure(cls, cluster: LocalCluster, routers: list[int], seconds: float) -> Idle:
        nodes = {number: node.pid for number, node in cluster.nodes.items()}
        tiers = [nodes.pop(leader_of(cluster, META_GROUP))], list(nodes.values()), routers
        meters, machine = [CpuMeter(with_children(pids)) for pids in tiers], MachineMeter()
        time.sleep(seconds)
        leader, node, router = (meter.cores() / len(pids) for meter, pids in zip(meters, tiers, strict=True))
        return cls(leader, node, router, machine.cores())

    @property
    def figures(self) -> list[float]:
        """The values of ``COLUMNS``."""
        return [100 * self.meta_leader, 100 * self.node, 100 * self.router, self.machine]


def memory_mib(cluster: LocalCluster) -> dict[str, float]:
    return {name: round(psutil.Process(pid).memory_info().rss / 2**20, 1) for name, pid in cluster.pids.items()}


def own_memory() -> int:
    """Return the resident memory of this process in bytes."""
    return psutil.Process(os.getpid()).memory_info().rss
