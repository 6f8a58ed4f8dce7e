"""The cluster of a soak, and the replacement of one of its nodes."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import time
from os import environ
from pathlib import Path

from holdfast.cluster import ClusterError, LocalCluster
from holdfast_shard.machine import META_GROUP
from loadtests.locust.monitor import Monitor, Watched

SMALL_SEGMENTS_NODE = Path(__file__).parents[1] / "harness" / "small_segments_node.py"
DOWN_S = 5.0
"""The time between the kill and the start of the replacement, in which the cluster must serve without the node."""
TIMEOUT_S = 120.0


class SoakCluster(LocalCluster):
    """A local cluster whose journals have segments of ``segment_bytes``."""

    def __init__(self, segment_bytes: int) -> None:
        super().__init__()
        self._segment_bytes = segment_bytes

    def node_prefix(self, number: int) -> list[str]:
        return [sys.executable, str(SMALL_SEGMENTS_NODE), str(self._segment_bytes)]

    def watched(self) -> list[Watched]:
        """Return the running servers with their files."""
        return [Watched(self.router.name, self.router.pid, (self.router.log,)), *map(self._watched_node, self.nodes)]

    def replace_node(self, monitor: Monitor) -> str:
        """Kill the controller's node, delete its data, and replace it as docs/operations/recovery.md describes.

        Return a description of the change. Raises ``ClusterError``.
        """
        began, lost = time.monotonic(), self.status(TIMEOUT_S).leaders().get(META_GROUP, min(self.nodes))
        self.kill(lost)
        shutil.rmtree(self._data_of(lost))
        time.sleep(DOWN_S)
        token = json.loads(self._holdfast("node", "token", "--json"))["token"]
        new = self.add_node(token, replaces=lost, timeout_s=TIMEOUT_S)
        monitor.add(self._watched_node(new))
        self._holdfast("cluster", "wait", "--timeout", f"{TIMEOUT_S:g}s")
        members = sorted(node.node for node in self.status(TIMEOUT_S).nodes if node.up)
        if members != sorted(self.nodes):
            raise ClusterError(f"the working nodes must be {sorted(self.nodes)} after the replacement, got {members}")
        return (
            f"node {new} replaced node {lost}, and the cluster settled {time.monotonic() - began:.0f} s after the kill"
        )

    def _watched_node(self, number: int) -> Watched:
        node = self.nodes[number]
        return Watched(node.name, node.pid, (self._data_of(number), node.log))

    def _data_of(self, number: int) -> Path:
        return self.directory / self._local_nodes()[number].name

    def _holdfast(self, *words: str) -> str:
        """Run a command as the operator, and return its output."""
        command = [str(Path(sys.executable).with_name("holdfast")), *words]
        try:
            done = subprocess.run(
                command,
                env=environ | self.environment,
                capture_output=True,
                text=True,
                timeout=2 * TIMEOUT_S,
                check=True,
            )
        except subprocess.SubprocessError as error:
            raise ClusterError(f"holdfast {' '.join(words)} failed: {getattr(error, 'stderr', '') or error}") from None
        return done.stdout
