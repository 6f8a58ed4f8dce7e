"""Run a cluster with the build on PYTHONPATH: ``python -m loadtests.interfaces.cluster [--tls]``.

The nodes keep history as by default. ``--no-history`` turns it off, which needs release 0.7.0 or later.

The process prints a line of JSON with the cluster's addresses and processes. It then prints the number of log entries
for each line of standard input, and stops the cluster at the end of the input. It needs only what release 0.5.0 offers.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import holdfast
from holdfast.cluster import LocalCluster, Shape
from loadtests.harness.leaders import leader_of, log_entries

STARTS_MAX = 20
START_TIMEOUT_S = 120.0


class SteadyCluster(LocalCluster):
    def node_arguments(self, number: int) -> list[str]:
        return ["--keep-leaders", *(["--history-size", "0"] if "--no-history" in sys.argv else [])]


def serve(cluster: LocalCluster) -> None:
    is_compiled = "__mypyc" in Path(f"/proc/{cluster.router.pid}/maps").read_text()
    facts = {"environment": cluster.environment, "pids": cluster.pids, "is_compiled": is_compiled}
    print(json.dumps(facts | {"build": str(Path(holdfast.__file__).parents[1])}), flush=True)
    for _ in sys.stdin:
        print(log_entries(cluster), flush=True)


def main() -> None:
    """Start clusters until the two groups have different leaders. One node would share its syncs between them."""
    for _ in range(STARTS_MAX):
        cluster = SteadyCluster(shape=Shape(groups=2), tls="--tls" in sys.argv)
        cluster.start(START_TIMEOUT_S)
        try:
            if leader_of(cluster, 1) != leader_of(cluster, 2):
                serve(cluster)
                return
        finally:
            cluster.stop()
    sys.exit(f"one node led both groups in all {STARTS_MAX} clusters that were started")


if __name__ == "__main__":
    main()
