"""Opens a short connection, in the role of a router, to whichever node has an address."""

from __future__ import annotations

import asyncio
from copy import copy
from typing import Final

from holdfast_common.protocol.errors import HoldfastError
from holdfast_common.protocol.frames import DECODE_ERRORS, encode
from holdfast_common.protocol.levels import SUPPORTED_LEVELS
from holdfast_common.protocol.limits import PROTOCOL_VERSION
from holdfast_common.protocol.messages import Hello, Msg, Role, Welcome, decode_refusal, decode_welcome
from holdfast_common.protocol.security.tls import Certificates, LinkTls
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
