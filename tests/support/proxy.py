"""A TCP proxy that fails on request. It runs in threads, so that blocking and asyncio tests can both use it."""

from __future__ import annotations

import contextlib
import selectors
import socket
import threading
from dataclasses import dataclass
from typing import Self


@dataclass(eq=False)
class Connection:
    """A client's connection. A direction that drops data also hides that its sender has closed the connection."""

    client: socket.socket
    passes_requests: bool
    passes_responses: bool
    server: socket.socket | None = None


class Proxy:
    def __init__(self) -> None:
        self.connections: list[Connection] = []
        """All connections that the proxy has accepted, including closed ones."""
        self._listeners: dict[socket.socket, threading.Thread] = {}
        self._mutex = threading.RLock()
        self._passes_requests = self._passes_responses = True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def forward(self, server: str, host: str = "127.0.0.1", port: int = 0) -> int:
        """Forward connections to ``server`` (``HOST:PORT`` or a Unix socket), and return the port for clients."""
        listener = socket.create_server((host, port))
        listener.settimeout(0.2)  # On macOS, shutdown() does not interrupt accept().
        self._listeners[listener] = threading.Thread(target=self._accept, args=(listener, server), daemon=True)
        self._listeners[listener].start()
        return listener.getsockname()[1]

    def silence(self, *, requests: bool) -> None:
        """Drop the responses, and optionally the requests, of existing connections. New connections work."""
        with self._mutex:
            for connection in self.connections:
                connection.passes_responses = False
                connection.passes_requests &= not requests

    def drop_responses(self) -> None:
        with self._mutex:
            self._passes_responses = False
            self.silence(requests=False)

    def drop_everything(self) -> None:
        with self._mutex:
            self._passes_requests = self._passes_responses = False
            self.silence(requests=True)

    def vanish(self) -> None:
        """Close the connections to the server, while clients receive nothing."""
        with self._mutex:
            self.drop_everything()
            _shut_down(*(connection.server for connection in self.connections))

    def reset(self) -> None:
        """Close all connections on both sides. New connections work."""
        with self._mutex:
            self._passes_requests = self._passes_responses = True
            for connection in self.connections:
                _shut_down(connection.client, connection.server)

    def close(self) -> None:
        """Close all connections, and refuse new ones until the next ``forward``."""
        while self._listeners:
            listener, thread = self._listeners.popitem()
            _shut_down(listener)
            thread.join()
            listener.close()
        self.reset()

    def should_cut(self, connection: Connection, data: bytes, *, is_request: bool) -> bool:
        """Return whether to close the connection instead of forwarding ``data``, which is empty at its end."""
        return False

    def _accept(self, listener: socket.socket, server: str) -> None:
        while listener in self._listeners:
            with contextlib.suppress(OSError):
                client, _ = listener.accept()
                with self._mutex:
                    connection = Connection(client, self._passes_requests, self._passes_responses)
                    self.connections.append(connection)
                threading.Thread(target=self._serve, args=(connection, server), daemon=True).start()

    def _serve(self, connection: Connection, server: str) -> None:
        try:
            connection.client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with self._mutex:
                if connection.passes_requests:
                    connection.server = _connect(server)
            self._copy(connection)
        except OSError:
            pass  # The server is down, or the client has left.
        finally:
            with self._mutex:
                for side in filter(None, (connection.client, connection.server)):
                    side.close()

    def _copy(self, connection: Connection) -> None:
        selector = selectors.PollSelector()
        for side in filter(None, (connection.server, connection.client)):
            selector.register(side, selectors.EVENT_READ)
        while selector.get_map():
            for ready, _ in selector.select():
                data = b""
                with contextlib.suppress(OSError):
                    data = ready.fileobj.recv(65536)
                is_request = ready.fileobj is connection.client
                passes = connection.passes_requests if is_request else connection.passes_responses
                if self.should_cut(connection, data, is_request=is_request) or (passes and not data):
                    return
                if not data:
                    selector.unregister(ready.fileobj)
                elif passes:
                    with contextlib.suppress(OSError):
                        (connection.server if is_request else connection.client).sendall(data)


def _connect(address: str) -> socket.socket:
    if address.startswith("/"):
        server = socket.socket(socket.AF_UNIX)
        server.connect(address)
    else:
        host, _, port = address.rpartition(":")
        server = socket.create_connection((host, int(port)))
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return server


def _shut_down(*sockets: socket.socket | None) -> None:
    for each in filter(None, sockets):
        with contextlib.suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)
