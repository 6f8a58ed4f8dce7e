"""A TCP proxy that cuts a connection before or after a chosen request, whatever the protocol.

    with CuttingProxy("127.0.0.1:5432") as proxy:
        for cut in every_cut():
            store = connect(proxy.address)
            with proxy.cutting(cut), suppress(ConnectionError):
                write(store)
            assert read() in (old, new), cut

A request is everything that a client sends until the server responds. The proxy counts requests over all connections.
"""

from __future__ import annotations

import contextlib
import itertools
import select
import socket
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Literal, Self


@dataclass
class Cut:
    when: Literal["before", "after"]
    """With "before" the server never receives the request. With "after" the client never receives the response."""
    request: int
    """The number of the request, from 1."""
    happened: bool = False


def every_cut() -> Iterator[Cut]:
    """Yield cuts before and after request 1, 2 and so on. The last one comes too late, so the operation succeeds."""
    for request in itertools.count(1):
        for cut in (Cut("before", request), Cut("after", request)):
            yield cut
            if not cut.happened:
                assert request > 1, "no request went through the proxy"
                return


class CuttingProxy:
    def __init__(self, server: str) -> None:
        """Listen for connections to ``server``, which is ``HOST:PORT`` or the path of a Unix socket."""
        self._server = server
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self.address = f"127.0.0.1:{self.port}"
        self._clients: list[socket.socket] = []
        self._mutex = threading.Lock()
        self._cut: Cut | None = None
        self._requests = 0
        self._meanwhile: Callable[[], object] | None = None
        self._failures: list[Exception] = []

    def __enter__(self) -> Self:
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *error: object) -> None:
        for each in (self._listener, *self._clients):
            with contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    @contextlib.contextmanager
    def cutting(self, cut: Cut, meanwhile: Callable[[], object] | None = None) -> Iterator[None]:
        """Make one cut, counting requests from the start of the block.

        ``meanwhile`` runs in a thread of the proxy, after the server's side is closed and before the client notices.
        If it raises an exception, so does the block.
        """
        self._requests, self._meanwhile, self._cut = 0, meanwhile, cut
        try:
            yield
        finally:
            self._cut = None
            if self._failures:
                raise self._failures.pop()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self._clients.append(client)
                threading.Thread(target=self._serve, args=(client,), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with contextlib.suppress(OSError), client:
            with self._connect() as server:
                cut = self._forward(client, server)
            if cut is not None:
                cut.happened = True
                try:
                    if self._meanwhile is not None:
                        self._meanwhile()
                except Exception as failure:  # noqa: BLE001 - cutting() raises it
                    self._failures.append(failure)

    def _connect(self) -> socket.socket:
        if self._server.startswith("/"):
            server = socket.socket(socket.AF_UNIX)
            server.connect(self._server)
        else:
            host, _, port = self._server.rpartition(":")
            server = socket.create_connection((host, int(port)))
            server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return server

    def _forward(self, client: socket.socket, server: socket.socket) -> Cut | None:
        """Copy data in both directions until one side closes or a cut is due. Return that cut."""
        cut = None
        is_in_request = False
        while True:
            for source in select.select((server, client), (), ())[0]:
                data = source.recv(65536)
                if not data or (source is server and cut is not None):
                    return cut
                if source is client and not is_in_request:
                    cut = self._count_request()
                    if cut is not None and cut.when == "before":
                        return cut
                is_in_request = source is client
                (server if is_in_request else client).sendall(data)

    def _count_request(self) -> Cut | None:
        with self._mutex:
            self._requests += 1
            cut = self._cut
            return cut if cut is not None and cut.request == self._requests else None
