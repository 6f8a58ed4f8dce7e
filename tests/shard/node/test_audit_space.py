"""Tests when the audit files give way, which records they drop, and that they account for every record."""

from __future__ import annotations

import asyncio
import gzip
import json
import os
import random
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from holdfast_common.protocol.changes import AuditRecord, audit_record_json
from holdfast_common.protocol.limits import (
    AUDIT_BYTES_MIN,
    AUDIT_FREE_BYTES_MAX,
    AUDIT_SHARE_BYTES,
    HISTORY_FREE_BYTES,
)
from holdfast_shard.node.audit_space import trim as trimming
from holdfast_shard.node.audit_space.room import AUDIT_FILE, must_trim
from holdfast_shard.node.meta_group import AuditFile
from holdfast_shard.raft.disk import RealDisk
from tests.support.polling import until

from .test_audit_file import audit_of, followed

MIB, GIB = 1 << 20, 1 << 30
FLOOD = ["operator", *(["flood"] * 400 + ["quiet"]) * 8, *["flood"] * 400]


def lines_of(writers: Iterable[str], first_seq: int = 1) -> bytes:
    """Return a record of about 1 KB for each writer. Its target tries to pass for another writer."""
    rng = random.Random(first_seq)
    records = (
        AuditRecord(seq, 0, 1, writer, "", "", "", "lock.break", 1, '"actor":{"tenant":"flood"', {}, {"reason": reason})
        for seq, writer in enumerate(writers, first_seq)
        for reason in [rng.randbytes(400).hex()]
    )
    return b"".join(msgspec.json.encode(audit_record_json(record)) + b"\n" for record in records)


def check_accounts(data: bytes, count: int) -> list[dict[str, Any]]:
    """Check that each of ``count`` records is present or reported missing, once and in order. Return the lines."""
    lines = [json.loads(line) for line in data.splitlines()]
    ranges = [line.get("missing", [line["seq"]] * 2) for line in lines]
    assert [seq for first, last in ranges for seq in range(first, last + 1)] == list(range(1, count + 1))
    assert [line["seq"] for line in lines] == [last for _, last in ranges]
    return lines


def kept_by_writer(lines: list[dict[str, Any]]) -> Counter[str]:
    return Counter(line["actor"]["tenant"] for line in lines if "actor" in line)


def trim(directory: Path) -> Counter[str]:
    dropped: Counter[str] = Counter()
    trimming.trim(directory, os.getppid(), dropped)
    return dropped


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Provide the size and the free space that the file system reports."""
    disk = SimpleNamespace(total=256 * MIB, free=MIB)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    return disk


@pytest.fixture(params=[0, 1 << 20], ids=["copy", "end first"])
def end_bytes(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, disk: SimpleNamespace) -> None:
    monkeypatch.setattr(trimming, "END_BYTES", request.param * 5 // 2)
    disk.free = 600 << 10


@pytest.mark.parametrize(
    ("total", "free", "size", "has_history"),
    [
        (256 * MIB, 16 * MIB, 200 * MIB, False),
        (20 * GIB, AUDIT_FREE_BYTES_MAX, 19 * GIB, False),
        (20 * GIB, HISTORY_FREE_BYTES + AUDIT_FREE_BYTES_MAX, 17 * GIB, True),
        (20 * GIB, 100 * MIB, 100 * MIB, False),
    ],
)
def test_files_are_trimmed_from_the_first_byte_that_the_disk_is_short(
    tmp_path: Path, disk: SimpleNamespace, total: int, free: int, size: int, has_history: bool
) -> None:
    with (tmp_path / AUDIT_FILE).open("wb") as file:
        file.truncate(size)
    if has_history:
        (tmp_path / "history.sqlite").touch()
    disk.total, disk.free = total, free
    assert not must_trim(tmp_path)
    disk.free -= 1
    assert must_trim(tmp_path)


@pytest.mark.parametrize(("free", "size"), [(HISTORY_FREE_BYTES, AUDIT_SHARE_BYTES), (0, AUDIT_BYTES_MIN)])
def test_small_files_are_kept_when_something_else_fills_the_disk(
    tmp_path: Path, disk: SimpleNamespace, free: int, size: int
) -> None:
    disk.total, disk.free = 20 * GIB, free
    (tmp_path / "history.sqlite").touch()
    with (tmp_path / AUDIT_FILE).open("wb") as file:
        file.truncate(size)
        assert not must_trim(tmp_path)
        file.truncate(size + 1)
        assert must_trim(tmp_path)


@pytest.mark.usefixtures("end_bytes")
def test_largest_writer_loses_its_oldest_records_and_the_file_says_so(tmp_path: Path) -> None:
    path = tmp_path / AUDIT_FILE
    path.write_bytes(lines_of(FLOOD))
    path.chmod(0o640)
    dropped = Counter[str]()
    for floods in (1, 2):
        dropped += trim(tmp_path)
        lines = check_accounts(path.read_bytes(), floods * len(FLOOD))
        assert dropped.keys() == {"flood"}
        assert kept_by_writer(lines) + dropped == Counter(FLOOD * floods)
        assert sum(line.get("dropped", 0) for line in lines) == dropped.total()
        assert lines[1] == {"seq": 401, "missing": [2, 401], "dropped": 400}
        assert "actor" in lines[-1]
        assert not must_trim(tmp_path)
        with path.open("ab") as file:
            file.write(lines_of(FLOOD, len(FLOOD) + 1))
    assert path.stat().st_mode & 0o777 == 0o640


@pytest.mark.usefixtures("end_bytes")
def test_two_floods_give_way_before_a_smaller_writer(tmp_path: Path) -> None:
    writers = ["busy"] * 250 + ["one", "two"] * 1000
    (tmp_path / AUDIT_FILE).write_bytes(lines_of(writers))
    trim(tmp_path)
    kept = kept_by_writer(check_accounts((tmp_path / AUDIT_FILE).read_bytes(), len(writers)))
    assert kept["busy"] == 250
    assert 0 < kept["one"] == kept["two"] < 250


def test_rotated_files_give_way_before_a_quiet_current_file(tmp_path: Path, disk: SimpleNamespace) -> None:
    packed, plain, current = (tmp_path / (AUDIT_FILE + suffix) for suffix in (".2.gz", ".1", ""))
    packed.write_bytes(gzip.compress(lines_of(FLOOD), 1))
    plain.write_bytes(lines_of(FLOOD, len(FLOOD) + 1))
    current.write_bytes(lines_of(["quiet"], 2 * len(FLOOD) + 1))
    others = {f"{AUDIT_FILE}.3.gz": packed.read_bytes()[:9999], f"{AUDIT_FILE}.4.xz": b"\xfd7zXZ\n\xff"}
    for name, data in others.items():
        (tmp_path / name).write_bytes(data)
    inode = current.stat().st_ino
    assert trim(tmp_path).keys() == {"flood"}
    old = gzip.decompress(packed.read_bytes())
    kept = kept_by_writer(check_accounts(old + plain.read_bytes() + current.read_bytes(), 2 * len(FLOOD) + 1))
    assert (kept["operator"], kept["quiet"], b'{"tenant":"flood"' in old) == (2, 17, False)
    assert not must_trim(tmp_path)
    assert current.stat().st_ino == inode
    assert {name: (tmp_path / name).read_bytes() for name in others} == others


@pytest.mark.parametrize("event", ["rotation", "copytruncate", "full disk", "node stops"])
def test_interrupted_copy_replaces_nothing(
    tmp_path: Path, disk: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    path, data = tmp_path / AUDIT_FILE, lines_of(FLOOD)
    path.write_bytes(data)
    events: dict[str, Callable[[], object]] = {
        "rotation": lambda: (path.rename(tmp_path / "rotated"), path.touch()),
        "copytruncate": lambda: path.write_bytes(b""),
        "full disk": lambda: setattr(disk, "free", 0),
        "node stops": lambda: monkeypatch.setattr(os, "getppid", lambda: -1),
    }

    def disk_usage(asked: Path) -> SimpleNamespace:
        if asked != tmp_path and event in events:  # The copy has begun.
            events.pop(event)()
        return disk

    monkeypatch.setattr(shutil, "disk_usage", disk_usage)
    monkeypatch.setattr(trimming, "END_BYTES", 0)
    with pytest.raises(Exception, match=r"was rotated|no room|has stopped"):
        trim(tmp_path)
    assert path.read_bytes() == (b"" if event in ("rotation", "copytruncate") else data)


@pytest.mark.usefixtures("end_bytes")
def test_restart_does_not_append_dropped_records_again(tmp_path: Path) -> None:
    audit = audit_of(2000, "t" * 1000)
    followed(tmp_path, audit)
    trim(tmp_path)
    trimmed = (tmp_path / AUDIT_FILE).read_bytes()
    followed(tmp_path, audit)
    assert (tmp_path / AUDIT_FILE).read_bytes() == trimmed
    assert check_accounts(trimmed, 2000)[0]["dropped"] > 1000


def test_records_wait_during_a_pause_and_a_torn_end_is_written_again(tmp_path: Path) -> None:
    path, file = tmp_path / AUDIT_FILE, AuditFile(RealDisk(tmp_path))
    file.append_new(audit_of(3))
    before = path.read_bytes()
    file.pause()
    file.append_new(audit_of(5))
    assert path.read_bytes() == before
    path.write_bytes(before[:-200])
    file.resume(may_be_torn=True)
    assert kept_by_writer(check_accounts(path.read_bytes(), 5)).total() == 5


async def test_end_that_a_failed_write_has_torn_is_written_again(
    tmp_path: Path, disk: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    path, file, program = tmp_path / AUDIT_FILE, AuditFile(RealDisk(tmp_path)), tmp_path / "failing"
    file.append_new(audit_of(2000, "t" * 1000))
    program.write_text(
        f"#!/usr/bin/env python\nimport os\nos.truncate({str(path)!r}, {path.stat().st_size - 200})\n"
        """print('{"count": 0, "tenants": {}, "why": "No space left on device"}')\n"""
    )
    program.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(program))
    task = asyncio.create_task(file.keep_room(lambda error: pytest.fail(repr(error))))
    await until(lambda: "cannot trim" in caplog.text)
    task.cancel()
    file.append_new(audit_of(2001, "t" * 1000))
    assert kept_by_writer(check_accounts(path.read_bytes(), 2001)).total() == 2001


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has this score")
def test_kernel_kills_the_trimming_process_before_the_node(tmp_path: Path) -> None:
    code = f"from {trimming.__name__} import main; main(); print(open('/proc/self/oom_score_adj').read())"
    output = subprocess.check_output([sys.executable, "-c", code, str(os.getpid()), str(tmp_path)], text=True)
    assert output.split()[-1] == "1000"
