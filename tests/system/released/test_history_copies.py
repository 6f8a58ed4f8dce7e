"""The recorders and routers of release 0.7.0 copy the history from and to today's, and it opens today's files."""

from __future__ import annotations

import os
import shutil
import sqlite3
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from holdfast_common.protocol import history
from holdfast_shard.recorder.channel import FILE, WAL_FILE
from tests.shard.recorder.store import Store
from tests.support.old_history import DAYS, add_old_rows, count_old_rows
from tests.support.polling import wait_until

from .checkout import RELEASE_0_7, check_out, environment_of
from .mixed_cluster import Servers

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def copy_only_usage(source: Path, target: Path) -> None:
    """Give a node the file that today's recorder has in the middle of a copy."""
    for path in target.glob(f"{FILE}*"):
        path.unlink()
    old, new = Store(source), Store(target)
    piece = old.ask(history.ExportRecords(history.RecordKind.USAGE), history.ExportedRecords)
    new.ask(history.ImportRecords(piece.rows))
    for store in (old, new):
        store.recorder.close()


def test_history_is_copied_between_releases_and_survives_a_rollback(tmp_path: Path) -> None:
    old, new = environment_of(check_out(RELEASE_0_7, tmp_path / "release")), os.environ
    old.pop("PYTHONDONTWRITEBYTECODE", None)  # Its servers start many times.
    servers = Servers(tmp_path, old)
    first, second, third = data = [tmp_path / "cluster" / f"node-{node}" for node in (1, 2, 3)]

    def usage() -> Any:
        done = servers.run("usage", "--since", "400d", "--csv")
        return [line for line in done.stdout.splitlines() if "old-" in line]

    def serve(router: Mapping[str, str], *nodes: Mapping[str, str], until: Any) -> None:
        for directory, release in zip(data, nodes, strict=True):
            servers.start(directory.name, release, "--history-interval", "0.5")
        servers.start("router-1", router)
        wait_until(servers.is_well, "the cluster", 120)
        until()
        for name in reversed(list(servers.running)):
            servers.stop(name)

    def has_been_copied() -> None:
        # Release 0.7.0 does not report its progress, and the files are locked.
        wait_until(lambda: all(has_last_row(each) for each in data), "the copies", 90, interval_s=0.25)
        assert servers.result_of("cluster", "wait")["settled"]
        assert len(wait_until(usage, "the usage", 60)) == 2 * DAYS

    def has_last_row(directory: Path) -> bool:
        snapshot = tmp_path / "snapshot"
        shutil.rmtree(snapshot, ignore_errors=True)
        snapshot.mkdir()
        with suppress(OSError, sqlite3.Error):
            for name in (WAL_FILE, FILE):
                shutil.copy(directory / name, snapshot)
            return count_old_rows(snapshot) == rows
        return False

    try:
        serve(old, old, old, old, until=lambda: wait_until((first / WAL_FILE).exists, "a history", 60))
        add_old_rows(first, tenants=2, size_bytes=1 << 20)
        rows = count_old_rows(first)
        serve(new, old, new, old, until=has_been_copied)  # From an old recorder, to a new one and an old one.
        copy_only_usage(second, first)
        copy_only_usage(second, third)
        serve(old, old, new, new, until=has_been_copied)  # From a new recorder, with an old courier.
        copy_only_usage(second, first)
        serve(old, old, old, old, until=has_been_copied)
    finally:
        servers.close()
    assert list(map(count_old_rows, data)) == [rows] * 3
