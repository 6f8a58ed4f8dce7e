"""The router connection of the blocking transport. Its socket is non-blocking after the handshake."""

from __future__ import annotations

import contextlib
import socket
import ssl
from collections.abc import Iterable
from typing import Final

from holdfast._transport.opening import connect_socket
from holdfast._util.fork import delaying_forks
from holdfast.errors import Unavailable
from holdfast_common.protocol.limits import MESSAGE_BYTES_MAX
from holdfast_common.protocol.security.tls import TrustStore
from holdfast_common.protocol.stream import Splitter, pack
from holdfast_common.protocol.text.addresses import join_address

TLS_SETUP: Final = "the setup of TLS"
RECEIVED_BYTES: Final = 65_536
"""The maximum number of bytes read at once."""
UNSENT_BYTES_MAX: Final = 4 * MESSAGE_BYTES_MAX
"""The amount of unsent data at which the connection is dropped because the router is not reading."""


class BlockingConnection:
    """A connection that one thread at a time may use. All connection errors, including TLS errors, are ``OSError``."""

    def __init__(self, address: str, port: int, host: str, tls: TrustStore | None, limit_s: float) -> None:
        """Connect to the router, with the current contents of the CA file. Each step may take up to ``limit_s``."""
        self._socket = connect_socket(address, port, limit_s)
        self.peer = join_address(address, port)
        self._splitter = Splitter()
        self.outbox: list[bytes] = []
        """The messages to send with the next :meth:`flush`."""
        self.unsent = b""
        """The bytes that did not fit into the kernel's send buffer."""
        self._tls: ssl.SSLObject | None = None
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        try:
            if port:
                self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if tls is not None and port:
                with delaying_forks(TLS_SETUP):
                    self._tls = tls.current().wrap_bio(self._incoming, self._outgoing, server_hostname=host)
                self._handshake(self._tls)
        except BaseException:
            self._socket.close()
            raise

    def _handshake(self, tls: ssl.SSLObject) -> None:
        while True:
            try:
                with delaying_forks(TLS_SETUP):
                    tls.do_handshake()
                break
            except ssl.SSLWantReadError:
                self._socket.sendall(self._outgoing.read())
            except ssl.SSLError:
                with contextlib.suppress(OSError):
                    # Send the TLS alert that says why the handshake failed.
                    self._socket.sendall(self._outgoing.read())
                raise
            data = self._socket.recv(RECEIVED_BYTES)
            if not data:
                raise ConnectionResetError("the router closed the connection")
            self._incoming.write(data)
        self._socket.sendall(self._outgoing.read())

    def set_nonblocking(self) -> None:
        """Switch the socket to non-blocking mode."""
        self._socket.setblocking(False)

    def fileno(self) -> int:
        return self._socket.fileno()

    def send(self, kind: int, group: int, request: int, body: bytes) -> None:
        """Queue a message for the next :meth:`flush`."""
        self.outbox.append(pack(kind, group, request, body))

    def take_output(self) -> bytes:
        """Remove the queued messages, and return the bytes to write to the socket for them."""
        data = b"".join(self.outbox)
        self.outbox.clear()
        if self._tls is not None:
            if data:
                self._tls.write(data)
            data = self._outgoing.read()
        return data

    def flush(self) -> None:
        data = self.take_output()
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
            raise Unavailable("the router is not reading from the connection")

    def receive(self) -> Iterable[tuple[int, int, int, bytes | None]]:
        """Read once and return the complete messages. Raise ``BlockingIOError`` if no data has arrived."""
        data = self._socket.recv(RECEIVED_BYTES)
        if self._tls is not None and data:
            self._incoming.write(data)
            plain = self._decrypt(self._tls)
            if plain is None:
                return ()
            data = plain
        if not data:
            raise ConnectionResetError("the router closed the connection")
        return self._splitter.feed(data)

    def _decrypt(self, tls: ssl.SSLObject) -> bytes | None:
        """Return the decrypted bytes: empty if the router has closed the TLS session, or None if more data is
        needed."""
        parts = []
        with contextlib.suppress(ssl.SSLWantReadError):
            while part := tls.read(RECEIVED_BYTES):
                parts.append(part)
            return b"".join(parts)
        return b"".join(parts) or None

    def close(self) -> None:
        """Close the connection gracefully, so that data which was already sent still arrives."""
        if self._tls is not None:
            with contextlib.suppress(OSError):
                self._tls.unwrap()
            with contextlib.suppress(OSError):
                self.flush()
        self._socket.close()

    def interrupt(self) -> None:
        """Make a blocking :meth:`receive` fail. Any thread may call this."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def abandon(self) -> None:
        """Close the socket without sending anything, in a forked child or after the connection has failed."""
        self._socket.close()
