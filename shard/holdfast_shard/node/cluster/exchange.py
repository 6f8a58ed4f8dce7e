"""Sends one request to another node on a connection of its own, and waits for the response."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import closing

from holdfast.protocol.messages import Msg
from holdfast.protocol.security.tls import LinkTls
from holdfast.servers.visits import Visit

Message = tuple[Msg, int, bytes]
"""The kind, group and body of a message."""


async def exchange(
    address: str, tls: LinkTls | None, messages: Sequence[Message], awaited: Msg, timeout_s: float
) -> bytes:
    """Send the messages, and return the body of the first response of the ``awaited`` kind.

    Raises one of ``visits.FAILURES`` if the node cannot be reached, refuses the request or does not respond in time.
    """
    node = Visit()
    async with asyncio.timeout(timeout_s):
        await node.open(address, tls)
        with closing(node):
            for request, (kind, group, body) in enumerate(messages):
                node.connection.send(kind, group, request, body)
            return await node.receive(awaited)
