"""``holdfast bench --mode bulk`` against a real cluster, with and without planted faults."""

from __future__ import annotations

import asyncio
import json
import os
from pathlib import Path

import pytest

from holdfast.cluster import LocalCluster
from tests.support.seeds import unique_text
from tests.system.integration.running import holdfast

BULK = ("bench", "--mode", "bulk")
PLANT = """
import os, time
import holdfast
from holdfast.errors import LockLost, Reason

lock_all, tokens = holdfast.Client.lock_all, holdfast.LockSet.tokens.fget
{}
"""
FAULTS = {
    # Each process gets its own copy of every lock, so only a check across the processes can find the second holder.
    "granted twice": """
holdfast.Client.lock_all = lambda self, names, **rest: lock_all(self, [f"{os.getpid()} {n}" for n in names], **rest)
holdfast.LockSet.tokens = property(lambda self: {n.split()[1]: time.monotonic_ns() for n in tokens(self)})
""",
    # Only the callers' own names are affected, which have three slashes.
    "the token did not increase": """
def falling(self):
    return {name: 2**53 - token if name.count("/") == 3 else token for name, token in tokens(self).items()}
holdfast.LockSet.tokens = property(falling)
""",
    "lost": """
release = holdfast.LockSet.release
async def lose(self):
    await release(self)
    raise LockLost("a", 1, Reason.EXPIRED)
holdfast.LockSet.release = lose
""",
}


def test_bulk_run_makes_the_given_number_of_operations(settings: dict[str, str]) -> None:
    done = holdfast(*BULK, "--operations", "6002", "--names", "32", "--processes", "2", "--json", environment=settings)
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert (report["operations"], report["violations"], report["errors"]) == (6002, 0, {})
    assert report["skipped"] > 0
    assert "6,002 of 6,002 operations" in done.stderr


@pytest.mark.long
@pytest.mark.parametrize("fault", FAULTS)
def test_planted_fault_fails_the_run(settings: dict[str, str], tmp_path: Path, fault: str) -> None:
    (tmp_path / "sitecustomize.py").write_text(PLANT.format(FAULTS[fault]))
    planted = settings | {"PYTHONPATH": os.pathsep.join([str(tmp_path), settings.get("PYTHONPATH", "")])}
    done = holdfast(*BULK, "--operations", "10000", "--names", "32", "--processes", "2", environment=planted)
    assert done.returncode == 1, done.stderr
    assert f"violation: {fault}: " in done.stderr


@pytest.mark.long
@pytest.mark.parametrize(("held", "exit_code"), [(1000, 0), (20, 0), (0, 69)])
async def test_small_tenant_runs_within_its_quotas(
    service: LocalCluster, settings: dict[str, str], held: int, exit_code: int
) -> None:
    async with service.admin() as admin:
        tenant = await admin.create_tenant(f"small-{unique_text()}", plan="free", held=held)
    as_tenant = settings | {"HOLDFAST_API_KEY": tenant.api_key}
    done = await asyncio.to_thread(holdfast, *BULK, "--seconds", "2", "--json", environment=as_tenant)
    assert done.returncode == exit_code, done.stderr
    if exit_code:
        assert "held" in done.stderr
    else:
        assert json.loads(done.stdout)["operations"] > 0


@pytest.mark.parametrize(
    ("words", "says"),
    [
        ("--operations 100", "need --mode bulk"),
        ("--mode bulk --operations 100 --seconds 1", "only one"),
        ("--mode bulk --operations 7", "must be even"),
        ("--mode bulk --names 1025", "names must be"),
    ],
)
def test_invalid_bulk_option_exits_with_64(settings: dict[str, str], words: str, says: str) -> None:
    done = holdfast("bench", *words.split(), environment=settings)
    assert (done.returncode, says in done.stderr) == (64, True), done.stderr
