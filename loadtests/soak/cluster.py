"""The cluster of a soak: its processes, the replacement of one of its nodes, and its history."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import time
from contextlib import suppress
from os import environ
from pathlib import Path

import psutil

from holdfast.cluster import ClusterError, LocalCluster
from holdfast.errors import HoldfastError
from holdfast_shard.machine import META_GROUP
from loadtests.locust.monitor import Monitor, Watched

from .verdict import History

DOWN_S = 5.0
"""The time between the kill and the start of the replacement, in which the cluster must serve without the node."""
TIMEOUT_S = 120.0
SAMPLED_TENANTS = 20
"""The number of tenants whose history is read."""


class SoakCluster(LocalCluster):
    def __init__(self, *, tls: bool = False, trace_ratio: float | None = None) -> None:
        super().__init__(history_size="1GiB", tls=tls, trace_ratio=trace_ratio)

    def watched(self) -> list[Watched]:
        """Return the running servers with their files, and the nodes' recorders. Raises ``ClusterError``."""
        router = Watched(self.router.name, self.router.pid, (self.router.log,))
        return [router, *map(self._watched_node, self.nodes), *map(self._watched_recorder, self.nodes)]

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
        monitor.add(self._watched_recorder(new))
        members = sorted(node.node for node in self.status(TIMEOUT_S).nodes if node.up)
        if members != sorted(self.nodes):
            raise ClusterError(f"the working nodes must be {sorted(self.nodes)} after the replacement, got {members}")
        return (
            f"node {new} replaced node {lost}, and the cluster settled {time.monotonic() - began:.0f} s after the kill"
        )

    async def history(self, since_ms: int) -> History:
        """Return what the history shows of the time since ``since_ms``. Raises ``HoldfastError``."""
        async with self.admin() as admin:
            tenants = [tenant.id async for tenant in admin.tenants()]
            sample = tenants[:: max(len(tenants) // SAMPLED_TENANTS, 1)][-SAMPLED_TENANTS:]
            found = [await admin.stats(tenant, since_ms=since_ms) for tenant in sample]
            kinds = {event.kind async for event in admin.events(since_ms=since_ms)}
        operations = sum(stats.total.operations for stats in found if stats.total)
        gap_ms = max(sum(gap.to_ms - gap.from_ms for gap in stats.gaps) for stats in found)
        return History(len(sample), operations, gap_ms / 1000, "members" in kinds)

    def save_logs(self, out: Path, agent_log: Path) -> None:
        shutil.copytree(self.directory / "logs", out / "logs", dirs_exist_ok=True)
        shutil.copy(agent_log, out / "logs")

    def troubles(self, out: Path) -> list[str]:
        """Describe the replicas that differ, and the tracebacks in the logs that were saved to ``out``."""
        try:
            found = [f"replicas diverged: {each}" for each in self.status(TIMEOUT_S).diverged()]
        except HoldfastError as error:
            found = [f"the router gave no status: {error}"]
        logs = sorted((out / "logs").iterdir())
        return found + [f"{log.name} has a traceback" for log in logs if b"Traceback" in log.read_bytes()]

    def _watched_recorder(self, number: int) -> Watched:
        node, deadline = self.nodes[number], time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            for child in psutil.Process(node.pid).children():
                with suppress(psutil.Error):  # A child that writes a snapshot has ended.
                    if "holdfast_shard.recorder.launch" in child.cmdline():
                        return Watched(f"recorder {number}", child.pid)
            time.sleep(0.1)
        raise ClusterError(f"{node.name} has not started a recorder")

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
