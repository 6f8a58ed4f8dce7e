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
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Literal

from tests.support.proxy import Connection, Proxy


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


class CuttingProxy(Proxy):
    def __init__(self, server: str) -> None:
        """Listen for connections to ``server``, which is ``HOST:PORT`` or the path of a Unix socket."""
        super().__init__()
        self._pending: dict[Connection, Cut | None] = {}
        """The connections that wait for a response, each with the cut for its request."""
        self._cut: Cut | None = None
        self._requests = 0
        self._meanwhile: Callable[[], object] | None = None
        self._failures: list[Exception] = []
        self.port = self.forward(server)
        self.address = f"127.0.0.1:{self.port}"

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

    def should_cut(self, connection: Connection, data: bytes, *, is_request: bool) -> bool:
        if is_request and data:
            if connection not in self._pending:
                self._pending[connection] = self._count_request()
            cut = self._pending[connection]
            if cut is None or cut.when == "after":
                return False
        elif (cut := self._pending.pop(connection, None)) is None:
            return False
        connection.server.close()
        cut.happened = True
        try:
            if self._meanwhile is not None:
                self._meanwhile()
        except Exception as failure:  # noqa: BLE001 - cutting() raises it
            self._failures.append(failure)
        return True

    def _count_request(self) -> Cut | None:
        with self._mutex:
            self._requests += 1
            cut = self._cut
            return cut if cut is not None and cut.request == self._requests else None
