"""Addresses of hosts by name, looked up apart from the program that uses the client."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import Callable
from ipaddress import ip_address
from queue import Empty, SimpleQueue

Found = list[str] | OSError


async def addresses_of(host: str, port: int) -> list[str]:
    """All that the name stands for, in the system's order. Raises ``OSError``."""
    loop = asyncio.get_running_loop()
    waiter: asyncio.Future[Found] = loop.create_future()

    def settle(found: Found) -> None:
        if not waiter.done():
            waiter.set_result(found)

    def tell(found: Found) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed: nobody waits any more
            loop.call_soon_threadsafe(settle, found)

    _look_up(host, port, tell)
    return _addresses(await waiter)


def addresses_within(host: str, port: int, limit_s: float) -> list[str]:
    """As :func:`addresses_of`, for threads. Raises ``TimeoutError``, too."""
    queue: SimpleQueue[Found] = SimpleQueue()
    _look_up(host, port, queue.put)
    try:
        return _addresses(queue.get(timeout=limit_s))
    except Empty:
        raise TimeoutError from None


def _addresses(found: Found) -> list[str]:
    if isinstance(found, OSError):
        raise found
    return found


def _look_up(host: str, port: int, tell: Callable[[Found], object]) -> None:
    """In a thread of its own: an event loop's pool may be busy with what waits for a lock, and the system may take its
    time."""
    with contextlib.suppress(ValueError):
        if port:  # else it is a path
            ip_address(host)
        tell([host])
        return

    def look() -> None:
        try:
            known = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            tell(list(dict.fromkeys(str(where[0]) for *_, where in known)))
        except OSError as error:
            tell(error)
        except UnicodeError as error:
            tell(OSError(f"{host} is not a host name: {error}"))

    try:
        threading.Thread(target=look, name="holdfast lookup", daemon=True).start()
    except RuntimeError as error:
        tell(OSError(f"{host} cannot be looked up: {error}"))
