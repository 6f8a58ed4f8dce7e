"""``python -m tests.system.released.record_crashes VERSION``: record what this release leaves behind when it is killed.

Run this once for each release. It writes ``crashes/VERSION.tar.xz``, with these contents:

- ``tails``: three nodes whose logs differ. One is behind, and one has acquires that were never committed
- ``paused``, ``exported`` and ``imported``: the same cluster while it gains a group, after each step of a slot move
- ``exported.backup``: a backup from the directories in ``exported``, in which no group owns the moving slots
- ``expected.json``: the API keys, the grants, the handle of an HTTP session, the gates and the roles of the nodes

0.1.0 and 0.4.0 cannot move slots, so their files have only ``tails``. Their nodes ran with a threshold for snapshots
of 1 KiB instead of 64 MiB, so that these small directories have snapshots too.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import sys
import tarfile
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir, closing
from pathlib import Path
from typing import Any

import holdfast
import holdfast.admin
from holdfast_common.protocol.names import slot_of
from tests.support import offline
from tests.support.polling import wait_until

from .crashes import CRASHES, GATE_TOKEN, HOUR_MS, MOVE_STEPS, NODES, TAIL_NAMES, Cluster
from .record_samples import command, hide_host_name, without_owner
from .samples import PORTS, reserved_ports

SHOP = 2
"""The number of the first tenant that is created."""
GATES = 1000
"""Enough gates for some of them to be in the slots of any move."""
STOP_AT_STEP = """
import json, logging, os, signal
handle = logging.Logger.handle
def stop_at_step(logger, record):
    if record.msg == os.environ.get("STOP_AT") and record.slots:
        with open("moving.tmp", "w") as file:
            json.dump(record.slots, file)
        os.rename("moving.tmp", "moving.json")
        os.kill(os.getpid(), signal.SIGSTOP)
    handle(logger, record)
logging.Logger.handle = stop_at_step
"""
"""Code that freezes the controller's node when it logs a step of a move, and so before it takes the next step."""


def form() -> Cluster:
    """Write the directories of a new cluster."""
    addresses = ",".join(f"127.0.0.1:{port}" for port in PORTS[: len(NODES)])
    formed = offline.form("--nodes", addresses, "--out", "live")
    return Cluster(Path("live"), {"operator": formed["operator_key"]})


async def create_shop(cluster: Cluster) -> None:
    async with holdfast.admin.connect(cluster.url, cluster.keys["operator"], timeout=60) as admin:
        cluster.keys["shop"] = (await admin.create_tenant("shop", display="Shop")).api_key
        for number in range(10):
            await admin.create_key("shop", name=f"reports-{number}", role="read")


async def set_gates(cluster: Cluster) -> list[str]:
    names = [f"gate/{number}" for number in range(GATES)]
    async with holdfast.connect(cluster.url, cluster.keys["shop"], timeout=60) as client:
        await asyncio.gather(*(client.gate(name, GATE_TOKEN) for name in names))
    return names


async def add_group(cluster: Cluster) -> None:
    async with holdfast.admin.connect(cluster.url, cluster.keys["operator"], timeout=60) as admin:
        await admin.set_cluster(groups=3)


def acquire(cluster: Cluster, prefix: str, **options: object) -> list[dict[str, Any]]:
    return [cluster.post("/v1/acquire", name=f"{prefix}/{number}", **options) for number in range(10)]


def tail_of(data: Path, node: int) -> list[str]:
    """Return the names of the last acquires that are in the node's journal."""
    journal = b"".join(file.read_bytes() for file in data.glob(f"node-{node}/journal-*"))
    return [name for name in TAIL_NAMES if name.encode() in journal]


def crash_with_unequal_tails(cluster: Cluster) -> dict[str, Any]:
    """Write the folder ``tails``, and return what its clients know."""
    session = cluster.post("/v1/sessions", status=201, ttl_ms=HOUR_MS)["session"]
    grants = acquire(cluster, "early", ttl_ms=HOUR_MS) + acquire(cluster, "session", session=session)
    (ahead,) = (node for node, each in cluster.wait_for_equal_digests(3) if (each.group, each.role) == (1, "leader"))
    behind, middle = sorted(set(NODES) - {ahead})
    cluster.kill(behind)
    wait_until(
        lambda: sum(each.role == "leader" and each.ready for node, each in cluster.replicas() if node != behind) == 3,
        "new leaders",
        60,
        interval_s=0.2,
    )
    grants += acquire(cluster, "late", ttl_ms=HOUR_MS)
    cluster.running[middle].send_signal(signal.SIGSTOP)
    with ThreadPoolExecutor(len(TAIL_NAMES)) as pool, closing(cluster):
        for name in TAIL_NAMES:
            pool.submit(cluster.post_once, "/v1/acquire", name=name, ttl_ms=HOUR_MS)
        wait_until(lambda: tail_of(cluster.data, ahead), "the leader to log an acquire")
    assert not tail_of(cluster.data, middle), "the logs must have unequal tails"
    shutil.copytree(cluster.data, "tails")
    nodes = {"ahead": ahead, "middle": middle, "behind": behind}
    return {"session": session, "grants": grants, "nodes": nodes, "tail": tail_of(cluster.data, ahead)}


def crash_during_move(cluster: Cluster, gates: list[str]) -> dict[str, list[str]]:
    """Write a folder for each step of a move, and return the gates that were moving at each."""
    moving, file = {}, Path("moving.json")
    for step in MOVE_STEPS:
        os.environ["STOP_AT"] = f"{step} slots"
        cluster.start_nodes(*NODES)
        if not moving:
            cluster.start_router()
            cluster.wait_for_equal_digests(3)
            asyncio.run(add_group(cluster))
        wait_until(file.exists, f"the controller to have {step} slots", 120)
        cluster.close()
        shutil.copytree(cluster.data, step)
        slots = json.loads(file.read_text())
        file.unlink()
        moving[step] = [name for name in gates if slot_of(SHOP, name) in slots]
    command("backup", "exported.backup", *(f"--data=exported/node-{node}" for node in NODES))
    return moving


def record() -> dict[str, Any]:
    """Write the crashed clusters into the working directory, and return what they must contain."""
    with closing(form()) as cluster:
        cluster.start_nodes(*NODES)
        cluster.start_router()
        cluster.wait_for_equal_digests(3)
        asyncio.run(create_shop(cluster))
        gates = asyncio.run(set_gates(cluster))
        expected = {"keys": cluster.keys, "gates": gates, **crash_with_unequal_tails(cluster)}
        return expected | {"moving": crash_during_move(cluster, gates)}


def main(version: str) -> None:
    os.environ["HOLDFAST_NODE_HISTORY_SIZE"] = "0"  # The other samples have history files, which are large.
    with reserved_ports(), tempfile.TemporaryDirectory() as directory, chdir(directory):
        hide_host_name(Path(directory))
        with Path("sitecustomize.py").open("a") as file:
            file.write(STOP_AT_STEP)
        Path("expected.json").write_text(json.dumps(record(), indent=1))
        with tarfile.open(CRASHES / f"{version}.tar.xz", "w:xz") as archive:
            for name in ("tails", *MOVE_STEPS, "exported.backup", "expected.json"):
                archive.add(name, filter=without_owner)


if __name__ == "__main__":
    main(sys.argv[1])
