"""Tells a client that has connected to the wrong port which one to use, in the client's own protocol.

gRPC is left out. Its only means is GOAWAY, after which clients retry until their deadline instead of failing at once.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

LINGER_S: Final = 0.5
"""The time for which the rest of a request is discarded. Closing with unread data could lose the response."""


def _problem_response(request: bytes, detail: str) -> bytes:
    """Return a problem document, because the single-file clients show no other body."""
    problem = {
        "type": "urn:holdfast:error:invalid-argument",
        "code": "invalid-argument",
        "title": "An argument is invalid",
        "status": 400,
        "detail": detail,
        "definite": True,
    }
    body = json.dumps(problem, separators=(",", ":"))
    head = "HTTP/1.1 400 Bad Request\r\nContent-Type: application/problem+json\r\nConnection: close"
    return f"{head}\r\nContent-Length: {len(body)}\r\n\r\n{'' if request.startswith(b'HEAD ') else body}".encode()


def _redis_error(request: bytes, detail: str) -> bytes:
    return f"-ERR {detail}\r\n".encode()


@dataclass(frozen=True)
class Interface:
    """A protocol that routers serve on a port of its own."""

    name: str
    option: str
    default_port: int
    start: re.Pattern[bytes]
    """The first bytes that a client sends."""
    encode_error: Callable[[bytes, str], bytes]

    def refuse(
        self, transport: asyncio.WriteTransport, request: bytes, users: str, ports: Mapping[str, int] | None = None
    ) -> None:
        """Respond on a port that is meant for ``users``, and close soon. The caller must discard further input.

        ``ports`` has the router's ports by interface, if known. The client is not authenticated, and learns no more.
        """
        if ports is None:
            remedy = f"Use a router's port for {self.name}, by default {self.default_port}"
        elif self.name in ports:
            remedy = f"Use port {ports[self.name]} for {self.name}"
        else:
            remedy = f"Start the router with {self.option} to use {self.name}"
        transport.write(self.encode_error(request, f"{remedy}. This port is for {users}."))
        asyncio.get_running_loop().call_later(LINGER_S, transport.abort)


# HTTP/1.1 without any header is invalid, and is rejected like other garbage.
HTTP: Final = Interface("HTTP", "--http", 8421, re.compile(rb"[!-~]+ [!-~]+ HTTP/1\.(?!1\r\n\r\n)"), _problem_response)
REDIS: Final = Interface("Redis", "--resp", 8423, re.compile(rb"\*\d+\r\n\$"), _redis_error)


def interface_of(request: bytes) -> Interface | None:
    """Return the interface that the first bytes of a connection are meant for, if they show one."""
    return next((each for each in (HTTP, REDIS) if each.start.match(request)), None)
