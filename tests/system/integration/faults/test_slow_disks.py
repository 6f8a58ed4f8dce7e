"""Tests the real threads with which nodes wait for slow disks. The simulator covers the other cases."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

import holdfast
from holdfast.cluster import LocalCluster, Shape
from loadtests.harness import slow_node

pytestmark = [pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="macOS syncs with fcntl")]

TTL_S = 10.0
LOCKS = 3000
"""More locks than a router's concurrency limit lets through on slow disks."""


class SlowCluster(LocalCluster):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder / "data", shape=Shape(nodes=3, groups=1))
        self.delay = folder / "delay"
        self.delay.touch()

    def node_prefix(self, number: int) -> list[str]:
        return [sys.executable, slow_node.__file__, str(self.delay)]


@pytest.fixture
def cluster(tmp_path):
    with SlowCluster(tmp_path) as cluster:
        yield cluster


async def test_holder_keeps_thousands_of_locks_while_every_sync_takes_a_second(cluster):
    async with holdfast.connect(cluster.url, cluster.api_key) as client:
        locks = []
        for part in range(10):
            names = (f"job/{part}/{number}" for number in range(LOCKS // 10))
            locks += await asyncio.gather(*(client.lock(name, ttl=TTL_S).acquire() for name in names))
            await asyncio.sleep(TTL_S / 30)  # The disks meet the locks in all phases of a renewal.
        cluster.delay.write_text("1")
        await asyncio.sleep(2 * TTL_S)
        cluster.delay.write_text("")
        assert sum(lock.held for lock in locks) == LOCKS
    logs = [path.read_text() for path in (cluster.directory / "logs").glob("node*.log")]
    assert sum("the disk is slow" in log for log in logs) == 3
