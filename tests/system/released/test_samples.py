"""The files that a release has stored open whole (``record_samples`` wrote them)."""

from __future__ import annotations

import json
import re
from contextlib import closing

import msgspec
import pytest

import holdfast
from holdfast.agent.saved import Passed, SavedAgent
from holdfast.cluster import LocalCluster
from holdfast.fencing import TokenTooOld, files
from holdfast_shard.formation import caught_up_groups, load_directory
from holdfast_shard.node.cluster.members import read_members
from holdfast_shard.raft.disk import RealDisk
from tests.support.polling import until
from tests.support.ports import free_addresses

from ..integration import running
from .checkout import ROOT
from .samples import NAMES, SAMPLES, contents, named, reserved_ports, serving, unpack


@pytest.fixture(params=["0.5.0"])
def expected(request, tmp_path):
    """Unpack the samples of a release into ``tmp_path``, and return what that release has read from them."""
    unpack(SAMPLES / f"{request.param}.tar.xz", tmp_path)
    return json.loads((tmp_path / "expected.json").read_text())


def test_sample_cluster_has_every_file_that_the_manual_lists(expected, tmp_path):
    table = (ROOT / "docs/operations/recovery.md").read_text().partition("## The data directory")[2]
    listed = [name for cell in re.findall(r"^\| (`.*?) \|", table, re.MULTILINE) for name in cell.split(", ")]
    found = [set(tmp_path.glob(f"cluster/*/{name.strip('`')}")) for name in listed]
    assert all(found), listed
    assert set().union(*found) == set(tmp_path.glob("cluster/*/*"))
    assert any(b"HFRD" in journal.read_bytes() for journal in tmp_path.glob("cluster/*/journal-*")), "a tombstone"


def test_small_files_of_each_node_are_read(expected, tmp_path):
    caught_up = {}
    for directory in (file.parent for file in tmp_path.glob("cluster/*/identity")):
        with closing(RealDisk(directory)) as disk:
            formation, node = load_directory(disk)
            layout = read_members(disk, formation.cluster).layout
            assert [list(group.voters) for group in layout.groups] == expected["voters"]
            caught_up[node.node] = caught_up_groups(disk)
    assert sorted(caught_up) == [1, 2, 3, 4]
    assert sum(map(bool, caught_up.values())) == 1


@pytest.mark.long
@pytest.mark.timeout(480)
async def test_cluster_starts_with_all_its_locks_marks_tenants_and_replicas(expected, tmp_path):
    data = tmp_path / "cluster"
    with reserved_ports(), LocalCluster(data=data) as cluster:
        assert await contents(cluster.url, expected["keys"]) == expected["cluster"]
        await until(lambda: not any(data.glob("*/fresh")), 60)
        async with cluster.admin() as admin:
            state = await admin.wait_until_settled(timeout=60)
        assert [list(group.voters) for group in state.groups] == expected["voters"]
        assert not cluster.status().diverged()
        await assert_tokens_rise(cluster.url, expected)
    for log in data.glob("logs/*.log"):
        assert not re.search(r'"message": "(ignored|removed an incomplete)|"level": "error"', log.read_text())


@pytest.mark.long
@pytest.mark.timeout(480)
async def test_restored_directory_starts_with_all_that_the_restore_kept(expected, tmp_path):
    with reserved_ports(), serving(tmp_path / "restored") as url:
        assert await contents(url, expected["keys"]) == expected["restored"]
        await assert_tokens_rise(url, expected)


@pytest.mark.long
async def test_backup_is_restored_as_its_own_release_restored_it(expected, tmp_path):
    options = ["--nodes", *free_addresses(1), "--replicas", "1", "--closed-for", "0s", "--yes"]
    done = running.holdfast("restore", str(tmp_path / "cluster.backup"), "--out", str(tmp_path / "new"), *options)
    assert done.returncode == 0, done.stderr
    with serving(tmp_path / "new") as url:
        assert await contents(url, expected["keys"]) == expected["restored"]
        await assert_tokens_rise(url, expected)


async def assert_tokens_rise(url, expected):
    tokens = [holder[0] for name in NAMES for holder in expected["cluster"][name]["holders"]]
    async with holdfast.connect(url, expected["keys"]["shop"], timeout=60) as client, client.lock("early/past") as lock:
        assert lock.token > max(tokens)


def test_every_field_of_the_agents_reload_state_keeps_its_value(expected, tmp_path):
    passed = msgspec.msgpack.decode((tmp_path / "agent.state").read_bytes(), type=Passed)
    agent = msgspec.msgpack.decode(passed.agent, type=SavedAgent)
    assert_includes(named(agent), expected["agent"])
    own = sorted((lock.hold.name, lock.reply is None) for caller in agent.callers for lock in caller.process.own)
    assert own == [("agent/held", False), ("agent/held", True)]
    assert [hold.name for key in agent.keys for hold in key.idle] == ["agent/idle"]
    assert {each.descriptor for caller in agent.callers for each in caller.connections} <= set(passed.others)


def assert_includes(found, recorded):
    """Compare two JSON values. Objects in the first may have fields that a later release has added."""
    if isinstance(recorded, dict):
        for name, value in recorded.items():
            assert_includes(found[name], value)
    elif isinstance(recorded, list):
        for pair in zip(found, recorded, strict=True):
            assert_includes(*pair)
    else:
        assert found == recorded


def test_guard_file_keeps_its_token(expected, tmp_path):
    with pytest.raises(TokenTooOld):
        files.write(tmp_path / "total", "2", 6)
    files.write(tmp_path / "total", "2", 7)
