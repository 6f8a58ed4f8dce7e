"""Parses and checks hosts, ``HOST:PORT`` addresses and web origins.

The ``parse_`` functions are for user input. They raise ``ValueError`` with the cause. :func:`split_address` accepts any
host, because it also reads the addresses that earlier releases stored.
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
import socket
from typing import Final

from holdfast_common.protocol.redact import contains_api_key, quoted

from .values import clean_input

SET_BY_KUBERNETES: Final = r"(.+_)?(SERVICE_HOST|SERVICE_PORT(_.+)?|PORT(_\d+_.+)?)"
"""A pattern for the address variables that Kubernetes sets for a service named ``holdfast`` or ``holdfast-…``. It
matches the part of the name after ``HOLDFAST_``."""
HOST_CHARS_MAX: Final = 253

_NAME: Final = re.compile(r"(?![0-9.]+$)(\w[\w-]*\.)*\w[\w-]*\.?", re.ASCII)
"""A host name. Digits alone are none, because the resolver would read ``010.1`` as the address 8.0.0.1."""
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}


def split_address(text: str, *, port_min: int = 1) -> tuple[str, int]:
    """Split an address into its host, without IPv6 brackets, and its port. Raises ``ValueError`` if it is invalid.

    Pass ``port_min=0`` for a listening address, where 0 selects a free port.
    """
    host, _, port = text.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not host or not (port.isascii() and port.isdecimal()):
        raise ValueError(f"{quoted(text)} is not HOST:PORT")
    if len(port) > 20 or not port_min <= int(port) < 65536:
        raise ValueError(f"{quoted(text)} is not HOST:PORT: the port must be {port_min} to 65535")
    return host, int(port)


def parse_host(text: str, *, wildcard: bool = False) -> str:
    """Parse a host name or IP address. Return it in lower-case ASCII (IDNA), and an IPv6 address without brackets.

    With ``wildcard``, the name may begin with ``*.``, as in a certificate.
    """
    host = clean_input(text)
    star = "*." if wildcard and host.startswith("*.") else ""
    if name := _normalize_host(host.removeprefix(star)):
        return star + name
    raise ValueError(f"must be one host name or IP address, without a scheme or a port, got {quoted(text)}")


def parse_host_port(text: str, *, port_min: int = 1, port_default: int | None = None) -> tuple[str, int]:
    """Parse ``HOST:PORT`` into a host, as :func:`parse_host` returns it, and a port.

    The port may be omitted if there is a ``port_default``. Pass ``port_min=0`` for a listening address.
    """
    address = clean_input(text)
    if port_default is not None and (":" not in address or address.endswith("]")):
        address = f"{address}:{port_default}"
    port = split_address(address, port_min=port_min)[1]
    host = _normalize_host(address.rpartition(":")[0])
    # Without brackets, the last part of an IPv6 address would be taken for the port.
    if host is None or (":" in host and not address.startswith("[")):
        raise ValueError(
            f"{quoted(text)} is not HOST:PORT: write one host name or IP address without a scheme, "
            "as in example.com:8420, 10.0.0.1:8420 or [::1]:8420"
        )
    return host, port


def parse_addresses(text: str) -> list[str]:
    """Parse ``HOST:PORT,...`` into addresses in their normal form."""
    return [join_address(*parse_host_port(each)) for each in text.split(",")]


def parse_origin(text: str) -> str:
    """Parse a web origin, and return it as a browser sends it in the Origin header. ``*`` and ``null`` are kept."""
    origin = clean_input(text)
    if origin in ("*", "null"):
        return origin
    scheme, _, rest = origin.partition("://")
    scheme, rest = scheme.lower(), rest.removesuffix("/")
    try:
        if not rest or not re.fullmatch(r"[a-z][a-z0-9+.-]*", scheme):
            raise ValueError("it has no scheme" if "://" not in origin else "it has no valid scheme and host")
        if "," in rest or " " in rest:
            raise ValueError("give each origin separately")
        if re.search(r"[/?#]", rest):
            raise ValueError("an origin has no path or query")
        if "*" in rest:
            raise ValueError("patterns are not supported, so list each origin")
        default = _DEFAULT_PORTS.get(scheme, 0)
        host, port = parse_host_port(rest, port_min=0, port_default=default)
    except ValueError as error:
        raise ValueError(f"must be an origin such as https://admin.example, got {quoted(text)}: {error}") from None
    address = join_address(ipaddress.IPv6Address(host).compressed if ":" in host else host, port)
    return f"{scheme}://{address.removesuffix(f':{default}')}"


def _normalize_host(host: str) -> str | None:
    """Return the normal form of a host, or None if it is not one."""
    bare = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    if contains_api_key(bare):  # It would pass for a name, and be sent to the name server.
        return None
    with contextlib.suppress(ValueError):
        if bare.isascii() and ipaddress.ip_address(bare):  # ipaddress allows any characters in an IPv6 zone.
            return bare
    if not set(bare.lower()).isdisjoint("ßς\u200c\u200d"):  # Python's IDNA 2003 maps these to another owner's name.
        return None
    try:
        name = bare.encode("idna").decode().lower()
    except UnicodeError:
        return None
    return name if len(name.removesuffix(".")) <= HOST_CHARS_MAX and _NAME.fullmatch(name) else None


def join_address(host: str, port: int) -> str:
    """Return ``HOST:PORT``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_wildcard(address: str) -> bool:
    """Return whether a listening address stands for all interfaces, and so names no host."""
    return address.rpartition(":")[0] in ("[::]", "0.0.0.0")  # noqa: S104 - nothing is bound here


def is_loopback(host: str) -> bool:
    """Return whether the host resolves only to loopback addresses. A name that does not resolve gives False."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        pass
    try:
        addresses = {str(info[4][0]) for info in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)}
    except (OSError, UnicodeError):
        return False
    return bool(addresses) and all(ipaddress.ip_address(address.partition("%")[0]).is_loopback for address in addresses)


def check_plaintext(address: str, *, allowed: bool) -> None:
    """Raise ``ValueError`` if other machines can reach this plaintext address, unless that is ``allowed``."""
    if not allowed and not is_loopback(split_address(address, port_min=0)[0]):
        raise ValueError(
            f"{address} is reachable from other machines, and without TLS, API keys would be sent unencrypted: pass "
            "--tls-cert and --tls-key, or --plaintext if the network is trusted"
        )
