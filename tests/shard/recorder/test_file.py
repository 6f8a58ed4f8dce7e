"""A recorder copes with a damaged, deleted or newer file, and leaves the disk to its node."""

from __future__ import annotations

import shutil
import sqlite3
from contextlib import closing, suppress

import pytest

from holdfast_common.protocol.history import Probe, Progress, Record, RecordKind
from holdfast_shard.recorder import file
from holdfast_shard.recorder.channel import CORRUPT_FILE, FILE
from tests.chaos.damage import fill, small_disk
from tests.chaos.faults import Need
from tests.chaos.machine import needs

from .store import START_MS, Refused, Store, admitted


def execute(store: Store, statement: str) -> None:
    store.restart()
    with closing(sqlite3.connect(store.directory / FILE)) as db, db:
        db.execute(statement)


@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("intact_bytes", [0, 8192])
def test_damaged_file_is_replaced_and_kept_only_if_it_is_the_sole_copy(store: Store, replicas, intact_bytes) -> None:
    store.replicas = replicas
    store.report(1, admitted(1))
    store.restart()
    data = (store.directory / FILE).read_bytes()
    (store.directory / FILE).write_bytes(data[:intact_bytes].ljust(len(data), b"\xff"))
    with pytest.raises(Refused, match="damaged"):
        store.series()
    store.report(2, admitted(2))
    assert (store.operations(), len(store.warnings)) == (2, 1)
    assert (store.directory / CORRUPT_FILE).exists() == (replicas == 1)


def test_damaged_row_is_not_copied(new_store) -> None:
    damaged, other = new_store(), new_store()
    damaged.report(1, admitted(1))
    execute(damaged, "UPDATE points SET body = x'c1'")
    with pytest.raises(Refused, match="damaged"):
        other.copy_from(damaged)
    assert damaged.marks == other.marks == {}


@pytest.mark.parametrize("change", ["writers SET mark = 'a'", "kind_sizes SET bytes = x'00'"])
def test_file_with_a_value_of_the_wrong_type_is_replaced(store: Store, change: str) -> None:
    store.report(1, admitted(1))
    execute(store, f"UPDATE {change}")
    with suppress(Refused):
        store.ask(None)
        store.ask(Probe(), Progress)
    store.report(2, admitted(2))
    assert (store.operations(), len(store.warnings)) == (2, 1)


def test_file_of_a_newer_format_is_left_alone(store: Store) -> None:
    store.report(1, admitted(1))
    execute(store, "PRAGMA user_version = 2")
    before = (store.directory / FILE).read_bytes()
    for _ in range(2):
        with pytest.raises(Refused, match="has format 2"):
            store.report(2, admitted(1))
    assert ((store.directory / FILE).read_bytes(), len(store.warnings)) == (before, 1)


def test_deleted_file_is_created_again(store: Store) -> None:
    store.report(1, admitted(1))
    (store.directory / FILE).unlink()
    store.ask(None)
    store.report(2, admitted(2))
    store.restart()
    assert store.operations() == 2


def test_copy_of_the_files_of_a_running_recorder_opens(new_store) -> None:
    running, copy = new_store(), new_store()
    running.report(1, admitted(1))
    shutil.copytree(running.directory, copy.directory, dirs_exist_ok=True)
    copy.now_ms = running.now_ms
    assert copy.operations() == 1


@needs(Need.MOUNT)
@pytest.mark.long
def test_recorder_shrinks_and_then_deletes_its_file_as_the_disk_fills(store: Store, monkeypatch) -> None:
    with small_disk(store.directory):
        monkeypatch.setattr(file, "HISTORY_FREE_BYTES", shutil.disk_usage(store.directory).free - (8 << 20))
        store.add(Record(kind, 1, START_MS, bytes(2000), "a") for kind in RecordKind for _ in range(200))
        assert store.disk_bytes > 2 << 20
        (store.directory / "journal").write_bytes(bytes(6 << 20))
        store.ask(None)
        assert 0 < store.disk_bytes <= 2 << 20
        assert store.names(RecordKind.LOSS)
        ballast = fill(store.directory)
        with pytest.raises(Refused, match="disk"):
            store.add(Record(RecordKind.LOSS, 1, START_MS, bytes(2000)) for _ in range(200))
        assert store.disk_bytes == 0
        ballast.unlink()
        store.report(1, admitted(1))
        assert store.operations() == 1
        store.restart()
