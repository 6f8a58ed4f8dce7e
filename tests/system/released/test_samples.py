"""The files that a release has stored open whole (``record_samples`` wrote them)."""

from __future__ import annotations

import json
import os
import re
import sqlite3
import sys
from contextlib import closing

import httpx
import msgspec
import pytest
import redis

import holdfast
from holdfast.cluster import LocalCluster
from holdfast.fencing import TokenTooOld, files
from holdfast_agent.saved import Passed, SavedAgent
from holdfast_common.protocol.batches import pause_request
from holdfast_common.protocol.history import SURCHARGED, UNCHARGED
from holdfast_shard.formation import caught_up_groups, load_directory, node_directories
from holdfast_shard.machine import MetaMachine
from holdfast_shard.node import sweeps
from holdfast_shard.node.cluster.known_tokens import TOKENS_FILE, KnownTokens
from holdfast_shard.node.cluster.late_start import LATE_MARKER_FILE
from holdfast_shard.node.cluster.members import read_members
from holdfast_shard.node.serving.service import STAMP_LEAD_S_MAX
from holdfast_shard.raft.disk import RealDisk
from holdfast_shard.recorder import integrity
from holdfast_shard.recorder.channel import FILE
from holdfast_shard.recorder.schema import INSERTS
from tests.shard.recorder.store import Store
from tests.support.polling import until
from tests.support.restoring import RestoredCluster
from tests.support.tenants import meta_of

from ..integration import running
from .checkout import ROOT
from .history import served_by
from .samples import (
    BELOW_SERVING_LEVEL,
    FAILED_JOB,
    KEPT_NAMES,
    LAST_SAVE,
    NAMES,
    PAUSED_NAMES,
    RESTORE_OPTIONS,
    RUNNING_JOB,
    SAMPLES,
    SAVED_NAMES,
    SCHEDULED_JOB,
    WITH_OFFLINE_RESTORE,
    WITH_SLOT_MOVES,
    WITH_STRAGGLERS,
    audit_numbers,
    checkpoints_of,
    contents,
    count_stragglers,
    has_restriction,
    initialized,
    named,
    reserved_ports,
    rows,
    serving,
    unpack,
    wait_until_raised,
)

PARAMETERS = (*WITH_SLOT_MOVES[:-1], pytest.param(WITH_SLOT_MOVES[-1], marks=pytest.mark.suite("test-long")))
"""The versions as parameters. CI starts the clusters of the newest on each change."""
until_0_12 = pytest.mark.parametrize("expected", PARAMETERS[: len(WITH_OFFLINE_RESTORE)], indirect=True)
since_0_6 = pytest.mark.parametrize("expected", PARAMETERS[1:], indirect=True)
since_0_7 = pytest.mark.parametrize("expected", PARAMETERS[2:], indirect=True)
since_0_8 = pytest.mark.parametrize("expected", PARAMETERS[3:], indirect=True)
since_0_9 = pytest.mark.parametrize("expected", PARAMETERS[4:], indirect=True)
since_0_11 = pytest.mark.parametrize("expected", PARAMETERS[6:], indirect=True)
since_0_13 = pytest.mark.parametrize("expected", PARAMETERS[8:], indirect=True)


@pytest.fixture(params=PARAMETERS)
def expected(request, tmp_path):
    """Unpack the samples of a release into ``tmp_path``, and return what that release has read from them."""
    unpack(SAMPLES / f"{request.param}.tar.xz", tmp_path)
    return json.loads((tmp_path / "expected.json").read_text()) | {"version": request.param}


@pytest.fixture
def consent(expected, monkeypatch):
    """Let nodes raise the level of the samples, if these need it."""
    if expected["version"] in BELOW_SERVING_LEVEL:
        monkeypatch.setenv("HOLDFAST_NODE_RAISE_LEVEL", "true")


@pytest.mark.parametrize("expected", WITH_SLOT_MOVES[-1:], indirect=True)
def test_newest_sample_cluster_has_every_file_that_the_manual_lists(expected, tmp_path):
    page = (ROOT / "docs/internals/journal-format.md").read_text()
    table = page.partition("## The data directory")[2].partition("\n## ")[0]
    listed = [name for cell in re.findall(r"^\| (`.*?) \|", table, re.MULTILINE) for name in cell.split(", ")]
    found = [set(tmp_path.glob(f"cluster/*/{name.strip('`')}")) for name in listed]
    assert all(found), listed
    assert set(tmp_path.glob(f"cluster/*/{TOKENS_FILE}")).union(*found) == set(tmp_path.glob("cluster/*/*"))


def test_sample_cluster_has_deleted_a_replica(expected, tmp_path):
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


@since_0_6
def test_join_tokens_are_read_without_the_log(expected, tmp_path):
    directory = tmp_path / "cluster/node-2"
    (stored,) = json.loads((directory / TOKENS_FILE).read_text())["tokens"]
    with closing(RealDisk(directory)) as disk:
        assert [token.id for token in KnownTokens(MetaMachine(meta_of()), disk).current.all] == [stored["id"]]


@since_0_6
def test_directory_that_started_late_keeps_its_marker(expected, tmp_path):
    with closing(RealDisk(tmp_path / "formed/node-1")) as disk:
        assert load_directory(disk)[0].written_ms
        assert disk.exists(LATE_MARKER_FILE)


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
        await assert_level_and_tokens_rise(cluster.url, expected)
        if "pooled" in expected["keys"]:
            with redis.Redis.from_url(f"redis://:{expected['keys']['pooled']}@{cluster.resp_address}") as keys:
                assert (keys.hget("late/hash", "owner"), keys.zcard("late/zset")) == (b"2", 20)
            with pytest.raises(holdfast.errors.Unauthenticated, match="expired"):
                await rows(cluster.url, expected["keys"]["expired"], NAMES)
        if "paused" in expected["keys"]:
            tenants = str(tmp_path / "tenants.toml")
            applied = running.holdfast("tenant", "apply", tenants, environment=os.environ | cluster.environment)
            assert (applied.returncode, applied.stdout) == (0, ""), "the file must still have the same meaning"
    for log in data.glob("logs/*.log"):
        assert not re.search(
            r'"message": "(ignored|removed an incomplete)|is damaged|"level": "error"', log.read_text()
        )


@since_0_13
@pytest.mark.long
@pytest.mark.timeout(480)
async def test_stragglers_keep_their_holders_and_follow_their_slots_with_their_checkpoints(expected, tmp_path):
    key = expected["keys"]["shop"]
    headers = {"Authorization": f"Bearer {key}"}
    with reserved_ports(), LocalCluster(data=tmp_path / "cluster") as cluster:
        async with cluster.admin() as admin:
            assert await count_stragglers(admin) == expected["stragglers"]
            async with httpx.AsyncClient(base_url=cluster.http_url, headers=headers, timeout=60) as http:
                for handle in expected["handles"].values():
                    late = {"lock_id": handle, "sequence": LAST_SAVE - 1, "data": "late"}
                    assert (await http.post("/v1/checkpoint", json=late)).status_code == 409
                    (await http.post("/v1/release", json={"lock_id": handle})).raise_for_status()

            async def have_followed():
                return await count_stragglers(admin) <= 3  # The locks of the killed holder stay behind.

            await until(have_followed, 120, interval_s=0.5)
        assert await checkpoints_of(cluster.url, key, KEPT_NAMES + SAVED_NAMES) == expected["cluster"]["checkpoints"]


@since_0_13
@pytest.mark.long
@pytest.mark.timeout(480)
async def test_sweep_keeps_the_contents_and_the_starts_of_jobs_but_no_name_of_the_erased_tenant(expected, tmp_path):
    data = tmp_path / "cluster"

    def has_erased_names():
        files = (*data.glob("*/journal-*"), *data.glob("*/snapshot-*"))
        return any(b"private/" in file.read_bytes() for file in files)

    assert has_erased_names()
    with reserved_ports():
        with LocalCluster(data=data):
            await until(lambda: not any(data.glob(f"*/{sweeps.PREFIX}0")), 120)
        assert not has_erased_names()
        with LocalCluster(data=data) as cluster:
            assert await contents(cluster.url, expected["keys"]) == expected["cluster"]
            async with cluster.admin() as admin:
                jobs = (await admin.jobs("shop", "jobs/")).jobs
            # The recording has just created tenants, which moves a group's time ahead until its next leader.
            allowed_ms = 1000 * (STAMP_LEAD_S_MAX + 1)
            assert {job.name: job.started_ms for job in jobs} == pytest.approx(expected["starts"], abs=allowed_ms)
            with pytest.raises(holdfast.errors.Unauthenticated):
                await rows(cluster.url, expected["keys"]["erased"], NAMES)


@since_0_13
def test_sample_cluster_and_its_backup_have_checkpoints_jobs_and_the_role_tenants(expected):
    for found, is_restored in ((expected["cluster"], False), (expected["restored"], True)):
        saved = {name: (data, restored) for name, (data, _, restored) in found["checkpoints"].items()}
        assert saved == {name: (name, is_restored) for name in KEPT_NAMES + SAVED_NAMES}
        assert [found["jobs"][name][0] for name in (SCHEDULED_JOB, FAILED_JOB)] == ["succeeded", "failed"]
        assert found["jobs"][RUNNING_JOB][1] is not is_restored
        assert found["roles"]["sign-up"] == "tenants"


@until_0_12
@pytest.mark.long
@pytest.mark.timeout(480)
async def test_restored_directory_starts_with_all_that_the_restore_kept(expected, consent, tmp_path):
    with reserved_ports(), serving(tmp_path / "restored") as url:
        assert await contents(url, expected["keys"]) == expected["restored"]
        await assert_level_and_tokens_rise(url, expected)


@pytest.mark.long
@pytest.mark.timeout(240)
async def test_backup_is_restored_as_its_own_release_restored_it(expected, tmp_path):
    keys = expected["keys"]
    with RestoredCluster(tmp_path / "cluster.backup", tmp_path / "new", operator_key=keys["operator"]) as cluster:
        assert await contents(cluster.url, keys) == expected["restored"]
        await assert_level_and_tokens_rise(cluster.url, expected)


@since_0_6
@pytest.mark.long
@pytest.mark.timeout(480)
async def test_founded_cluster_keeps_its_keys_and_locks_when_init_is_repeated(expected, consent, tmp_path):
    with reserved_ports(), initialized(tmp_path / "founded") as (url, result):
        assert_includes(result, expected["founded"]["result"] | {"record": str(tmp_path / "founded/record.json")})
        assert await rows(url, result["api_key"], NAMES) == expected["founded"]["rows"]
        wait_until_raised(url, result["operator_key"])


@since_0_6
@pytest.mark.long
@pytest.mark.timeout(480)
async def test_cluster_founded_from_a_backup_keeps_its_contents_when_init_is_repeated(expected, consent, tmp_path):
    options = ["--from", tmp_path / "cluster.backup", *RESTORE_OPTIONS]
    with reserved_ports(), initialized(tmp_path / "refounded", *options) as (url, _):
        assert await contents(url, expected["keys"]) == expected["refounded"]
        await assert_level_and_tokens_rise(url, expected)


@since_0_8
def test_sample_machine_has_two_nodes_a_removed_one_and_pauses(expected, tmp_path):
    data = tmp_path / "machine/node"
    assert (data / "process-3").is_dir()
    assert node_directories([data]) == [data, data / "process-2"]
    assert any(pause_request([1]) in journal.read_bytes() for journal in data.glob("**/journal-*"))
    offered, rejected = (expected["machine"]["rows"][name] for name in PAUSED_NAMES)
    assert (list(offered["marks"]), rejected) == (["offer"], {"holders": [], "marks": {}})


@since_0_9
def test_sample_machine_has_a_restriction(expected, tmp_path):
    assert has_restriction(tmp_path / "machine/node")


@since_0_8
@pytest.mark.long
@pytest.mark.timeout(480)
@pytest.mark.skipif(sys.platform != "linux", reason="processes needs Linux")
async def test_machine_with_processes_starts_with_its_locks_and_none_that_a_pause_rejected(expected, consent, tmp_path):
    known = expected["machine"]
    with reserved_ports(), initialized(tmp_path / "machine", "--groups", "2") as (url, result):
        assert await rows(url, known["key"], NAMES + PAUSED_NAMES) == known["rows"]
        wait_until_raised(url, result["operator_key"])


@since_0_8
@pytest.mark.long
@pytest.mark.timeout(480)
async def test_node_appends_to_its_trimmed_audit_file_without_repeating_a_record(expected, tmp_path):
    file = tmp_path / expected["trimmed"]
    before, dropped = audit_numbers(file)
    with reserved_ports(), LocalCluster(data=tmp_path / "cluster") as cluster:
        async with cluster.admin() as admin:
            await admin.create_tenant("appended")
        await until(lambda: "appended" in file.read_text(), 60)
    assert dropped
    assert audit_numbers(file) == ([*before, before[-1] + 1], dropped)


async def assert_level_and_tokens_rise(url, expected):
    wait_until_raised(url, expected["keys"]["operator"])
    tokens = [holder[0] for name in NAMES for holder in expected["cluster"][name]["holders"]]
    async with holdfast.connect(url, expected["keys"]["shop"], timeout=60) as client, client.lock("early/past") as lock:
        assert lock.token > max(tokens)


@since_0_11
def test_every_field_of_the_agents_reload_state_keeps_its_value(expected, tmp_path):
    passed = msgspec.msgpack.decode((tmp_path / "agent.state").read_bytes(), type=Passed)
    agent = msgspec.msgpack.decode(passed.agent, type=SavedAgent)
    assert_includes(named(agent), expected["agent"])
    own = sorted((lock.hold.name, lock.reply is None) for caller in agent.callers for lock in caller.process.own)
    waiters = 2 if expected["version"] in WITH_STRAGGLERS else 1  # The second is held back by a full queue.
    assert own == [*[("agent/held", False)] * waiters, ("agent/held", True)]
    assert [hold.name for key in agent.keys for hold in key.idle] == ["agent/idle"]
    assert {each.descriptor for caller in agent.callers for each in caller.connections} <= set(passed.others)


@since_0_11
def test_sample_reload_state_has_each_callers_version_and_says_that_it_hands_expired_locks_over(expected):
    callers = expected["agent"]["callers"]
    assert {(bool(caller["version"]), caller["process"]["hands_over_expired"]) for caller in callers} == {(True, True)}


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


@since_0_7
def test_sample_cluster_and_its_backup_have_reported_losses_a_plan_and_a_suspension(expected):
    for found in (expected["cluster"], expected["restored"]):
        assert found["endings"] == {"lost/hung": ["expired"], "lost/key": ["stolen"]}
        assert (found["plans"]["bank"], found["reasons"]) == (["gold", 50, "active"], ["unpaid bill"])


@since_0_7
def test_sample_history_has_rows_in_every_table(expected, tmp_path):
    with closing(sqlite3.connect(tmp_path / "history" / FILE)) as db:
        tables = [name for (name,) in db.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
        empty = [name for name in tables if not db.execute(f"SELECT 1 FROM {name}").fetchone()]
    assert tables
    assert not empty
    assert all(expected["history"]["served"]["records"].values())


@since_0_8
def test_sample_history_has_downtimes_peak_rates_and_the_groups_of_losses(expected):
    served = expected["history"]["served"]
    bodies = {kind: [record["body"] for record in records] for kind, records in served["records"].items()}
    assert {downtime["is_total"] for event in bodies["EVENT"] for downtime in event["downtimes"]} == {True, False}
    assert all(loss["group"] for loss in bodies["LOSS"])
    assert all(state["observation"]["serving_ms"] for state in bodies["CLUSTER_STATE"])
    assert any(series["peak_rate"] for tiers in served["series"] for series in tiers)


@since_0_9
def test_sample_history_has_charges_above_and_below_the_admitted_operations(expected):
    steps = [step for tiers in expected["history"]["served"]["series"] for series in tiers for step in series["steps"]]
    assert {name for step in steps for name in step["point"]["counts"]} >= {SURCHARGED, UNCHARGED}


@since_0_9
def test_every_row_of_the_sample_history_matches_its_checksum(expected, tmp_path):
    with closing(sqlite3.connect(tmp_path / "history" / FILE)) as db:
        assert all(integrity.verify(db, row) for table in INSERTS for row in db.execute(f"SELECT * FROM {table}"))
        assert db.execute("SELECT 1 FROM checksums WHERE key != ''").fetchone(), "the key of a usage reading"


@since_0_7
def test_recorder_serves_all_of_the_history_and_so_does_its_copy(expected, tmp_path):
    known, store, copy = expected["history"], Store(tmp_path / "history"), Store(tmp_path / "copy")
    store.now_ms = known["now_ms"]
    with closing(store.recorder), closing(copy.recorder):
        store.ask(None)
        copy.copy_from(store)
        for each in (store, copy):
            assert_includes(served_by(each, known["floor_ms"]), known["served"])
            assert not each.warnings


def test_guard_file_keeps_its_token(expected, tmp_path):
    with pytest.raises(TokenTooOld):
        files.write(tmp_path / "total", "2", 6)
    files.write(tmp_path / "total", "2", 7)
