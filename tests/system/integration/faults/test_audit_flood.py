"""A tenant's audit records fill a real disk. The node keeps running, and keeps the records of the others."""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path

import pytest

import holdfast
from holdfast.cluster import LocalCluster, Shape
from tests.chaos.damage import small_disk
from tests.chaos.faults import Need
from tests.chaos.machine import needs
from tests.shard.node.test_audit_space import check_accounts, kept_by_writer
from tests.support.polling import wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(180), needs(Need.MOUNT)]
NAMES = [f"{number}/".ljust(512, "x") for number in range(8)]


async def break_locks(cluster: LocalCluster, rounds: int) -> None:
    async with holdfast.connect(cluster.url, cluster.api_key) as client:
        for _ in range(rounds):
            calls = (client.force_release(name, reason="stale") for name in NAMES)
            for result in await asyncio.gather(*calls, return_exceptions=True):
                assert isinstance(result, holdfast.NotHeld), "a break must not be refused"


async def create_tenant(cluster: LocalCluster, name: str) -> int:
    """Create a tenant as the operator, and return the sequence number of that record."""
    async with cluster.admin() as admin:
        await admin.create_tenant(name)
        return int((await anext(aiter(admin.audit())))["seq"])


def test_flood_gives_way_when_the_disk_fills_and_a_restart_repeats_nothing(tmp_path: Path) -> None:
    directory = tmp_path / "node-1"
    audit = directory / "audit.jsonl"

    def check_after_creating(name: str, count: int) -> list[dict[str, int]]:
        seq = asyncio.run(create_tenant(cluster, name))
        wait_until(lambda: f"tenant {name}" in audit.read_text(), "the operator's record", 60)
        lines = check_accounts(audit.read_bytes(), seq)
        assert kept_by_writer(lines)["operator"] == count
        return [line for line in lines if "missing" in line]

    with LocalCluster(tmp_path, shape=Shape(1, 1, 1)):
        (directory / "audit.tmp").write_text("left by a crash")
    with small_disk(directory), LocalCluster(tmp_path) as cluster:
        check_after_creating("first", 1)
        while audit.stat().st_size < 3 << 20:
            asyncio.run(break_locks(cluster, 20))
        assert check_after_creating("second", 2) == []
        assert not (directory / "audit.tmp").exists()
        with audit.open("rb") as collector:
            (directory / "other").write_bytes(bytes(shutil.disk_usage(directory).free - (2 << 20)))
            asyncio.run(break_locks(cluster, 5))
            wait_until(lambda: "dropped audit records" in cluster.nodes[1].log.read_text(), "the warning", 60)
            assert shutil.disk_usage(directory).free > 4 << 20, f"{collector} must not keep the space"
        gaps = check_after_creating("third", 3)
        assert gaps
        assert all(gap["dropped"] for gap in gaps)
        logged = [json.loads(line) for line in cluster.nodes[1].log.read_text().splitlines()]
        assert {tenant for line in logged for tenant in line.get("tenants", ())} == {"default"}
        cluster.restart(1)
        cluster.ready()
        assert check_after_creating("fourth", 4) == gaps
