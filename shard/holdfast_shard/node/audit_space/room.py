"""How the audit files share the disk with the journal and the history."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Final

from holdfast_common.protocol.limits import (
    AUDIT_BYTES_MIN,
    AUDIT_FREE_BYTES_MAX,
    AUDIT_FREE_DIVISOR,
    AUDIT_SHARE_BYTES,
    HISTORY_FREE_BYTES,
)
from holdfast_shard.recorder.channel import FILE as HISTORY_FILE

AUDIT_FILE: Final = "audit.jsonl"
DRAFT_FILE: Final = "audit.tmp"
"""The copy that will replace an audit file. Its name keeps it from being taken for a rotated file."""


def audit_files(directory: Path) -> list[Path]:
    """Return the audit file and its rotated predecessors. A symbolic link leads to space that is not the node's."""
    return [path for path in directory.glob(f"{AUDIT_FILE}*") if path.is_file() and not path.is_symlink()]


def must_trim(directory: Path) -> bool:
    """Return whether the disk is nearly full, and the audit files are larger than their room."""
    disk = shutil.disk_usage(directory)
    if not disk.total or _spare(directory, disk.free) >= min(disk.total // AUDIT_FREE_DIVISOR, AUDIT_FREE_BYTES_MAX):
        return False
    return sum(path.stat().st_size for path in audit_files(directory)) > room(directory)


def room(directory: Path) -> int:
    """Return the bytes that trimmed files must fit into. This is free space, because they are written as copies."""
    free_bytes = shutil.disk_usage(directory).free
    return max(_spare(directory, free_bytes), min(free_bytes, AUDIT_SHARE_BYTES), AUDIT_BYTES_MIN)


def _spare(directory: Path, free_bytes: int) -> int:
    """Return the free bytes that can be used before the recorder gives up some of the history."""
    return free_bytes - (HISTORY_FREE_BYTES if (directory / HISTORY_FILE).exists() else 0)
