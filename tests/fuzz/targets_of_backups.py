"""Fuzzes the reader of backups. Every file must be summarized, or be rejected as unusable."""

from __future__ import annotations

import hashlib
import tempfile
import zlib
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from holdfast_shard.backup import file
from holdfast_shard.backup.file import Backup, BackupUnusable
from holdfast_shard.backup.summary import summarize

SAMPLE: Final = Path(__file__).parents[1] / "shard" / "backup" / "version-1-moving.backup"


def backup_file(data: bytes) -> None:
    with tempfile.NamedTemporaryFile(buffering=0) as copy, suppress(BackupUnusable):
        copy.write(data)
        with Backup(Path(copy.name)) as backup:
            summarize(backup)


def backup_record(data: bytes) -> None:
    """Replace one record of the sample, and correct all checksums. The bytes are its number, kind and payload."""
    records = list(sample_records())
    if len(data) > 1:
        records[data[0] % len(records)] = data[1:]
    backup_file(backup_of(records))


@cache
def sample_records() -> tuple[bytes, ...]:
    """Return the kind and the payload of each record in the sample, except for the last one."""
    records = []
    with Backup(SAMPLE) as backup:
        for kind, _, payload, _ in backup._read_records(len(backup._read_file_header())):
            if kind == file._END:
                break
            records.append(kind + payload)
    return tuple(records)


def backup_of(records: list[bytes]) -> bytes:
    """Return a file with these records. ``BackupWriter`` would sync it, and cannot write invalid descriptions."""
    content = file._with_crc(file._FILE_HEADER.pack(file.MAGIC, file.VERSION)) + b"".join(map(_framed, records))
    return content + _framed(file._END + hashlib.sha256(content).digest())


def _framed(record: bytes) -> bytes:
    kind, payload = record[:1], record[1:]
    return file._with_crc(file._RECORD_HEADER.pack(kind, len(payload), zlib.crc32(payload))) + payload
