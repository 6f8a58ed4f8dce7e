"""Run a cluster with the build on PYTHONPATH: ``python -m loadtests.interfaces.cluster GROUPS [--tls]``.

The nodes keep history as by default. ``--no-history`` turns it off.

The process prints a line of JSON with the cluster's addresses and processes. It then prints the number of log entries
for each line of standard input, and stops the cluster at the end of the input.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

import holdfast
from holdfast.cluster import LocalCluster, Shape
from loadtests.harness.leaders import BALANCED_S, leader_of, log_entries

STARTS_MAX = 20
START_TIMEOUT_S = 120.0


class Cluster(LocalCluster):
    def node_arguments(self, number: int) -> list[str]:
        history = ["--history-size", "0"] if "--no-history" in sys.argv else []
        return ["--keep-leaders", *history] if self.shape.groups == 2 else history


def serve(cluster: LocalCluster) -> None:
    is_compiled = "__mypyc" in Path(f"/proc/{cluster.router.pid}/maps").read_text()
    facts = {"environment": cluster.environment, "pids": cluster.pids, "is_compiled": is_compiled}
    print(json.dumps(facts | {"build": str(Path(holdfast.__file__).parents[1])}), flush=True)
    for _ in sys.stdin:
        print(log_entries(cluster), flush=True)


def main() -> None:
    """Serve once the cluster has placed its leaders.

    With two groups, start clusters until their leaders differ, because one node would share its syncs between them.
    """
    groups = int(sys.argv[1])
    for _ in range(STARTS_MAX):
        cluster = Cluster(shape=Shape(groups=groups), tls="--tls" in sys.argv)
        cluster.start(START_TIMEOUT_S)
        try:
            if groups != 2:
                time.sleep(BALANCED_S)  # The controller spreads the leaders meanwhile.
                cluster.ready(START_TIMEOUT_S)
            elif leader_of(cluster, 1) == leader_of(cluster, 2):
                continue
            serve(cluster)
            return
        finally:
            cluster.stop()
    sys.exit(f"one node led both groups in all {STARTS_MAX} clusters that were started")


if __name__ == "__main__":
    main()
