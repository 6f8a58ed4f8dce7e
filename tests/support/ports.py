"""Finds free ports for the servers that tests start."""

from __future__ import annotations

import socket


def free_ports(count: int) -> list[int]:
    """Return distinct ports on 127.0.0.1 that were free a moment ago."""
    sockets = [socket.socket() for _ in range(count)]
    for each in sockets:
        each.bind(("127.0.0.1", 0))
    ports = [each.getsockname()[1] for each in sockets]
    for each in sockets:
        each.close()
    return ports


def free_addresses(count: int) -> list[str]:
    """Return distinct ``127.0.0.1:PORT`` addresses that were free a moment ago."""
    return [f"127.0.0.1:{port}" for port in free_ports(count)]
