"""Measures and tunes the heap. The resident size is no measure, because it rarely falls when objects are freed."""

from __future__ import annotations

import ctypes
import os
import sys
from typing import Final, NamedTuple

EMPTY_SERVER_CONNECTIONS: Final = 1_000
"""The number of connections that take about as much memory as a server without any."""
_M_ARENA_MAX: Final = -8


class HeapSize(NamedTuple):
    blocks: int
    """The number of Python's allocations, whatever their size."""
    malloc_bytes: int
    """The size of large objects and of the state of C libraries, such as TLS. It is 0 without glibc 2.33 or later."""
    open_files: int

    def growth_since(self, earlier: HeapSize) -> float:
        """Return the factor by which the heap has grown beyond what additional connections explain."""
        expected = (EMPTY_SERVER_CONNECTIONS + self.open_files) / (EMPTY_SERVER_CONNECTIONS + earlier.open_files)
        growth = max(self.blocks / (earlier.blocks or 1), self.malloc_bytes / (earlier.malloc_bytes or 1))
        return growth / max(expected, 1)


class _MallocInfo(ctypes.Structure):
    _fields_ = tuple(
        (name, ctypes.c_size_t)
        for name in (
            "arena", "ordblks", "smblks", "hblks", "hblkhd", "usmblks", "fsmblks", "uordblks", "fordblks", "keepcost",
        )
    )  # fmt: skip


_mallinfo2: Final = getattr(ctypes.PyDLL(None), "mallinfo2", None)
if _mallinfo2 is not None:
    _mallinfo2.restype = _MallocInfo


def heap_size() -> HeapSize:
    info = _MallocInfo() if _mallinfo2 is None else _mallinfo2()
    return HeapSize(sys.getallocatedblocks(), info.uordblks + info.hblkhd, _count_open_files())


def share_heap_between_threads() -> None:
    """Let all later threads use the main arena of glibc's allocator.

    Otherwise each of several arenas keeps the memory of the largest scrape or export that has ever run in it. Threads
    that mostly hold the interpreter's lock gain no speed from their own arenas.
    """
    if _mallinfo2 is not None:
        ctypes.PyDLL(None).mallopt(_M_ARENA_MAX, 1)


def _count_open_files() -> int:
    try:
        return os.stat("/proc/self/fd").st_size or len(os.listdir("/proc/self/fd"))  # The size is 0 before Linux 6.2.
    except OSError:
        return 0
