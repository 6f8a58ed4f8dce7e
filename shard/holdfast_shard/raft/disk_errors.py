"""The errors of disk operations. They are separate from the files, which are compiled (ADR 7)."""

from __future__ import annotations

import errno
from pathlib import Path
from typing import Final, NoReturn

_DISK_FULL_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})


class DiskError(Exception):
    """A disk operation failed. The message names the operation, the path and the cause."""


class DiskFull(DiskError):
    """The disk is full, or a quota or file size limit was reached. The data being written may be incomplete."""


class DirectoryInUse(DiskError):
    """Another process is using this directory."""


class JournalFailed(DiskError):
    """A journal write or sync failed. It is never retried, and the journal is unusable until the process restarts."""


class JournalFull(JournalFailed, DiskFull):
    """A journal write or sync failed because the disk is full."""


def fail(error: OSError, operation: str, path: Path) -> NoReturn:
    """Raise the DiskError that corresponds to `error`. A FileNotFoundError is raised as it is."""
    if error.errno in _DISK_FULL_ERRNOS:
        raise DiskFull(f"disk full: cannot {operation} {path}: {error.strerror}; free space on that volume") from error
    if isinstance(error, FileNotFoundError):
        raise error
    raise DiskError(f"cannot {operation} {path}: {error.strerror or error}") from error
