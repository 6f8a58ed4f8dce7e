"""Measures and tunes the heap. The resident size is no measure, because it rarely falls when objects are freed."""

from __future__ import annotations

import ctypes
import os
import sys
from typing import Final, NamedTuple

EMPTY_SERVER_CONNECTIONS: Final = 1_000
"""The number of connections that take about as much memory as a server without any."""
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8
_MAPPED_BYTES_MIN: Final = 1 << 19
"""The size from which a block gets pages of its own. It must exceed the 256 KiB that each read of TLS allocates."""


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


def tune_allocator() -> None:
    """Stop glibc from keeping the memory of scrapes and exports. Call this before starting any thread."""
    if _mallinfo2 is None:
        return
    mallopt = ctypes.PyDLL(None).mallopt
    # Each arena would grow to the largest job that has ever run in it. Threads that mostly hold the interpreter's lock
    # gain no speed from their own arenas.
    mallopt(_M_ARENA_MAX, 1)
    # By default, these thresholds follow the largest block that was freed. Later ones would then stretch the heap.
    mallopt(_M_MMAP_THRESHOLD, _MAPPED_BYTES_MIN)
    mallopt(_M_TRIM_THRESHOLD, 4 * _MAPPED_BYTES_MIN)


def _count_open_files() -> int:
    try:
        return os.stat("/proc/self/fd").st_size or len(os.listdir("/proc/self/fd"))  # The size is 0 before Linux 6.2.
    except OSError:
        return 0
