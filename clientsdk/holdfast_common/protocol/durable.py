"""Syncs files so that they survive a power failure, also on macOS."""

from __future__ import annotations

import errno
import os
from typing import Final

try:
    import fcntl
except ImportError:  # Windows
    _FULL_SYNC: int | None = None
else:
    _FULL_SYNC = getattr(fcntl, "F_FULLFSYNC", None)  # On macOS, fsync leaves data in the drive's cache.

_UNSUPPORTED_ERRNOS: Final = frozenset({errno.EINVAL, errno.ENOTSUP, errno.ENOTTY})
"""The error codes of file systems that do not support a full sync, such as network file systems."""


def full_sync(fd: int) -> None:
    """Make the data and the metadata of a file or directory durable."""
    if _FULL_SYNC is not None:
        try:
            fcntl.fcntl(fd, _FULL_SYNC)
        except OSError as error:
            if error.errno not in _UNSUPPORTED_ERRNOS:
                raise
        else:
            return
    os.fsync(fd)
