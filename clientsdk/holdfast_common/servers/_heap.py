"""Measures the memory in use. The resident size would not do, because it rarely falls when objects are freed."""

from __future__ import annotations

import ctypes
import sys
from typing import Final, NamedTuple


class HeapSize(NamedTuple):
    blocks: int
    """The number of Python's allocations, whatever their size."""
    malloc_bytes: int
    """The size of large objects and of the state of C libraries, such as TLS. It is 0 without glibc 2.33 or later."""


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
    return HeapSize(sys.getallocatedblocks(), info.uordblks + info.hblkhd)
