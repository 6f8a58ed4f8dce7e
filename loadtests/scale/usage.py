"""Processor time and memory of servers and clients, as the operating system counts them."""

from __future__ import annotations

import os
from collections.abc import Iterable

import msgspec
import psutil

from holdfast.cluster import LocalCluster
from loadtests.harness.cpu import CpuMeter


class Cores(msgspec.Struct, frozen=True):
    """Processor seconds for each second that passed."""

    clients: float
    router: float
    nodes: float

    @property
    def total(self) -> float:
        return round(self.clients + self.router + self.nodes, 4)


class Usage:
    """Of a cluster's processes and of ``clients`` (process ids), from when it was made."""

    def __init__(self, cluster: LocalCluster, clients: Iterable[int] = ()) -> None:
        nodes = [node.pid for node in cluster.nodes.values()]
        self._meters = [CpuMeter(pids) for pids in (clients, [cluster.router.pid], nodes)]

    def cores(self) -> Cores:
        return Cores(*(round(meter.cores(), 4) for meter in self._meters))

    def us_per(self, count: int) -> float:
        """Processor microseconds of all of them for each of ``count`` things that were done meanwhile."""
        return round(1e6 * sum(meter.seconds() for meter in self._meters) / count, 1) if count else 0.0


def memory_mib(cluster: LocalCluster) -> dict[str, float]:
    return {name: round(psutil.Process(pid).memory_info().rss / 2**20, 1) for name, pid in cluster.pids.items()}


def own_memory() -> int:
    """Bytes of this process that are in memory."""
    return psutil.Process(os.getpid()).memory_info().rss
