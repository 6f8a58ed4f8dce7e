"""Opens a short connection, in the role of a router, to whichever node has an address."""

from __future__ import annotations

import asyncio
import errno
import ssl
from collections.abc import Mapping
from copy import copy
from typing import Final

from holdfast_common.protocol.errors import BadMessage, HoldfastError
from holdfast_common.protocol.frames import DECODE_ERRORS, encode
from holdfast_common.protocol.levels import SUPPORTED_LEVELS
from holdfast_common.protocol.limits import PROTOCOL_VERSION
from holdfast_common.protocol.messages import Hello, Msg, Role, Welcome, decode_refusal, decode_welcome
from holdfast_common.protocol.racing import join_failures
from holdfast_common.protocol.security.tls import FOR_ANOTHER_HOST, OUTSIDE_VALIDITY, Certificates, LinkTls
from holdfast_common.protocol.stream import Connection

from .address_book import VERSION_MAX
from .formation import FormationFile
from .links import open_link

CONNECTION_ERRORS: Final = (OSError, ValueError, HoldfastError, *DECODE_ERRORS)
"""The errors with which a visit can fail."""


class BriefConnection:
    """A connection to one node. It keeps the first message of each kind."""

    connection: Connection

    def __init__(self) -> None:
        self.bodies: dict[int, bytes] = {}
        self._error: Exception | None = None
        self._changed = asyncio.Event()

    async def open(self, address: str, tls: LinkTls | None) -> None:
        self.connection = await open_link(lambda: Connection(self._on_message, self._on_closed), address, tls)

    def _on_message(self, connection: Connection, kind: int, group: int, request_id: int, body: bytes | None) -> None:
        if kind == Msg.PING:
            connection.send(Msg.PONG, 0, request_id, b"")
        elif body is not None:
            self.bodies.setdefault(kind, body)
            self._changed.set()

    def _on_closed(self, connection: Connection, error: Exception | None) -> None:
        self._error = error or ConnectionResetError("the node closed the connection")
        self._changed.set()

    async def receive(self, kind: Msg) -> bytes:
        while kind not in self.bodies:
            if Msg.REFUSED in self.bodies:
                raise decode_refusal(self.bodies[Msg.REFUSED]).error()
            if self._error is not None:
                raise copy(self._error)  # The traceback refers to this object, which must not keep it.
            self._changed.clear()
            await self._changed.wait()
        return self.bodies[kind]

    @property
    def welcome(self) -> Welcome:
        return decode_welcome(self.bodies[Msg.WELCOME])

    def close(self) -> None:
        self.connection.abort()


def router_hello(formation: FormationFile, *, wants_record: bool = False) -> bytes:
    """Return the body of the HELLO of a server that acts as a router for a moment.

    Without ``wants_record``, the node may omit META, which has megabytes in a cluster with many tenants.
    """
    version = -1 if wants_record else VERSION_MAX
    return encode(
        Hello(
            PROTOCOL_VERSION,
            Role.ROUTER,
            formation.secret,
            formation.cluster,
            levels=SUPPORTED_LEVELS,
            meta_version=version,
        )
    )


async def connect_to_node(
    formation: FormationFile, address: str, tls: Certificates | None, *, wants_record: bool = False
) -> BriefConnection:
    """Connect to a node and wait for its WELCOME. The caller sets the deadline and closes the connection."""
    likeliest_first = [node.node for node in sorted(formation.nodes, key=lambda node: node.address != address)]
    link = BriefConnection()
    await link.open(address, tls.for_any_node(formation.name, likeliest_first) if tls else None)
    try:
        link.connection.send(Msg.HELLO, 0, 0, router_hello(formation, wants_record=wants_record))
        await link.receive(Msg.WELCOME)
    except BaseException:
        link.close()
        raise
    return link


def is_outside_validity(error: Exception) -> bool:
    """Return whether a corrected clock or a renewed certificate would fix this error, so that a server should wait."""
    return isinstance(error, ssl.SSLCertVerificationError) and error.verify_code in OUTSIDE_VALIDITY


def describe_errors(errors: Mapping[str, Exception]) -> str:
    """Return why each of these nodes has not responded, with hints."""
    return join_failures(f"{address}: {_explain_error(error)}" for address, error in errors.items())


def _explain_error(error: Exception) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        fix = "check --tls-ca: all machines need the same CA, such as the files from one run of 'holdfast certs'"
        if error.verify_code in OUTSIDE_VALIDITY:
            fix = "renew that node's certificate, or correct this machine's clock"
        elif error.verify_code in FOR_ANOTHER_HOST:
            fix = "is this a node's port, and does that node use a current node.pem for this cluster's name?"
        return f"{error.verify_message} ({fix})"
    if isinstance(error, BadMessage):
        return f"{error} (is this a node, and has the cluster been upgraded?)"
    if isinstance(error, ConnectionRefusedError):
        return "connection refused (is the node running?)"
    if isinstance(error, ConnectionResetError):
        return f"{str(error) or 'connection reset'} (if the cluster uses TLS, check --tls-cert, --tls-key and --tls-ca)"
    if not str(error) or (isinstance(error, OSError) and error.errno in (errno.EHOSTUNREACH, errno.ETIMEDOUT)):
        return f"{str(error) or 'no response in time'} (is the machine up, and does its firewall allow this port?)"
    return str(error)
