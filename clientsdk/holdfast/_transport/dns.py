"""Resolves host names in a dedicated thread, independently of the program's executor."""

from __future__ import annotations

import asyncio
import contextlib
import encodings.idna  # noqa: F401 - the resolver, ssl and uvloop would import it in a background thread
import socket
import threading
from collections.abc import Callable
from ipaddress import ip_address
from queue import Empty, SimpleQueue

from holdfast._util.fork import delaying_forks

Found = list[str] | OSError


async def addresses_of(host: str, port: int) -> list[str]:
    """Return all addresses of the host, in the system's order. Raise ``OSError`` if the lookup fails."""
    loop = asyncio.get_running_loop()
    waiter: asyncio.Future[Found] = loop.create_future()

    def settle(found: Found) -> None:
        if not waiter.done():
            waiter.set_result(found)

    def tell(found: Found) -> None:
        with contextlib.suppress(RuntimeError):  # The loop is closed, so no caller is waiting.
            loop.call_soon_threadsafe(settle, found)

    _look_up(host, port, tell)
    return _addresses(await waiter)


def addresses_within(host: str, port: int, limit_s: float) -> list[str]:
    """Return all addresses of the host, blocking for up to ``limit_s``. Raise ``OSError`` or ``TimeoutError`` on
    failure."""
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
    """Resolve the host in a new thread, and pass the addresses or the error to the callback.

    The lookup may be slow, and the event loop's executor may be full of jobs that are waiting for a lock.
    """
    with contextlib.suppress(ValueError):
        if port:  # With port 0 the host is a socket path.
            ip_address(host)
        tell([host])
        return

    def look() -> None:
        try:
            with delaying_forks(f"a lookup of {host}"):
                known = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            tell(list(dict.fromkeys(str(where[0]) for *_, where in known)))
        except OSError as error:
            tell(error)
        except UnicodeError as error:
            tell(OSError(f"{host} is not a valid host name: {error}"))

    try:
        threading.Thread(target=look, name="holdfast lookup", daemon=True).start()
    except RuntimeError as error:
        tell(OSError(f"cannot resolve {host}: {error}"))
