"""Parses and checks the ``HOST:PORT`` addresses used in formations, META messages and server options."""

from __future__ import annotations

import ipaddress
import socket
from typing import Final

SET_BY_KUBERNETES: Final = r"(.+_)?(SERVICE_HOST|SERVICE_PORT(_.+)?|PORT(_\d+_.+)?)"
"""A pattern for the address variables that Kubernetes sets for a service named ``holdfast`` or ``holdfast-…``. It
matches the part of the name after ``HOLDFAST_``."""


def split_address(text: str, *, port_min: int = 1) -> tuple[str, int]:
    """Split an address into its host, without IPv6 brackets, and its port. Raises ``ValueError`` if it is invalid.

    Pass ``port_min=0`` for a listening address, where 0 selects a free port.
    """
    host, _, port = text.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not host or not (port.isascii() and port.isdecimal()):
        raise ValueError(f"{text!r} is not HOST:PORT")
    if not port_min <= int(port) < 65536:
        raise ValueError(f"{text!r} is not HOST:PORT: the port must be {port_min} to 65535")
    return host, int(port)


def join_address(host: str, port: int) -> str:
    """Return ``HOST:PORT``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(host: str) -> bool:
    """Return whether the host resolves only to loopback addresses. A name that does not resolve gives False."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        pass
    try:
        found = {str(place[4][0]) for place in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)}
    except (OSError, UnicodeError):
        return False
    return bool(found) and all(ipaddress.ip_address(address.partition("%")[0]).is_loopback for address in found)


def check_plaintext(address: str, *, allowed: bool) -> None:
    """Raise ``ValueError`` if other machines can reach this plaintext address, unless that is ``allowed``."""
    if not allowed and not is_loopback(split_address(address, port_min=0)[0]):
        raise ValueError(
            f"{address} is reachable from other machines, and without TLS, API keys would be sent unencrypted: pass "
            "--tls-cert and --tls-key, or --plaintext if the network is trusted"
        )
