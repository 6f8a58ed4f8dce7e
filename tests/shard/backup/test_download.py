"""Fetching snapshots from a running cluster, against a router that fails as the test chooses."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from holdfast.protocol.backup import BackupStarted, OpenedSnapshot, OpenSnapshot, SnapshotPiece
from holdfast.protocol.errors import Unavailable
from holdfast_shard.backup import download
from holdfast_shard.backup.file import Backup, BackupWriter
from tests.shard.backup.history import TAKEN_MS, History


class Router:
    """Serves snapshots in small pieces, and passes the second piece of each through the next of ``faults``."""

    def __init__(self, history: History, directory: Path, faults) -> None:
        for group in history.groups:
            history.store_snapshot(directory, group)
        self._files = {group: next(directory.glob(f"snapshot-{group}-*")).read_bytes() for group in history.groups}
        self._faults = iter(faults)
        self.opened: list[int] = []
        self.router_ms = self.nodes_ms = TAKEN_MS

    def call(self, request, kind):
        if isinstance(request, OpenSnapshot):
            self.opened.append(request.group)
            return OpenedSnapshot(1, request.group, self.router_ms, self.nodes_ms)
        file = self._files[request.handle]
        data = file[request.offset : request.offset + 1000]
        return SnapshotPiece(len(file), next(self._faults, bytes)(data) if request.offset == 1000 else data)


def unavailable(_: bytes) -> bytes:
    raise Unavailable("node 1 does not respond")


def fetch(router: Router, path: Path) -> None:
    with BackupWriter(path, "cluster") as writer:
        download.download(router, BackupStarted("cluster", [0, 1, 2]), writer, lambda _: None)
        writer.finish()


def test_group_is_fetched_again_after_failure_or_corruption_and_meta_group_is_last(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(download, "RETRY_S", 0)
    history = History()
    router = Router(history, tmp_path, [unavailable, lambda data: b"\xff" + data[1:]])
    fetch(router, tmp_path / "out")
    assert router.opened == [1, 1, 1, 2, 0]
    with Backup(tmp_path / "out") as found:
        assert all(list(found.chunks(n)) == list(group.machine.export()) for n, group in history.groups.items())


@pytest.mark.parametrize(
    ("router_ms", "nodes_ms", "taken_ms", "ahead_ms"),
    [(9000, 9000, 0, 9000), (-500, 9000, -500, 9500), (0, -9000, 0, 0)],
)
def test_backup_records_how_far_nodes_are_ahead_of_earliest_other_clock(
    tmp_path, monkeypatch, router_ms, nodes_ms, taken_ms, ahead_ms
) -> None:
    monkeypatch.setattr(download, "time", SimpleNamespace(time=lambda: TAKEN_MS / 1000, monotonic=lambda: 0.0))
    router = Router(History(), tmp_path, [])
    router.router_ms, router.nodes_ms = TAKEN_MS + router_ms, TAKEN_MS + nodes_ms
    fetch(router, tmp_path / "out")
    with Backup(tmp_path / "out") as found:
        assert {(part.taken_ms - TAKEN_MS, part.ahead_ms) for part in found.parts.values()} == {(taken_ms, ahead_ms)}


def test_group_that_keeps_failing_ends_backup_with_advice(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(download, "RETRY_S", 0)
    monkeypatch.setattr(download, "RETRY_FOR_S", 0)
    with pytest.raises(Unavailable, match=r"cannot back up group 1: node 1 does not respond.*--data"):
        fetch(Router(History(), tmp_path, [unavailable] * 2), tmp_path / "out")
    assert not list(tmp_path.glob("out*"))
