"""Tests that the real and the simulated disk behave alike, and that a simulated crash loses unsynced data."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from holdfast_common.protocol import durable
from holdfast_shard.raft.disk import LOCK_FILE, Disk, RealDisk
from holdfast_shard.raft.disk_errors import DirectoryInUse, DiskError, DiskFull
from tests.simulation.disk import SECTOR_BYTES, SimDisk


@pytest.fixture(params=["real", "simulated"])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Disk:
    return RealDisk(tmp_path / "data") if request.param == "real" else SimDisk()


def put(disk: Disk, name: str, data: bytes) -> None:
    file = disk.append(name)
    file.write(data)
    file.close()


def test_append_continues_at_end_of_file(disk: Disk) -> None:
    put(disk, "a", b"one")
    file = disk.append("a")
    assert file.size == 3
    file.write_all([b"", b" two", b" three"])
    assert file.size == 13
    file.sync()
    file.close()
    assert disk.read("a") == b"one two three"


def test_write_all_handles_more_buffers_than_one_system_call_accepts(disk: Disk) -> None:
    file = disk.append("a")
    buffers = [b"%d," % number for number in range(5_000)]
    file.write_all(buffers)
    assert disk.read("a") == b"".join(buffers)
    assert file.size == len(b"".join(buffers))
    file.close()


def test_open_file_is_read_by_offset_even_after_removal(disk: Disk) -> None:
    put(disk, "a", b"0123456789")
    file = disk.open("a")
    assert (file.size, file.read(3, 4), file.read(8, 100), file.read(20, 5)) == (10, b"3456", b"89", b"")
    disk.remove("a")
    assert file.read(0, 2) == b"01", "an open file outlives its name"
    file.close()


def test_directory_listing_reflects_renames_and_removals(disk: Disk) -> None:
    for name in ("b", "a", "c"):
        put(disk, name, name.encode())
    disk.rename("c", "a")
    disk.remove("b")
    disk.sync_directory()
    assert disk.names() == ["a"]
    assert (disk.read("a"), disk.exists("a"), disk.exists("b")) == (b"c", True, False)


def test_atomic_write_replaces_the_file_and_any_stale_temporary_file(disk: Disk) -> None:
    disk.write_atomic("a", b"first")
    put(disk, "a.tmp", b"left behind by a crash")
    disk.write_atomic("a", b"second")
    assert disk.names() == ["a"]
    assert disk.read("a") == b"second"


def test_append_after_truncate_continues_at_new_end(disk: Disk) -> None:
    put(disk, "a", b"0123456789")
    disk.truncate("a", 4)
    put(disk, "a", b"x")
    assert disk.read("a") == b"0123x"


def test_missing_file_raises_file_not_found(disk: Disk) -> None:
    calls: list[Callable[[str], object]] = [disk.read, disk.open, disk.remove]
    for call in calls:
        with pytest.raises(FileNotFoundError):
            call("nothing")
    with pytest.raises(FileNotFoundError):
        disk.rename("nothing", "a")
    with pytest.raises(FileNotFoundError):
        disk.truncate("nothing", 0)


# The real disk.


def test_directory_locked_by_another_user_is_rejected(tmp_path: Path) -> None:
    first, second = RealDisk(tmp_path), RealDisk(tmp_path)
    first.lock()
    first.lock()
    with pytest.raises(DirectoryInUse, match=f"{tmp_path} is in use by another process"):
        second.lock()
    first.close()
    second.lock()


@pytest.mark.parametrize("name", ["", LOCK_FILE])
def test_node_cannot_lock_its_directory_while_the_directory_or_its_lock_file_is_locked(
    tmp_path: Path, name: str
) -> None:
    """The first release locks only the directory, and another machine on NFS sees only the lock on the file."""
    (tmp_path / LOCK_FILE).touch()
    other = os.open(tmp_path / name, os.O_RDONLY)
    fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
    with pytest.raises(DirectoryInUse):
        RealDisk(tmp_path).lock()
    os.close(other)
    RealDisk(tmp_path).lock()


def test_sync_uses_full_fsync_on_macos(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[int] = []
    monkeypatch.setattr(durable, "_FULL_SYNC", 51)
    monkeypatch.setattr(fcntl, "fcntl", lambda _fd, command: synced.append(command))
    RealDisk(tmp_path).sync_directory()
    assert synced == [51]


def test_write_to_full_disk_raises_disk_full() -> None:
    file = RealDisk("/dev").append("full")
    for buffers in ([b"x"], [b"x", b"y"]):
        with pytest.raises(DiskFull, match="disk full: cannot write /dev/full: No space left on device; free space"):
            file.write_all(buffers)
    with pytest.raises(DiskFull):
        file.write(b"x")
    file.close()


def test_path_that_is_not_directory_raises_disk_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    for path in (tmp_path / "file", tmp_path / "file" / "data"):
        with pytest.raises(DiskError, match="cannot use directory"):
            RealDisk(path)


def test_open_error_names_operation_and_path(tmp_path: Path) -> None:
    (tmp_path / "name").mkdir()
    with pytest.raises(DiskError, match=f"cannot open {tmp_path}/name: Is a directory"):
        RealDisk(tmp_path).append("name")


def test_files_are_accessible_only_to_owner(tmp_path: Path) -> None:
    disk = RealDisk(tmp_path / "data")
    put(disk, "a", b"x")
    assert os.stat(tmp_path / "data").st_mode & 0o077 == 0
    assert os.stat(tmp_path / "data" / "a").st_mode & 0o077 == 0


# The simulated disk.


def outcomes(size: int, synced: int) -> set[bytes]:
    """Return the distinct contents that 200 crashes leave in a file of `size` bytes, of which `synced` were synced."""
    left = set()
    for seed in range(200):
        disk = SimDisk()
        file = disk.append("a")
        file.write(b"x" * synced)
        file.sync()
        disk.sync_directory()
        file.write(b"y" * (size - synced))
        disk.crash(Random(seed))
        left.add(disk.read("a"))
    return left


def test_simulated_crash_keeps_synced_data() -> None:
    assert outcomes(5_000, 5_000) == {b"x" * 5_000}
    assert all(data.startswith(b"x" * 3_000) for data in outcomes(5 * SECTOR_BYTES, 3_000))


def test_simulated_crash_keeps_random_subset_of_unsynced_sectors() -> None:
    left = outcomes(4 * SECTOR_BYTES, 0)
    whole = [data for data in left if len(data) == 4 * SECTOR_BYTES]
    shapes = {tuple(data[at] == ord("y") for at in range(0, len(data), SECTOR_BYTES)) for data in whole}
    assert len(shapes) >= 12, "nearly every combination of four sectors"
    assert len({len(data) for data in left}) > 20, "and many lengths"


def test_simulated_crash_keeps_prefix_of_unsynced_directory_changes() -> None:
    left = set()
    for seed in range(50):
        disk = SimDisk()
        put(disk, "a", b"")
        disk.sync_directory()
        put(disk, "b", b"")
        disk.rename("a", "c")
        disk.crash(Random(seed))
        left.add(tuple(disk.names()))
    assert left == {("a",), ("a", "b"), ("b", "c")}


def test_data_of_failed_sync_can_be_lost_despite_later_sync() -> None:
    lost = 0
    for seed in range(20):
        disk = SimDisk(seed=seed)
        file = disk.append("a")
        file.write(b"x" * SECTOR_BYTES)
        disk.sync_directory()
        disk.failing_syncs = 1
        with pytest.raises(DiskError):
            file.sync()
        file.sync()
        assert disk.read("a") == b"x" * SECTOR_BYTES, "reading still shows it"
        disk.crash(Random(seed))
        lost += disk.read("a") != b"x" * SECTOR_BYTES
    assert lost > 0


def test_file_opened_before_simulated_crash_cannot_be_written() -> None:
    disk = SimDisk()
    file = disk.append("a")
    disk.sync_directory()
    disk.crash(Random(1))
    with pytest.raises(AssertionError, match="after a crash"):
        file.write(b"x")


def test_simulated_directory_lock_is_released_by_crash() -> None:
    disk = SimDisk()
    disk.lock()
    with pytest.raises(DirectoryInUse):
        disk.lock()
    disk.crash(Random(1))
    disk.lock()
