"""A deleted tenant's names, metadata and checkpoints leave the files of real nodes."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path

import pytest

import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from tests.support.polling import wait_until

PERIOD_S = 8 * 3600
CLOCK = """
import os, time
read = time.time
time.time = lambda: read() + os.stat({path!r}).st_size
"""


def files_with(directory: Path, text: str) -> list[str]:
    found = []
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError, IsADirectoryError):
            if text.encode() in path.read_bytes():
                found.append(str(path.relative_to(directory)))
    return found


async def create(cluster: LocalCluster) -> str:
    async with cluster.admin() as admin:
        return (await admin.create_tenant("shop", plan="unlimited")).api_key


async def delete(cluster: LocalCluster) -> None:
    async with cluster.admin() as admin:
        await admin.break_lock("audited", "shop")
        await admin.suspend_tenant("shop")
        await admin.delete_tenant("shop")


def test_deleted_tenant_leaves_the_files_of_idle_restarted_and_absent_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    offset, data = tmp_path / "offset", tmp_path / "data"
    offset.touch()
    (tmp_path / "sitecustomize.py").write_text(CLOCK.format(path=str(offset)))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with LocalCluster(data, shape=Shape(3, 2, 3), history_size=0) as cluster:
        with holdfast.sync.connect(cluster.url, cluster.api_key) as other, other.lock("stays") as lock:
            lock.save_checkpoint("kept")
        with holdfast.sync.connect(cluster.url, asyncio.run(create(cluster))) as client:
            for number in range(8):
                with client.lock(f"secret-name/{number}", metadata="secret-metadata") as lock:
                    lock.save_checkpoint("secret-checkpoint")
            held = [client.try_lock(name, ttl=86_400) for name in ("audited", "secret-held")]
            assert all(held)
            wait_until(lambda: len(files_with(data, "secret-held")) == 3, "the entry to reach all nodes")
            cluster.kill(3)
            asyncio.run(delete(cluster))

        # The period ends while two of the nodes are down.
        cluster.kill(2)
        os.truncate(offset, PERIOD_S)
        cluster.restart(2)
        cluster.restart(3)
        wait_until(lambda: not files_with(data, "secret-"), "the sweeps", 30, interval_s=0.2)

        assert len([name for name in files_with(data, "audited") if name.endswith("audit.jsonl")]) == 3
        for node in cluster.nodes:
            cluster.restart(node)
        with holdfast.sync.connect(cluster.url, cluster.api_key) as other, other.lock("stays", wait=20) as lock:
            assert lock.load_checkpoint() == b"kept"
