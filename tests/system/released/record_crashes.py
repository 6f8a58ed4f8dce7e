"""``python -m tests.system.released.record_crashes VERSION``: record what this release leaves behind when it is killed.

Run this once for each release. It writes ``crashes/VERSION.tar.xz``, with these contents:

- ``tails``: three nodes whose logs differ. One is behind, and one has acquires that were never committed
- ``paused``, ``exported`` and ``imported``: the same cluster while it gains a group, after each step of a slot move
  that leaves stragglers behind, and carries checkpoints, jobs and the deletion of a tenant
- ``following``: the same cluster with its new group, after the export of a straggler that has become free
- ``exported.backup`` and ``following.backup``: backups from those folders, in which no group has the moving names
- ``expected.json``: the API keys, the grants, the handle of an HTTP session, the marks and the roles of the nodes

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
from itertools import count, islice
from pathlib import Path
from typing import Any

import holdfast
import holdfast.admin
from holdfast_common.protocol.names import slot_of
from tests.support import offline
from tests.support.polling import wait_until

from .crashes import BACKED_UP, CRASHES, FOLLOWING, GATE_TOKEN, HOUR_MS, MOVE_STEPS, NODES, TAIL_NAMES, Cluster
from .record_samples import command, hide_host_name, make_sweep_due, without_owner
from .samples import LAST_SAVE, PORTS, checkpoints_of, jobs_of, reserved_ports

SHOP = 2
"""The number of the first tenant that is created."""
GATES = 1000
"""Enough gates for some of them to be in the slots of any move."""
LOW_SLOTS = 128
"""The first move takes the lowest slots that one group gives up, and so about a sixth of these."""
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


def names_in_low_slots(prefix: str) -> list[str]:
    names = (f"{prefix}/{number}" for number in count())
    return list(islice((name for name in names if slot_of(SHOP, name) < LOW_SLOTS), 24))


async def run_jobs(cluster: Cluster) -> dict[str, Any]:
    """Run jobs that save a checkpoint, and return their states."""
    async with holdfast.connect(cluster.url, cluster.keys["shop"], timeout=60) as client:
        for name in names_in_low_slots("job"):
            async with client.once(name, schedule="@yearly", timezone="UTC") as run:
                await run.save_checkpoint(name)
    async with holdfast.admin.connect(cluster.url, cluster.keys["operator"], timeout=60) as admin:
        return await jobs_of(admin, "job/")


def keep_locks(cluster: Cluster) -> list[dict[str, Any]]:
    """Acquire locks and save their checkpoints. Return the grants."""
    grants = [cluster.post("/v1/acquire", name=name, ttl_ms=HOUR_MS) for name in names_in_low_slots("kept")]
    for grant in grants:
        cluster.post("/v1/checkpoint", lock_id=grant["lock_id"], sequence=LAST_SAVE, data=grant["name"])
    return grants


async def erase_tenant(cluster: Cluster) -> None:
    async with holdfast.admin.connect(cluster.url, cluster.keys["operator"], timeout=60) as admin:
        cluster.keys["erased"] = (await admin.create_tenant("erased")).api_key
        async with holdfast.connect(cluster.url, cluster.keys["erased"], timeout=60) as client:
            await client.offer(*(f"private/{number}" for number in range(10)))
        await admin.suspend_tenant("erased")
        await admin.delete_tenant("erased")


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


def crash_at_step(cluster: Cluster, folder: str) -> list[int]:
    """Wait until the controller has frozen, kill the cluster and write the folder. Return the slots of the move."""
    file = Path("moving.json")
    wait_until(file.exists, f"the controller to log {os.environ['STOP_AT']!r}", 120)
    cluster.close()
    shutil.copytree(cluster.data, folder)
    slots: list[int] = json.loads(file.read_text())
    file.unlink()
    return slots


def crash_during_move(cluster: Cluster) -> dict[str, list[int]]:
    """Write a folder for each step of a move, and return the slots that were moving at each."""
    moving: dict[str, list[int]] = {}
    for step in MOVE_STEPS:
        os.environ["STOP_AT"] = f"{step} slots"
        cluster.start_nodes(*NODES)
        if not moving:
            cluster.start_router()
            cluster.wait_for_equal_digests(3)
            asyncio.run(add_group(cluster))
        moving[step] = crash_at_step(cluster, step)
    return moving


def crash_while_following(cluster: Cluster, straggler: dict[str, Any]) -> None:
    """Let the cluster settle. Then release a straggler's grant, and write the folder ``following``."""
    del os.environ["STOP_AT"]
    cluster.start_nodes(*NODES)
    cluster.start_router()
    wait_until(cluster.replicas, "the router", 90, interval_s=0.2)
    assert asyncio.run(cluster.settled()).settled
    cluster.wait_for_equal_digests(4)
    cluster.kill(*NODES)
    os.environ["STOP_AT"] = "exported slots"
    cluster.start_nodes(*NODES)
    cluster.wait_for_equal_digests(4)
    cluster.post("/v1/release", lock_id=straggler["lock_id"])
    assert crash_at_step(cluster, FOLLOWING) == [slot_of(SHOP, straggler["name"])]


def record() -> dict[str, Any]:
    """Write the crashed clusters into the working directory, and return what they must contain."""
    with closing(form()) as cluster:
        cluster.start_nodes(*NODES)
        cluster.start_router()
        cluster.wait_for_equal_digests(3)
        asyncio.run(create_shop(cluster))
        gates = asyncio.run(set_gates(cluster))
        jobs, kept = asyncio.run(run_jobs(cluster)), keep_locks(cluster)
        saved = [*jobs, *(grant["name"] for grant in kept)]
        checkpoints = asyncio.run(checkpoints_of(cluster.url, cluster.keys["shop"], saved))
        asyncio.run(erase_tenant(cluster))
        expected = {"keys": cluster.keys, "gates": gates, "jobs": jobs, "checkpoints": checkpoints}
        expected |= crash_with_unequal_tails(cluster)
        slots = crash_during_move(cluster)
        follower, *stragglers = (grant for grant in kept if slot_of(SHOP, grant["name"]) in slots["exported"])
        assert stragglers, "the first move must leave several kept names behind"
        crash_while_following(cluster, follower)
    for folder in BACKED_UP:
        command("backup", f"{folder}.backup", *(f"--data={folder}/node-{node}" for node in NODES))
    moving = {step: [name for name in gates if slot_of(SHOP, name) in slots[step]] for step in MOVE_STEPS}
    return expected | {
        "grants": expected["grants"] + kept,
        "moving": moving | {FOLLOWING: [follower["name"]]},
        "stragglers": [grant["name"] for grant in stragglers],
    }


def main(version: str) -> None:
    os.environ["HOLDFAST_NODE_HISTORY_SIZE"] = "0"  # The other samples have history files, which are large.
    with reserved_ports(), tempfile.TemporaryDirectory() as directory, chdir(directory):
        hide_host_name(Path(directory))
        with Path("sitecustomize.py").open("a") as file:
            file.write(STOP_AT_STEP)
        Path("expected.json").write_text(json.dumps(record(), indent=1))
        folders = ("tails", *MOVE_STEPS, FOLLOWING)
        # A test would otherwise meet a sweep only from the next period on.
        make_sweep_due(Path(folder, f"node-{node}") for folder in folders for node in NODES)
        with tarfile.open(CRASHES / f"{version}.tar.xz", "w:xz") as archive:
            for name in (*folders, *(f"{folder}.backup" for folder in BACKED_UP), "expected.json"):
                archive.add(name, filter=without_owner)


if __name__ == "__main__":
    main(sys.argv[1])
