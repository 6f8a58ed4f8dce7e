"""The crashed clusters of every release can be backed up and restored without being opened (``record_crashes``)."""

from __future__ import annotations

import json

import pytest

import holdfast.admin
from tests.support.restoring import RestoredCluster

from ..integration import running
from .crashes import BACKED_UP, GATE_TOKEN, MOVE_CRASHES, NODES, gates_of, unpack_crashes
from .samples import RELEASES, checkpoints_of, files_in, wait_until_raised

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]


@pytest.mark.parametrize(
    ("version", "folder"),
    [
        pytest.param(RELEASES[0], "tails", marks=pytest.mark.suite("test-long")),
        *((version, "tails") for version in RELEASES[1:]),
        *MOVE_CRASHES,
    ],
)
async def test_backup_of_old_directories_leaves_them_unchanged_and_is_restored(version, folder, tmp_path):
    expected = unpack_crashes(version, tmp_path)
    data, backup = tmp_path / folder, tmp_path / "new.backup"
    before = files_in(data)
    done = running.holdfast("backup", str(backup), "--json", *(f"--data={data}/node-{node}" for node in NODES))
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert (result["tenants"], result["slots_missing"]) == (2, 0)
    assert files_in(data) == before
    await assert_is_restored(backup, expected)


@pytest.mark.parametrize(("version", "folder"), [each for each in MOVE_CRASHES if each[1] in BACKED_UP])
async def test_backup_that_a_release_took_during_a_slot_move_is_restored(version, folder, tmp_path):
    expected = unpack_crashes(version, tmp_path)
    await assert_is_restored(tmp_path / f"{folder}.backup", expected)


async def assert_is_restored(backup, expected):
    """Restore the backup onto a node without consent. Check the API keys, gates, checkpoints and tokens."""
    keys = expected["keys"]
    with RestoredCluster(backup, backup.with_name("restored"), operator_key=keys["operator"]) as cluster:
        url = cluster.url
        async with holdfast.connect(url, keys["shop"], timeout=60) as client:
            for grant in expected["grants"]:
                async with client.lock(grant["name"]) as lock:
                    assert lock.token > grant["token"]
        assert await gates_of(url, keys["shop"], expected["gates"]) == [[GATE_TOKEN]] * len(expected["gates"])
        saved = {name: [data, token, True] for name, (data, token, _) in expected.get("checkpoints", {}).items()}
        assert await checkpoints_of(url, keys["shop"], list(saved)) == saved
        async with holdfast.admin.connect(url, keys["operator"], timeout=60) as admin:
            assert len((await admin.tenant("shop")).keys) == 11
        wait_until_raised(url, keys["operator"])
