"""``holdfast backup --data``: a backup from the directories of stopped nodes."""

from __future__ import annotations

import copy
import io
import json
import os
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from holdfast_cli.program import run_program
from holdfast_common.protocol.frames import MarkKind
from holdfast_shard.backup.file import Backup
from holdfast_shard.formation import CATCHING_UP_MARKER_FILE, write_directory
from holdfast_shard.machine import LockMachine
from holdfast_shard.raft.disk import RealDisk
from tests.shard.backup.history import TAKEN_MS, Group, History


@pytest.fixture
def history() -> History:
    return History()


@pytest.fixture
def backup(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch):
    """Return a function that runs the command, and returns its exit code, its summary and its standard error."""
    monkeypatch.setattr("holdfast_cli.program.prepare_output", lambda: None)

    def run(*directories: Path, options=()):
        data = [word for directory in directories for word in ("--data", str(directory))]
        code = run_program(["backup", str(tmp_path / "out"), "--json", *data, *map(str, options)])
        out, err = capsys.readouterr()
        assert not list(tmp_path.glob("out.*"))
        return code, json.loads(out) if out else None, err

    return run


def mark(history: History, group: int, count: int) -> None:
    client = history.groups[group].client()
    for name in history.names(group, count):
        client.mark(name, MarkKind.GATE, 7)


def contents(directory: Path) -> dict[str, tuple[bytes, int]]:
    return {path.name: (path.read_bytes(), path.stat().st_mtime_ns) for path in directory.iterdir()}


def test_each_group_comes_from_replica_with_highest_term_and_then_index(tmp_path, history, backup) -> None:
    deposed = copy.copy(history)
    deposed.groups = {**history.groups, 1: Group(LockMachine(history.formation.genesis(1)))}
    mark(deposed, 1, 9)
    mark(history, 2, 1)
    longer_log = deposed.store(tmp_path / "node-1", 1)
    history.groups[1].elect()
    mark(history, 1, 2)
    higher_term = history.store(tmp_path / "node-2", 2)
    mark(history, 2, 3)
    higher_index = history.store(tmp_path / "node-3", 3, groups=(2,))
    for directories in [(longer_log, higher_term, higher_index), (higher_index, higher_term, longer_log)]:
        assert backup(*directories)[1]["marks"] == 5
        with Backup(tmp_path / "out") as found:
            assert all(
                list(found.chunks(found.parts[n])) == list(group.machine.export())
                for n, group in history.groups.items()
            )


def test_directory_left_by_crash_is_read_without_any_change(tmp_path, history, backup) -> None:
    mark(history, 1, 2)
    node = history.store(tmp_path / "node", 1)
    mark(history, 1, 4)
    history.store_snapshot(node, 1)
    (node / "snapshot-2-0000000000000009.snap.tmp").write_bytes(b"unfinished")
    with max(node.glob("journal*")).open("ab") as journal:
        journal.write(b"torn")
    before = contents(node)
    assert backup(node)[1]["marks"] == 4
    assert contents(node) == before


def test_replica_that_moved_to_the_node_is_found_and_its_config_entries_change_nothing(tmp_path, backup) -> None:
    history = History(replicas=1)
    assert set(history.formation.members_of(3)) == {0}
    for group in (1, 2):
        mark(history, group, 1)
        history.configure(group, (group, 3))
        mark(history, group, 2)
    node = history.store(tmp_path / "node", 3)
    history.store_snapshot(node, 2)
    assert backup(node)[1]["marks"] == 4
    with Backup(tmp_path / "out") as found:
        assert all(
            list(found.chunks(found.parts[n])) == list(group.machine.export()) for n, group in history.groups.items()
        )


def test_snapshot_left_by_interrupted_deletion_is_not_taken_for_the_group(tmp_path, history, backup) -> None:
    mark(history, 2, 1)
    history.store_snapshot(tmp_path, 2)
    mark(history, 2, 3)
    node = history.store(tmp_path / "node", 1, deleted=(2,))
    (left,) = tmp_path.glob("*.snap")
    left.rename(node / left.name)
    before = contents(node)
    assert backup(node, options=["--yes"])[1]["slots_missing"] == 2048
    assert contents(node) == before


def test_missing_slots_need_confirmation_or_earlier_backup(tmp_path, history, backup) -> None:
    mark(history, 2, 3)
    earlier = history.back_up(tmp_path / "earlier")
    mark(history, 1, 2)
    node = history.store(tmp_path / "node", 1, groups=(0, 1))
    code, _, err = backup(node)
    assert (code, (tmp_path / "out").exists()) == (1, False)
    assert "2048 of 4096 slots are missing" in err
    assert "--fill" in err
    _, found, _ = backup(node, options=["--yes"])
    assert (found["groups"], found["marks"], found["slots_missing"]) == (1, 2, 2048)
    _, found, _ = backup(node, options=["--fill", earlier])
    assert (found["groups"], found["marks"], found["slots_missing"]) == (2, 5, 0)


def test_earlier_backup_is_read_from_standard_input(tmp_path, history, backup, monkeypatch) -> None:
    node = history.store(tmp_path / "node", 1)
    mark(history, 1, 3)
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(history.back_up(tmp_path / "earlier").read_bytes())))
    assert backup(node, options=["--fill", "-"])[1]["marks"] == 3


def test_earlier_backup_replaces_replica_that_is_older(tmp_path, history, backup) -> None:
    node = history.store(tmp_path / "node", 1)
    mark(history, 1, 3)
    assert backup(node, options=["--fill", history.back_up(tmp_path / "earlier")])[1]["marks"] == 3


@pytest.mark.parametrize(
    ("modified_ms", "measured_ms", "taken_ms", "ahead_ms"),
    [(4000, 0, 4000, 0), (9000, 0, 5000, 4000), (4000, 7000, 4000, 7000), (-TAKEN_MS, 0, 0, 0)],
    ids=["right", "in the future", "measured by the earlier backup", "reset to 1970"],
)
def test_time_of_directory_is_between_formation_and_present_and_shows_clock_that_was_ahead(
    tmp_path, history, backup, monkeypatch, modified_ms, measured_ms, taken_ms, ahead_ms
) -> None:
    """The times count from the formation of the cluster. The command runs after 5,000 ms."""
    monkeypatch.setattr("holdfast_shard.backup.directories.time", SimpleNamespace(time=lambda: TAKEN_MS / 1000 + 5))
    earlier = history.back_up(tmp_path / "earlier", ahead_ms=measured_ms)
    mark(history, 1, 1)
    node = history.store(tmp_path / "node", 1)
    os.utime(next(node.glob("journal*")), (0, (TAKEN_MS + modified_ms) // 1000))
    backup(node, options=["--fill", earlier])
    with Backup(tmp_path / "out") as found:
        assert (found.parts[1].taken_ms - TAKEN_MS, found.parts[1].ahead_ms) == (taken_ms, ahead_ms)


def test_empty_replacement_does_not_count_as_meta_group(tmp_path, history, backup) -> None:
    write_directory(history.formation, 1, tmp_path / "node")
    (tmp_path / "node" / CATCHING_UP_MARKER_FILE).touch()
    code, _, err = backup(tmp_path / "node", options=["--yes"])
    assert (code, "no directory has a replica of the meta group" in err) == (1, True)
    assert backup(tmp_path / "node", options=["--fill", history.back_up(tmp_path / "earlier")])[0] == 0


def test_replica_with_damaged_snapshot_is_reported_and_skipped(tmp_path, history, backup) -> None:
    mark(history, 1, 2)
    first, second = (history.store(tmp_path / f"node-{node}", node) for node in (1, 2))
    history.store_snapshot(first, 1)
    next(first.glob("*.snap")).write_bytes(b"damaged")
    _, found, err = backup(first, second)
    assert (found["marks"], f"skipping the damaged replica in {first}" in err) == (2, True)


def test_unusable_sources_are_rejected_with_their_reason(tmp_path, history, backup) -> None:
    node, running, damaged = (history.store(tmp_path / f"node-{node}", node) for node in (1, 2, 3))
    with max(damaged.glob("journal*")).open("r+b") as journal:
        journal.write(b"damage")
    stranger = History()
    with closing(RealDisk(running)) as disk:
        disk.lock()
        for directories, options, why in [
            ([node, running], [], "is in use by a running node"),
            ([node, damaged], [], "leave this directory out"),
            ([tmp_path / "none"], [], "it is not a directory"),
            ([tmp_path], [], "formation.json"),
            ([node, stranger.store(tmp_path / "other", 1)], [], "must belong to cluster"),
            ([node], ["--fill", stranger.back_up(tmp_path / "earlier")], "must belong to cluster"),
        ]:
            code, _, err = backup(*directories, options=options)
            assert (code, why in err) == (78, True), err
    assert not (tmp_path / "out").exists()
    assert not (tmp_path / "none").exists()


def test_file_that_is_no_backup_is_replaced_only_with_confirmation(tmp_path, history, backup) -> None:
    node = history.store(tmp_path / "node", 1)
    (tmp_path / "out").write_text("notes")
    assert (backup(node)[0], (tmp_path / "out").read_text()) == (1, "notes")
    assert [backup(node, options=options)[0] for options in (["--yes"], [])] == [0, 0]
