"""The CPU time and memory of servers and clients, as the operating system reports them."""

from __future__ import annotations

import os
import time
from typing import ClassVar

import msgspec
import psutil

from holdfast.cluster import LocalCluster
from holdfast_shard.machine import META_GROUP
from loadtests.harness.cpu import CpuMeter, MachineMeter, with_children
from loadtests.harness.leaders import leader_of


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
