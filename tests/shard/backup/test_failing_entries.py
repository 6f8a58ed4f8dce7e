"""``holdfast backup --data`` when a bug makes a log entry raise."""

from __future__ import annotations

from pathlib import Path

import pytest

from holdfast_common.protocol.changes import SuspendTenant
from holdfast_common.protocol.frames import Kind, MarkKind, encode
from holdfast_common.protocol.levels import TOKENS_PER_SECOND_BITS, stamp_of
from holdfast_shard.backup.file import Backup
from holdfast_shard.backup.restore import Restore
from holdfast_shard.machine import Control, build_entry
from holdfast_shard.machine.handlers import marks
from holdfast_shard.machine.meta_state.tenancy import Tenancy
from holdfast_shard.machine.table.lock_table import LockTable
from tests.shard.backup.history import TAKEN_MS, History
from tests.shard.backup.test_directories import backup, history, mark  # noqa: F401 - fixtures
from tests.shard.machine.driver import Op, section, stamped

# ruff: noqa: F811 - the fixtures are imported


def fail(*_: object) -> None:
    raise ValueError("injected")


@pytest.fixture
def unlucky(history: History, monkeypatch: pytest.MonkeyPatch) -> int:
    """Give group 1 two gates and an entry that sets a third before it raises. Return the index of that entry."""
    group, (*_, third, fourth) = history.groups[1], history.names(1, 4)
    mark(history, 1, 2)
    gates = [Op(Kind.MARK, seq, name, lease=MarkKind.GATE, token=7, ttl=0) for seq, name in [(1, third), (2, fourth)]]
    batch = stamped(1, section(group.client().number, 1, gates))
    stranger = stamped(2, section(0, 0, [Op(Kind.REGISTER)]))
    group.entry(encode([stranger, batch, stranger]))
    monkeypatch.setattr(marks, "name_error", lambda name: fail() if name == fourth else None)
    return group.index


def test_backup_ends_before_failing_entry_and_has_none_of_its_effects(tmp_path, history, backup, unlucky) -> None:
    mark(history, 1, 3)
    mark(history, 2, 1)
    code, found, err = backup(*(history.store(tmp_path / f"node-{node}", node) for node in (1, 2)))
    last = history.groups[1].index
    assert (code, found["marks"], found["slots_missing"]) == (0, 2 + 1, 0)
    assert found["left_out"] == [
        {
            "group": 1,
            "failed_entry": unlucky,
            "tenant": "default",
            "tenant_number": 1,
            "error": "ValueError('injected')",
            "first_entry": unlucky,
            "last_entry": last,
        }
    ]
    assert f"leaves out entries {unlucky} to {last} of group 1" in err


@pytest.mark.parametrize("is_behind", [False, True])
def test_replica_that_got_past_failing_entry_is_preferred(tmp_path, history, backup, unlucky, is_behind) -> None:
    other_build = history.store(tmp_path / "node-2", 2)
    history.store_snapshot(other_build, 1)
    if is_behind:
        history.groups[1].entry()
    _, found, _ = backup(history.store(tmp_path / "node-1", 1), other_build)
    assert found["marks"] == 4
    left_out = [(each["first_entry"], each["last_entry"]) for each in found.get("left_out", ())]
    assert left_out == [(unlucky + 1, unlucky + 1)] * is_behind


def test_earlier_backup_is_preferred_only_if_it_is_past_failing_entry(tmp_path, history, backup, request) -> None:
    earlier = history.back_up(tmp_path / "earlier")
    request.getfixturevalue("unlucky")
    node = history.store(tmp_path / "node", 1)
    assert backup(node, options=["--fill", history.back_up(tmp_path / "past")])[1]["marks"] == 4
    _, found, err = backup(node, options=["--fill", earlier])
    assert (found and found["marks"]) == 2, err


def test_restored_tokens_are_above_timestamps_that_are_left_out(tmp_path, history, backup, unlucky) -> None:
    group, now_ms = history.groups[1], 2 * TAKEN_MS
    stamp = stamp_of(now_ms / 1000 + 86_400)
    group.append(build_entry(group.term, 0, [], Control(stamp=stamp)))
    backup(history.store(tmp_path / "node", 1))
    with Backup(tmp_path / "out") as found:
        restore = Restore(found, ["127.0.0.1:7001"], replicas=1, closed_ms=0, rerun_windows=False, now_ms=now_ms)
    assert restore.token_floor > stamp << TOKENS_PER_SECOND_BITS


@pytest.mark.parametrize("step", ["end_lease", "free_ended_hold"])
def test_failing_expiry_names_tenant_of_the_lock(tmp_path, history, backup, monkeypatch, step) -> None:
    group = history.groups[2]
    group.client().acquire(history.names(2, 1)[0], ttl=1000)
    group.elapsed += 5000
    group.client(tenant=2)
    monkeypatch.setattr(LockTable, step, fail)
    (left_out,) = backup(history.store(tmp_path / "node", 1))[1]["left_out"]
    assert (left_out["group"], left_out["failed_entry"], left_out["tenant"]) == (2, group.index, "default")


def test_failing_change_in_meta_group_names_its_tenant(tmp_path, history, backup, monkeypatch) -> None:
    history.change(SuspendTenant("default"))
    monkeypatch.setattr(Tenancy, "_suspend", fail)
    (left_out,) = backup(history.store(tmp_path / "node", 1))[1]["left_out"]
    assert (left_out["group"], left_out["tenant"]) == (0, "default")


def test_lack_of_memory_does_not_shorten_backup(tmp_path: Path, history, backup, monkeypatch) -> None:
    def run_out(_: str) -> None:
        raise MemoryError

    mark(history, 1, 1)
    monkeypatch.setattr(marks, "name_error", run_out)
    with pytest.raises(MemoryError):
        backup(history.store(tmp_path / "node", 1))
    assert not (tmp_path / "out").exists()
