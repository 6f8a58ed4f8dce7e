"""Run a local cluster of real node and router processes, and inject faults into it.

``holdfast up``, the tests and the benchmarks all start their servers through this package. It runs them as ``python -m
holdfast_shard`` and ``python -m holdfast_router`` and imports none of their code.
"""

from __future__ import annotations

from importlib import import_module as _import_module
from typing import TYPE_CHECKING

from .forming import ClusterError, Shape
from .guardian_client import Guardian
from .server_process import ServerProcess

if TYPE_CHECKING:
    from .local import LocalCluster
    from .status import ClusterStatus, GroupStatus, NodeStatus, fetch_status
else:

    def __getattr__(name: str) -> object:
        """Import the larger modules on demand, because ``holdfast lock`` needs only the guardian."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(_import_module(".local" if name == "LocalCluster" else ".status", __name__), name)

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})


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
