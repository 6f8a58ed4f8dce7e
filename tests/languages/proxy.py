"""A proxy that loses answers which the router has given."""

from __future__ import annotations

import re
import select
import socket
import threading
from collections import Counter
from types import TracebackType
from typing import Self

from holdfast.cluster import LocalCluster

REQUEST = re.compile(rb"(?:GET|POST|DELETE) (/v1/\S*) HTTP")


class Losing:
    """Of the answers to requests for one path it loses the first, the fourth and so on: it cuts the connection, or says
    nothing more on it, by turns."""

    def __init__(self, cluster: LocalCluster) -> None:
        host, port = cluster.http_url.removeprefix("http://").split(":")
        self._router = (host, int(port))
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        self._requests: Counter[bytes] = Counter()
        self._silences = 0
        self._holding: set[socket.socket] = set()

    @property
    def holds(self) -> int:
        """How many connections there are on which a lock was asked for."""
        return len(self._holding)

    def fall_silent(self) -> None:
        """Let nothing more through to the clients that are connected now."""
        self._silences += 1

    def __enter__(self) -> Self:
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            threading.Thread(target=self._serve, args=(client,), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with client, socket.create_connection(self._router) as router:
            try:
                self._pass_on(client, router)
            except ConnectionError:
                pass  # as good as hanging up
            finally:
                self._holding.discard(client)

    def _pass_on(self, client: socket.socket, router: socket.socket) -> None:
        silences, fate = self._silences, ""
        while True:
            for ready in select.select((client, router), (), ())[0]:
                data = ready.recv(65536)
                if not data:
                    return
                if ready is client:
                    if asked := REQUEST.match(data):
                        fate = self._fate(asked[1])
                        if asked[1] == b"/v1/hold":
                            self._holding.add(client)
                    router.sendall(data)
                elif fate == "cut":
                    return
                elif fate != "silence" and silences == self._silences:
                    client.sendall(data)

    def _fate(self, path: bytes) -> str:
        self._requests[path] += 1
        return {1: "cut", 4: "silence"}.get(self._requests[path] % 6, "")
