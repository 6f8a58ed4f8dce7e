"""Finds free ports for the servers that tests start.

A port that the kernel has chosen can go to any other socket before the server binds it, or while the server restarts.
These ports lie below the kernel's range, and all test processes take them in turn from one counter.
"""

from __future__ import annotations

import fcntl
import os
import socket
from pathlib import Path

PORTS = range(10_000, 19_400, 8)
"""The candidates. A router also listens on the ports that follow its own.

Higher ports belong to the samples of released data and to the nodes of local clusters.
"""
COUNTER = Path("/tmp", f"holdfast-test-ports-{os.getuid()}")  # not in TMPDIR, which may differ between test runs


def free_ports(count: int) -> list[int]:
    """Return distinct ports on 127.0.0.1 that are free, and that no other running test has been given."""
    return [_free_port() for _ in range(count)]


def free_addresses(count: int) -> list[str]:
    """Return ``127.0.0.1:PORT`` addresses with the ports of :func:`free_ports`."""
    return [f"127.0.0.1:{port}" for port in free_ports(count)]


def _free_port() -> int:
    for _ in PORTS:
        port = PORTS[_next_number() % len(PORTS)]
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        return port
    raise OSError(f"no port from {PORTS.start} to {PORTS.stop} is free")


def _next_number() -> int:
    descriptor = os.open(COUNTER, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        number = int.from_bytes(os.pread(descriptor, 8, 0)) + 1
        os.pwrite(descriptor, number.to_bytes(8), 0)
    finally:
        os.close(descriptor)
    return number


def is_open(port: int) -> bool:
    """Return whether a port on 127.0.0.1 accepts connections."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
