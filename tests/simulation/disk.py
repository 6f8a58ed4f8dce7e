"""An in-memory disk on which a crash preserves all synced data and an arbitrary part of the rest.

A sector (4 KiB) is written completely or not at all, and unsynced sectors persist in any combination. Directory changes
persist in order, up to any point after the last `sync_directory`. After a failed sync, the unsynced sectors may be lost
even though reads still return them (fsyncgate).
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Final

from holdfast_shard.raft.disk import TEMPORARY_SUFFIX
from holdfast_shard.raft.disk_errors import DirectoryInUse, DiskError, DiskFull

SECTOR_BYTES: Final = 4096
"""The default sector size."""
AHEAD_BYTES: Final = 10_000


class _File:
    """Invariant: `dirty` holds the sectors in which `data` may differ from `durable`."""

    def __init__(self, sector_bytes: int) -> None:
        self._sector_bytes = sector_bytes
        self.data = bytearray()
        self.durable = bytearray()
        self.dirty: set[int] = set()
        self.ahead = False
        """Whether preallocated zeros follow `data`. They become visible when the process or the system dies."""
        self.has_unsynced_trim = False
        """Whether the zeros have been removed, but may return after a power failure."""

    def extend(self, data: bytes) -> None:
        before = len(self.data)
        self.data += data
        self.touch(before)

    def touch(self, offset: int) -> None:
        """Mark the sectors from `offset` onwards as dirty."""
        self.dirty.update(range(offset // self._sector_bytes, (len(self.data) - 1) // self._sector_bytes + 1))

    def sync(self, size: int) -> None:
        """Make the first `size` bytes durable. The others were written after the sync had begun."""
        self._persist(self.dirty, size)
        self.has_unsynced_trim = False
        self.dirty.clear()
        if size < len(self.data):
            self.touch(size)

    def cut(self, size: int) -> None:
        del self.data[size:]
        del self.durable[size:]
        self.sync(len(self.data))

    def lose(self, rng: random.Random) -> None:
        """Simulate a failed sync: write some dirty sectors, and mark all of them as clean."""
        self._persist({sector for sector in sorted(self.dirty) if rng.random() < 0.5}, len(self.durable))
        self.dirty.clear()

    def crash(self, rng: random.Random) -> None:
        """Set `data` to what a reader finds after a power failure."""
        if self.dirty:
            size = rng.choice((len(self.durable), len(self.data), rng.randint(len(self.durable), len(self.data))))
            share = rng.choice((0.0, 0.5, 0.9, 1.0))
            self._persist({sector for sector in sorted(self.dirty) if rng.random() < share}, size)
        if self.ahead or self.has_unsynced_trim:
            self.durable += bytes(rng.choice((0, rng.randint(1, AHEAD_BYTES))))
            self.ahead = self.has_unsynced_trim = False
        self.data = bytearray(self.durable)
        self.dirty.clear()

    def kill(self) -> None:
        """Set `data` to what a reader finds after the process has died."""
        if self.ahead:
            self.extend(bytes(AHEAD_BYTES))
            self.ahead = False

    def _persist(self, sectors: set[int], size: int) -> None:
        if len(self.durable) < size:
            self.durable += bytes(size - len(self.durable))
        for sector in sectors:
            at, end = sector * self._sector_bytes, min((sector + 1) * self._sector_bytes, size)
            if at < end:
                self.durable[at:end] = self.data[at:end]


class SimAppendFile:
    def __init__(self, disk: SimDisk, file: _File) -> None:
        self._disk = disk
        self._file = file
        self._crashes = disk.crashes
        self._closed = False

    @property
    def size(self) -> int:
        return len(self._file.data)

    def _check(self) -> None:
        assert not self._closed, "used after close"
        assert self._crashes == self._disk.crashes, "used after a crash"
        self._disk.check()

    def write(self, data: bytes) -> None:
        self._check()
        self._disk.changing(lambda: self._file.extend(data[: self._disk.rng.randint(0, len(data))]))
        room = self._disk.room_bytes()
        self._file.extend(data[:room])
        if room < len(data):
            raise DiskFull("disk full: cannot write to the simulated disk")

    def write_all(self, buffers: Sequence[bytes]) -> None:
        self.write(b"".join(buffers))

    def sync(self) -> None:
        self._check()
        self._disk.changing()
        self._disk.syncs += 1
        size = self.size
        if self._disk.on_sync is not None:
            self._disk.on_sync()
        if self._disk.failing_syncs:
            self._disk.failing_syncs -= 1
            self._file.lose(self._disk.rng)
            raise DiskError("cannot sync on the simulated disk: input/output error")
        self._file.sync(size)

    def trim(self) -> None:
        self._check()
        self._file.has_unsynced_trim |= self._file.ahead
        self._file.ahead = False

    def close(self) -> None:
        self._closed = True


class SimReadFile:
    def __init__(self, file: _File) -> None:
        self._file = file
        self._size = len(file.data)

    @property
    def size(self) -> int:
        return self._size

    def read(self, offset: int, length: int) -> bytes:
        return bytes(self._file.data[offset : offset + length])

    def close(self) -> None:
        pass


class SimDisk:
    """Implements `holdfast_shard.raft.disk.Disk`. Faults: `failing`, `failing_syncs`, `capacity_bytes`, `rot`,
    `on_change`."""

    def __init__(self, *, capacity_bytes: int | None = None, seed: int = 0, sector_bytes: int = SECTOR_BYTES) -> None:
        self._sector_bytes = sector_bytes
        self.rng = random.Random(seed)
        """The random source that decides which sectors a failed sync loses."""
        self.capacity_bytes = capacity_bytes
        self.failing = False
        """Whether every modifying operation fails."""
        self.failing_syncs = 0
        """The number of upcoming file syncs that will fail."""
        self.syncs = 0
        self.crashes = 0
        self.on_change: Callable[[Callable[[], None]], None] | None = None
        """A hook that is called before each change or sync, with a function that performs part of that operation.

        If the hook raises, the process ends in the middle of the operation.
        """
        self.on_sync: Callable[[], None] | None = None
        """A hook that is called during each sync of a file or the directory, to let time pass."""
        self._names: dict[str, _File] = {}
        self._durable_names: dict[str, _File] = {}
        self._versions: list[dict[str, _File]] = []
        """The directory after each change since it was last synced."""
        self._locked = False

    # The protocol.

    @property
    def place(self) -> str:
        return "the simulated disk"

    def append(self, name: str, *, ahead: bool = False) -> SimAppendFile:
        if name not in self._names:
            self.check()
            self._names[name] = _File(self._sector_bytes)
            self._changed()
        self._names[name].ahead = ahead
        return SimAppendFile(self, self._names[name])

    def open(self, name: str) -> SimReadFile:
        return SimReadFile(self._file(name))

    def read(self, name: str) -> bytes:
        return bytes(self._file(name).data)

    def names(self) -> list[str]:
        return sorted(self._names)

    def exists(self, name: str) -> bool:
        return name in self._names

    def write_atomic(self, name: str, data: bytes) -> None:
        temporary = name + TEMPORARY_SUFFIX
        if self.exists(temporary):
            self.remove(temporary)
        file = self.append(temporary)
        file.write(data)
        file.sync()
        self.rename(temporary, name)
        self.sync_directory()

    def truncate(self, name: str, size: int) -> None:
        self.check()
        self.changing()
        self._file(name).cut(size)

    def write_again(self, name: str, offset: int) -> None:
        file = self._file(name)
        file.touch(offset)
        SimAppendFile(self, file).sync()

    def rename(self, old: str, new: str) -> None:
        self.check()
        self.changing()
        self._file(old)
        self._names[new] = self._names.pop(old)
        self._changed()

    def remove(self, name: str) -> None:
        self.check()
        self.changing()
        self._file(name)
        del self._names[name]
        self._changed()

    def sync_directory(self) -> None:
        self.check()
        self.changing()
        covered = self._versions[-1:]
        if self.on_sync is not None:
            self.on_sync()
        # The changes that were made meanwhile stay unsynced. Another sync may have covered more.
        for position, version in enumerate(self._versions):
            if covered and version is covered[0]:
                self._durable_names = version
                del self._versions[: position + 1]
                return

    def lock(self) -> None:
        if self._locked:
            raise DirectoryInUse("the simulated disk is in use by another process")
        self._locked = True

    # Faults.

    def crash(self, rng: random.Random) -> None:
        """Simulate a power failure. Files that were opened before must not be used afterwards."""
        self.crashes += 1
        self._locked = False
        self._names = dict(rng.choice((self._durable_names, *self._versions)))
        for name in sorted(self._names):
            self._names[name].crash(rng)
        self.sync_directory_after_crash()

    def kill(self) -> None:
        """Simulate the death of the process. All written data stays readable, but unsynced data is not yet durable."""
        self.crashes += 1
        self._locked = False
        for file in self._names.values():
            file.kill()

    def copy(self) -> SimDisk:
        """Return another disk with the files as they can be read now, like a snapshot of the volume."""
        other = SimDisk(sector_bytes=self._sector_bytes)
        for name in self.names():
            file = other.append(name)
            file.write(self.read(name))
            file.sync()
        other.sync_directory()
        return other

    def repair(self) -> None:
        """Cancel all pending faults."""
        self.failing = False
        self.failing_syncs = 0
        self.capacity_bytes = None
        self.on_change = None

    def rot(self, name: str, offset: int, mask: int = 1) -> None:
        """Flip bits of one byte, on the disk and for readers."""
        assert 0 < mask < 256
        file = self._file(name)
        file.data[offset] ^= mask
        if offset < len(file.durable):
            file.durable[offset] ^= mask

    def overwrite(self, name: str, at: int, data: bytes) -> None:
        for offset, (old, new) in enumerate(zip(self.read(name)[at:], data, strict=False), at):
            if old != new:
                self.rot(name, offset, old ^ new)

    # What files and faults ask.

    def check(self) -> None:
        if self.failing:
            raise DiskError("the simulated disk fails: input/output error")

    def changing(self, part: Callable[[], None] = lambda: None) -> None:
        if self.on_change is not None:
            self.on_change(part)

    def room_bytes(self) -> int:
        if self.capacity_bytes is None:
            return 1 << 62
        return max(self.capacity_bytes - self.used_bytes(), 0)

    def used_bytes(self) -> int:
        return sum(len(file.data) for file in self._names.values())

    def sync_directory_after_crash(self) -> None:
        self._durable_names = dict(self._names)
        self._versions.clear()

    def _changed(self) -> None:
        self._versions.append(dict(self._names))

    def _file(self, name: str) -> _File:
        if name not in self._names:
            raise FileNotFoundError(name)
        return self._names[name]
