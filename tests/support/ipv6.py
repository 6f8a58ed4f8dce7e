"""Helpers for tests of IPv6 and of hosts with several addresses."""

import contextlib
import socket
from collections.abc import Iterator


def why_no_ipv6() -> str:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError as error:
        return f"this machine cannot listen on ::1: {error}"
    return ""


@contextlib.contextmanager
def unresponsive(address: tuple[str, int]) -> Iterator[None]:
    """Make a loopback address drop connection attempts like a dead host, by filling the backlog of a socket there."""
    family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
    with contextlib.ExitStack() as stack:
        stack.enter_context(socket.create_server(address, family=family, backlog=1))
        for _ in range(3):
            client = stack.enter_context(socket.socket(family))
            client.setblocking(False)
            client.connect_ex(address)
        yield
