"""Detects a fork without a system call.

A child forked by C code must not rely on its parent's locks, so every lock checks several times which process it is in.
Calling ``getpid`` each time would take a sixth of a lock's CPU time. This module reads a memory page instead, which the
kernel clears in every child.
"""

from __future__ import annotations

import mmap
import os
from typing import Final, Protocol

_WIPE_ON_FORK: Final = 18
"""The value of ``MADV_WIPEONFORK``. Linux has it since 4.14, but Python has no constant for it."""


class _Page(Protocol):
    def __getitem__(self, index: int, /) -> int: ...


class _Pid:
    """The fallback for systems that cannot clear a page on fork. It calls ``getpid``."""

    def __getitem__(self, index: int, /) -> int:
        return os.getpid()


def _make_page() -> mmap.mmap | None:
    """Map a page of memory that the kernel zeroes in a forked child, or return None if that is not supported."""
    try:
        page = mmap.mmap(-1, mmap.PAGESIZE, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        page.madvise(_WIPE_ON_FORK)
    except (AttributeError, OSError, TypeError, ValueError):
        return None
    return page


_wipe_on_fork_page = _make_page()
_generation = 0
FORK_MARKER: Final[_Page] = _wipe_on_fork_page if _wipe_on_fork_page is not None else _Pid()
"""The fork marker.

``FORK_MARKER[0]`` equals the result of :func:`current_fork_marker` only in the process that called it.
"""


def current_fork_marker() -> int:
    """Return a number that distinguishes this process from its ancestors."""
    global _generation  # noqa: PLW0603 - children continue the count
    if _wipe_on_fork_page is not None and not _wipe_on_fork_page[0]:
        _generation = _generation % 255 + 1
        _wipe_on_fork_page[0] = _generation
    return FORK_MARKER[0]
