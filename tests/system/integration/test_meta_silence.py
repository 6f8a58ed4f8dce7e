"""While the meta group is down, new clients are rejected and existing holders keep their locks."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

import holdfast
from holdfast.cluster import LocalCluster, Shape
from holdfast.errors import HoldfastError, Unavailable
from holdfast.protocol.names import slot_of

from .running import holdfast as command

SILENCE_S = 1.5
TTL_S = 2.0


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    """Yield a cluster with the meta group on nodes 1 to 3, and group 4 only on node 4."""
    with LocalCluster(shape=Shape(nodes=4, groups=4, replicas=1)) as cluster:
        yield cluster


@contextlib.contextmanager
def router(formation: Path) -> Iterator[str]:
    process = subprocess.Popen(
        [sys.executable, "-m", "holdfast_router", "--formation", str(formation), "--listen", "127.0.0.1:0",
         "--meta-silence", str(SILENCE_S)],
        stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True,
    )  # fmt: skip
    assert process.stdout is not None
    with process.stdout:
        try:
            yield f"holdfast://{json.loads(process.stdout.readline())['address']}"
        finally:
            process.terminate()
            assert process.wait(10) == 0


def in_group(formation: Path, group: int) -> Iterator[str]:
    """Yield lock names of tenant 1 that belong to ``group``."""
    slots = base64.b64decode(json.loads(formation.read_text())["slots"])
    for at in range(100_000):
        slot = slot_of(1, f"name/{at}")
        if int.from_bytes(slots[2 * slot : 2 * slot + 2], "little") == group:
            yield f"name/{at}"


async def test_holders_can_renew_and_release_while_meta_group_is_down(cluster: LocalCluster) -> None:
    names = in_group(cluster.formation, 4)
    with router(cluster.formation) as url:
        async with holdfast.connect(url, cluster.api_key, timeout=1.0) as client:
            kept = await client.lock(next(names), ttl=TTL_S).acquire()
            given_back = await client.lock(next(names), ttl=TTL_S).acquire()
            for node in (1, 2):
                cluster.kill(node)
            async with asyncio.timeout(20):
                while True:
                    with contextlib.suppress(Unavailable):
                        async with holdfast.connect(url, cluster.api_key, timeout=0.2):
                            await asyncio.sleep(0.05)
                            continue
                    break
            with pytest.raises(Unavailable, match="lost the meta group"):
                await client.lock(next(names)).acquire()
            settings = {**os.environ, **cluster.environment, "HOLDFAST_URL": url}
            status = await asyncio.to_thread(command, "status", environment=settings)
            assert (status.returncode, "node 1 at" in status.stderr) == (1, True), status.stderr
            async with httpx.AsyncClient(base_url=cluster.http_url) as http:
                assert (await http.get("/readyz")).status_code == 200, "holders are served"
                assert (await http.get("/readyz?whole=1")).status_code == 503
                operator = {"authorization": f"Bearer {cluster.operator_key}"}
                metrics = (await http.get("/metrics", headers=operator)).text
                assert re.findall(r'holdfast_node_up\{node="(\d)"\} 0', metrics) == ["1", "2"]
            # Longer than its lease: it was kept alive all the while.
            await asyncio.sleep(1.5 * TTL_S)
            assert kept.held
            assert (await client.get(kept.name)).holders
            await given_back.release()
            assert not (await client.get(given_back.name)).holders
            for node in (1, 2):
                await asyncio.to_thread(cluster.restart, node)
            async with asyncio.timeout(20):
                while True:
                    with contextlib.suppress(HoldfastError):
                        await client.lock(next(names)).acquire()
                        break
            assert kept.held
