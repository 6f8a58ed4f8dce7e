"""Binds the sockets of a listening address.

The wildcard ``::`` gets one socket for each IP version instead of a dual-stack socket. It therefore works where IPv6 is
missing, and IPv4 clients keep their own addresses instead of mapped ones.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import logging
import socket
from typing import Any, Final

from .processes.child import this_child

BACKLOG: Final = 1024
PORT_ATTEMPTS: Final = 8
"""The number of free ports that are tried until one is free on all addresses of a host."""

_NOT_ON_THIS_MACHINE: Final = (errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT, errno.EADDRNOTAVAIL)

_Endpoint = tuple[socket.AddressFamily, tuple[Any, ...]]
"""An address family and a socket address."""

log = logging.getLogger("holdfast.listener")


async def listening_sockets(host: str, port: int) -> list[socket.socket]:
    """Return a non-blocking socket for each address of ``host`` that this machine has, all with the same port.

    The first is on a loopback address only if all are, so it tells whether other machines can connect. Raises
    ``OSError`` if the machine has none of the addresses, or if the port is in use on any of them.
    """
    infos = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    endpoints: list[_Endpoint] = [(family, address) for family, *_, address in infos]
    if any(address[0] == "::" for _, address in endpoints):
        endpoints.append((socket.AF_INET, ("0.0.0.0", port)))  # noqa: S104 - the caller asked for all interfaces
    endpoints = sorted(dict.fromkeys(endpoints), key=lambda endpoint: ipaddress.ip_address(endpoint[1][0]).is_loopback)
    for _ in range(0 if port else PORT_ATTEMPTS - 1):
        with contextlib.suppress(OSError):
            return _bind_all(endpoints, port)
    return _bind_all(endpoints, port)


async def reserve_port(host: str, port: int, stack: contextlib.ExitStack) -> int:
    """Keep a port for this process's children until ``stack`` is closed, and return it. Port 0 selects a free one.

    Only sockets that ask to share the port can then listen on it, even while no child does. This function does not ask,
    so it raises ``OSError`` in a second service. It needs Linux.
    """
    if not port:  # Linux would free a port that it has chosen as soon as the socket stops listening.
        for sock in await listening_sockets(host, 0):
            with sock:
                port = sock.getsockname()[1]
    for sock in map(stack.enter_context, await listening_sockets(host, port)):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        sock.shutdown(socket.SHUT_RD)
    return port


def shares_ports() -> bool:
    """Return whether this process listens with ``SO_REUSEPORT``, by which Linux spreads connections over siblings."""
    return (child := this_child()) is not None and child.shares_ports


def _bind_all(endpoints: list[_Endpoint], port: int) -> list[socket.socket]:
    sockets: list[socket.socket] = []
    skipped: dict[str, OSError] = {}
    with contextlib.ExitStack() as on_error:
        for family, (ip, _, *scope) in endpoints:
            try:
                sockets.append(on_error.enter_context(_bind(family, (ip, port, *scope))))
            except OSError as error:
                if error.errno not in _NOT_ON_THIS_MACHINE:
                    raise
                skipped[ip] = error
            else:
                port = sockets[0].getsockname()[1]
        if not sockets:
            raise next(iter(skipped.values()))
        on_error.pop_all()
    for ip, reason in skipped.items():
        log.info("not listening on an address that this machine lacks", extra={"address": ip, "why": reason.strerror})
    return sockets


def _bind(family: socket.AddressFamily, address: tuple[Any, ...]) -> socket.socket:
    with contextlib.ExitStack() as on_error:
        sock = on_error.enter_context(socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if shares_ports():
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        sock.bind(address)
        sock.listen(BACKLOG)
        sock.setblocking(False)
        on_error.pop_all()
    return sock
