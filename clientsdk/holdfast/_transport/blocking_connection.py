"""A connection for threads: messages out and in over a socket that, once greeted, keeps nobody waiting."""

from __future__ import annotations

import contextlib
import socket
import ssl
from collections.abc import Iterable
from typing import Final

from holdfast.errors import Unavailable
from holdfast.protocol.limits import MESSAGE_BYTES_MAX
from holdfast.protocol.stream import Splitter, open_socket, pack

RECEIVED_BYTES: Final = 65_536
"""Read at once."""
UNSENT_BYTES_MAX: Final = 4 * MESSAGE_BYTES_MAX
"""A router that leaves so much unread is given up."""


class BlockingConnection:
    """Used by one thread at a time. Errors of the connection are ``OSError``, those of TLS too."""

    def __init__(self, address: str, port: int, host: str, tls: ssl.SSLContext | None, limit_s: float) -> None:
        """Connect; each step may take ``limit_s``."""
        self._socket = open_socket(address, port, limit_s)
        self.peer = f"{address}:{port}"
        self._splitter = Splitter()
        self.outbox: list[bytes] = []
        """What leaves with the next :meth:`flush`."""
        self.unsent = b""
        """What the kernel had no room for, until the router reads."""
        self._tls: ssl.SSLObject | None = None
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        try:
            if port:
                self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if tls is not None and port:
                self._tls = tls.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
                self._shake_hands(self._tls)
        except BaseException:
            self._socket.close()
            raise

    def _shake_hands(self, tls: ssl.SSLObject) -> None:
        while True:
            try:
                tls.do_handshake()
                done = True
            except ssl.SSLWantReadError:
                done = False
            except ssl.SSLError:
                with contextlib.suppress(OSError):
                    self._socket.sendall(self._outgoing.read())  # why we hang up
                raise
            self._socket.sendall(self._outgoing.read())
            if done:
                return
            data = self._socket.recv(RECEIVED_BYTES)
            if not data:
                raise ConnectionResetError("the router closed the connection")
            self._incoming.write(data)

    def wait_no_longer(self) -> None:
        """From now on sending and receiving do what can be done at once."""
        self._socket.setblocking(False)

    def fileno(self) -> int:
        return self._socket.fileno()

    def send(self, kind: int, group: int, request: int, body: bytes) -> None:
        """It leaves with the next :meth:`flush`."""
        self.outbox.append(pack(kind, group, request, body))

    def flush(self) -> None:
        data = b"".join(self.outbox)
        self.outbox.clear()
        if self._tls is not None:
            if data:
                self._tls.write(data)
            data = self._outgoing.read()
        if self.unsent:
            data = self.unsent + data
        if not data:
            return
        try:
            sent = self._socket.send(data)
        except BlockingIOError:
            sent = 0
        self.unsent = data[sent:]
        if len(self.unsent) > UNSENT_BYTES_MAX:
            raise Unavailable("the router does not read what it is sent")

    def receive(self) -> Iterable[tuple[int, int, int, bytes | None]]:
        """Messages that are complete. Raises ``BlockingIOError`` when nothing has come."""
        data = self._socket.recv(RECEIVED_BYTES)
        if self._tls is not None and data:
            self._incoming.write(data)
            plain = self._decrypted(self._tls)
            if plain is None:
                return ()
            data = plain
        if not data:
            raise ConnectionResetError("the router closed the connection")
        return self._splitter.feed(data)

    def _decrypted(self, tls: ssl.SSLObject) -> bytes | None:
        """Nothing: the router says good-bye. None: more has to come first."""
        parts = []
        with contextlib.suppress(ssl.SSLWantReadError):
            while part := tls.read(RECEIVED_BYTES):
                parts.append(part)
            return b"".join(parts)
        return b"".join(parts) or None

    def close(self) -> None:
        """What was sent still arrives."""
        if self._tls is not None:
            with contextlib.suppress(OSError):
                self._tls.unwrap()
            with contextlib.suppress(OSError):
                self.flush()
        self._socket.close()

    def abandon(self) -> None:
        """This is a forked child, or the connection is broken: nothing is said on it any more."""
        self._socket.close()
