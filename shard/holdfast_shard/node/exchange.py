"""Sends one request to another node on a connection of its own, and waits for the response."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import closing

from holdfast.protocol.limits import LINK_DIAL_S
from holdfast.protocol.messages import Msg
from holdfast.protocol.tls import LinkTls
from holdfast.servers.links import resolve
from holdfast.servers.visits import Visit

Message = tuple[Msg, int, bytes]
"""The kind, group and body of a message."""


async def resolve_all(addresses: Sequence[str]) -> tuple[list[str], dict[str, Exception]]:
    """Return every IP address and port that the addresses stand for, and the errors of those that do not resolve."""
    found: list[str] = []
    errors: dict[str, Exception] = {}
    for address in addresses:
        try:
            found += await asyncio.wait_for(resolve(address), LINK_DIAL_S)
        except OSError as error:
            errors[address] = error
    return list(dict.fromkeys(found)), errors


async def exchange(
    address: str, tls: LinkTls | None, messages: Sequence[Message], awaited: Msg, timeout_s: float
) -> bytes:
    """Send the messages, and return the body of the first response of the ``awaited`` kind. Raise a refusal."""
    node = Visit()
    async with asyncio.timeout(timeout_s):
        await node.open(address, tls)
        with closing(node):
            for request, (kind, group, body) in enumerate(messages):
                node.connection.send(kind, group, request, body)
            return await node.receive(awaited)
