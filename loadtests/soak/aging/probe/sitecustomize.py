"""Report the heap of a server to the aging soak, which puts this folder on the servers' PYTHONPATH.

A forked copy of the server collects the garbage and measures. The server keeps its own garbage, so a collector that
frees too little still shows in its resident size.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import json
import os
import re
import signal
import socket
import sys
import threading
from collections import Counter, deque
from pathlib import Path

COPY_S_MAX = 60
PLAIN = ("builtins", "collections")


def allocated_bytes() -> int:
    """Return the bytes in use in Python's allocator and in that of the C library. This replaces standard error."""
    from holdfast_common.servers.heap import heap_size  # noqa: PLC0415 - the server must choose its own first imports

    os.dup2(os.memfd_create("statistics"), 2)
    sys._debugmallocstats()
    (small,) = re.findall(rb"# bytes in allocated blocks\s*=\s*([\d,]+)", os.pread(2, 1 << 20, 0))
    return int(small.replace(b",", b"")) + heap_size().malloc_bytes


def pinned_bytes() -> int:
    """Return the resident private memory, after the C library has returned all the pages that it can."""
    ctypes.CDLL(None).malloc_trim(0)
    return 1024 * int(Path("/proc/self/smaps_rollup").read_text().partition("Anonymous:")[2].split()[0])


def bytes_by_type() -> Counter[str]:
    """Return the size of the objects of each class, with the plain containers and values that they refer to.

    A value that several objects share counts for the nearest. The walk also finds what the collector does not track.
    """
    tracked = gc.get_objects()  # This comes first, so that the walk does not count its own containers.
    sizes, seen = Counter[type](), set[int]()
    for roots in ([each for each in tracked if type(each).__module__ not in PLAIN], tracked):
        found = deque((each, type(each)) for each in roots)
        while found:
            each, owner = found.popleft()
            if id(each) not in seen:
                seen.add(id(each))
                owner = owner if type(each).__module__ in PLAIN else type(each)
                sizes[owner] += sys.getsizeof(each, 0)
                found.extend((part, owner) for part in gc.get_referents(each) if not callable(part))
    return Counter({f"{kind.__module__}.{kind.__qualname__}": size for kind, size in sizes.items()})


def report(connection: socket.socket) -> None:
    """Send the measurements. Call this only in the copy."""
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(COPY_S_MAX)
    # The finalizers of the garbage must not touch the server's files and connections.
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in set(map(int, os.listdir("/proc/self/fd"))) - {connection.fileno()}:
        os.dup2(null, descriptor)
    with_garbage = allocated_bytes()
    gc.unfreeze()
    gc.collect()
    live, pinned = allocated_bytes(), pinned_bytes()
    types = bytes_by_type() if connection.recv(1) == b"1" else {}
    heap = {"live": live, "pinned": pinned, "garbage": with_garbage - live, "types": types}
    connection.sendall(json.dumps(heap).encode())


def serve(path: Path) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals() - {signal.SIGALRM})
    with socket.create_server(str(path), family=socket.AF_UNIX) as listener:
        while True:
            with listener.accept()[0] as connection:
                if not (copy := os.fork()):
                    try:
                        report(connection)
                    finally:
                        os._exit(0)
            with contextlib.suppress(ChildProcessError):  # The server's event loop may have reaped it.
                os.waitpid(copy, 0)


if folder := os.environ.get("SOAK_PROBES"):
    threading.Thread(target=serve, args=[Path(folder, str(os.getpid()))], daemon=True).start()
