"""The settings of glibc's allocator, in a process of their own."""

import platform
import subprocess
import sys

import pytest

PROGRAM = """
import psutil
from holdfast_common.servers.heap import tune_allocator

tune_allocator()
before = psutil.Process().memory_info().rss
for mib in (24, 16):  # By default, the first block would move the second into the heap.
    export, later = b"x" * (mib << 20), b"x" * (400 << 10)
    del export
print((psutil.Process().memory_info().rss - before) >> 20)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other allocators have no such settings")
def test_server_returns_the_memory_of_large_blocks():
    kept_mib = int(subprocess.check_output([sys.executable, "-c", PROGRAM], timeout=60))
    assert kept_mib < 4
