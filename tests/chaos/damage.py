"""Functions that damage a node's data directory by filling the disk, flipping a journal byte or adding a torn tail."""

from __future__ import annotations

import errno
import os
import random
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from holdfast_shard.raft.segments import HEADER, HEADER_BYTES, is_valid_record

DISK_BYTES: Final = 64 << 20
LEFT_BYTES: Final = 64 << 10
FILL_STEP_BYTES: Final = 1 << 20
FILL_TIMEOUT_S: Final = 30.0
TORN_BYTES_MAX: Final = 5000


def missing() -> str:
    """Return why this process cannot mount a small file system, or an empty string if it can."""
    if os.geteuid() != 0:
        return "needs root"
    with tempfile.TemporaryDirectory() as directory:
        try:
            disk = Path(directory, "disk")
            disk.mkdir()
            with small_disk(disk):
                return ""
        except subprocess.CalledProcessError as error:
            return f"{' '.join(error.cmd)}: {error.stderr.decode().strip()}"


@contextmanager
def small_disk(at: Path) -> Iterator[None]:
    """Mount a small file system at ``at`` that contains the directory's files.

    The directory must not be in use when the block starts or ends.
    """
    aside = at.with_name(at.name + ".aside")
    at.rename(aside)
    at.mkdir(mode=0o700)
    used = sum(file.stat().st_size for file in aside.rglob("*"))
    options = f"mode=700,size={DISK_BYTES + 2 * used}"
    mount = ["mount", "-t", "tmpfs", "-o", options, "holdfast", str(at)]
    subprocess.run(mount, check=True, capture_output=True)
    try:
        shutil.copytree(aside, at, dirs_exist_ok=True)
        shutil.rmtree(aside)
        yield
    finally:
        if not aside.exists():
            shutil.copytree(at, aside)
        subprocess.run(["umount", "--lazy", str(at)], check=True)
        at.rmdir()
        aside.rename(at)


def fill(directory: Path) -> Path:
    """Fill the file system until 64 KiB remain, and return the path of the filler file."""
    ballast, deadline = directory / "ballast", time.monotonic() + FILL_TIMEOUT_S
    with ballast.open("ab", buffering=0) as file:
        # The node keeps writing, so the free space shrinks between a look at it and the write.
        while (spare := shutil.disk_usage(directory).free - LEFT_BYTES) > 0:
            if time.monotonic() > deadline:
                raise TimeoutError(f"{directory} still has {spare} bytes to fill after {FILL_TIMEOUT_S:g} s")
            try:
                file.write(bytes(min(spare, FILL_STEP_BYTES)))
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
    return ballast


@dataclass(frozen=True, slots=True)
class Flip:
    """One byte that was changed; flipping it again restores it."""

    path: Path
    offset: int
    bits: int

    def apply(self) -> None:
        with self.path.open("r+b") as file:
            file.seek(self.offset)
            byte = file.read(1)[0]
            file.seek(self.offset)
            file.write(bytes([byte ^ self.bits]))
            os.fsync(file.fileno())


def flip_synced(directory: Path, chance: random.Random) -> Flip:
    """Flip a byte in a record that the journal proves to be synced. The node must not be running."""
    path = chance.choice([segment for segment in _segments(directory) if segment.stat().st_size])
    records = _records(path)
    proved = max(synced for segment in _segments(directory) for _, _, _, synced in _records(segment))
    offset, length, _, _ = chance.choice([record for record in records if record[2] <= proved])
    flip = Flip(path, offset + chance.randrange(length), 1 << chance.randrange(8))
    flip.apply()
    return flip


def tear_tail(directory: Path, chance: random.Random) -> None:
    """Append the remains of an interrupted, unacknowledged write after the last record."""
    with _segments(directory)[-1].open("ab") as file:
        torn = chance.randbytes(chance.randint(1, TORN_BYTES_MAX))
        file.write(torn if chance.random() < 0.5 else bytes(len(torn)))


def _segments(directory: Path) -> list[Path]:
    return sorted(directory.glob("journal-*.log"))


def _records(path: Path) -> list[tuple[int, int, int, int]]:
    """Return the offset, length, number and ``synced`` of each record, up to the first damaged one."""
    data, segment = path.read_bytes(), int(path.stem.rpartition("-")[2], 16)
    found, at = [], 0
    while at + HEADER_BYTES <= len(data) and is_valid_record(data, at, segment):
        _, length, number, synced, *_ = HEADER.unpack_from(data, at)
        found.append((at, length, number, synced))
        at += length
    return found
