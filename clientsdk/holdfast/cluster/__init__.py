"""Run a local cluster of real node and router processes, and inject faults into it.

``holdfast up``, the tests and the benchmarks all start their servers through this package. It runs them as ``python -m
holdfast_shard`` and ``python -m holdfast_router`` and imports none of their code.
"""

from __future__ import annotations

from .forming import ClusterError, Shape
from .guardian_client import Guardian
from .local import LocalCluster
from .server_process import ServerProcess
from .status import ClusterStatus, GroupStatus, NodeStatus, fetch_status

__all__ = [
    "ClusterError",
    "ClusterStatus",
    "GroupStatus",
    "Guardian",
    "LocalCluster",
    "NodeStatus",
    "ServerProcess",
    "Shape",
    "fetch_status",
]
