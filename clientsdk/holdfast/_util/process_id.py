"""Which process is this? Asked several times for each lock, for a child that C code has forked may not rely on those of
its parent. A system call each time would cost a sixth of all that a lock does. So a page says it that children find
empty."""

from __future__ import annotations

import mmap
import os
from typing import Final, Protocol

_WIPE_ON_FORK: Final = 18
"""``MADV_WIPEONFORK``, since Linux 4.14; Python has no name for it."""


class _Page(Protocol):
    def __getitem__(self, at: int, /) -> int: ...


class _Pid:
    """Where there is no such page."""

    def __getitem__(self, at: int, /) -> int:
        return os.getpid()


def _make_page() -> mmap.mmap | None:
    try:
        page = mmap.mmap(-1, mmap.PAGESIZE, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        page.madvise(_WIPE_ON_FORK)
    except (AttributeError, OSError, TypeError, ValueError):
        return None
    return page


_page = _make_page()
_generation = 0
PROCESS: Final[_Page] = _page if _page is not None else _Pid()
"""``PROCESS[0]`` is what :func:`this_process` returned if that was here."""


def this_process() -> int:
    """Other than any ancestor's."""
    global _generation  # noqa: PLW0603 - children go on counting
    if _page is not None and not _page[0]:
        _generation = _generation % 255 + 1
        _page[0] = _generation
    return PROCESS[0]
