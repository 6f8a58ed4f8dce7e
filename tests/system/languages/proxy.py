"""A TCP proxy in front of a router, which injects faults on request."""

from __future__ import annotations

import contextlib
import select
import socket
import threading


class Proxy:
    """A proxy that, with ``lose_first``, closes the first connection instead of forwarding its response."""

    def __init__(self, url, *, lose_first=False):
        host, port = url.removeprefix("http://").split(":")
        self._router = (host, int(port))
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        self._lose_first = lose_first
        self._clients = []
        self._silent = set()
        self.is_down = False
        """Whether the proxy drops all traffic, including that of new connections."""
        self.dropped_resumes = 0
        self.resumed = 0
        """How many requests to resume a hold have been answered."""

    def cut(self):
        """Close all connections."""
        for client in list(self._clients):
            with contextlib.suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)

    def fall_silent(self):
        """Stop forwarding data to the clients that are currently connected."""
        self._silent.update(self._clients)

    def __enter__(self):
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *error):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self.cut()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self._clients.append(client)
                threading.Thread(target=self._serve, args=(client,), daemon=True).start()

    def _serve(self, client):
        with contextlib.suppress(OSError), client, socket.create_connection(self._router) as router:
            is_resuming = False
            while True:
                for ready in select.select((client, router), (), ())[0]:
                    data = ready.recv(65536)
                    if not data or (ready is router and self._lose_first and client is self._clients[0]):
                        return
                    if self.is_down:
                        self.dropped_resumes += b"/v1/hold/resume" in data
                        continue
                    if ready is client:
                        is_resuming |= b"/v1/hold/resume" in data
                        router.sendall(data)
                    elif client not in self._silent:
                        client.sendall(data)
                        if is_resuming and b"event: kept" in data:
                            self.resumed, is_resuming = self.resumed + 1, False
