"""Sends one request to another node on a connection of its own, and waits for the response."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from holdfast.protocol.errors import HoldfastError
from holdfast.protocol.frames import UNREADABLE, encode
from holdfast.protocol.levels import KNOWN
from holdfast.protocol.limits import PROTOCOL_VERSION
from holdfast.protocol.messages import Hello, Msg, Role, decode_refusal
from holdfast.protocol.stream import Connection
from holdfast.protocol.tls import LinkTls
from holdfast.servers.links import open_link, resolve

from ..formation import Formation

FAILURES: Final = (OSError, ValueError, HoldfastError, *UNREADABLE)
"""The errors that :func:`exchange` and the decoding of its result may raise."""

Message = tuple[Msg, int, bytes]
"""The kind, group and body of a message."""


def router_hello(formation: Formation) -> Message:
    """Return the HELLO with which a node acts as a router for one request."""
    return Msg.HELLO, 0, encode(Hello(PROTOCOL_VERSION, Role.ROUTER, formation.secret, formation.cluster, levels=KNOWN))


async def resolve_all(addresses: Sequence[str]) -> tuple[list[str], dict[str, Exception]]:
    """Return every IP address and port that the addresses stand for, and the errors of those that do not resolve."""
    found: list[str] = []
    errors: dict[str, Exception] = {}
    for address in addresses:
        try:
            found += await resolve(address)
        except OSError as error:
            errors[address] = error
    return list(dict.fromkeys(found)), errors


async def exchange(
    address: str, tls: LinkTls | None, messages: Sequence[Message], awaited: Msg, timeout_s: float
) -> bytes:
    """Send the messages, and return the body of the first response of the ``awaited`` kind. Raise a refusal."""
    outcome: asyncio.Future[bytes | Exception] = asyncio.get_running_loop().create_future()

    def settle(value: bytes | Exception) -> None:
        if not outcome.done():
            outcome.set_result(value)

    def on_message(connection: Connection, kind: int, group: int, request: int, body: bytes | None) -> None:
        if kind == awaited and body is not None:
            settle(body)
        elif kind == Msg.REFUSED and body is not None:
            try:
                settle(decode_refusal(body).error())
            except UNREADABLE as error:
                settle(error)

    def on_closed(connection: Connection, error: Exception | None) -> None:
        settle(error or ConnectionResetError("the node closed the connection"))

    async with asyncio.timeout(timeout_s):
        connection = await open_link(lambda: Connection(on_message, on_closed), address, tls)
        try:
            for request, (kind, group, body) in enumerate(messages):
                connection.send(kind, group, request, body)
            result = await outcome
        finally:
            connection.close()
    if isinstance(result, Exception):
        raise result
    return result
