"""The messages between Locust's greenlets and the ``_host`` process. Each is a length followed by msgpack.

The structs are sent by position, but both ends are of one release and can change together.
"""

from __future__ import annotations

import struct
from typing import Any, Final

import msgspec

LENGTH_PREFIX: Final = struct.Struct(">I")
OPEN: Final = "connect"
CLOSE: Final = "close"
IS_CONNECTED: Final = "is connected"


class Request(msgspec.Struct, array_like=True, frozen=True):
    number: int
    caller: int
    """The number of the calling user. Each user has its own client and connection."""
    verb: str
    arguments: dict[str, Any]


class Result(msgspec.Struct, array_like=True, frozen=True):
    number: int
    took_ms: float
    """The latency as measured in the host process, without the round trip between the two processes."""
    value: Any = None
    code: str = ""
    """The error code, or an empty string on success."""
    text: str = ""
    retry_after_ms: int = 0
    throttled: int = 0
    """The number of 429s after which the SDK has retried since the caller's last result."""


_encode = msgspec.msgpack.Encoder().encode


def encode_frame(message: Request | Result) -> bytes:
    body = _encode(message)
    return LENGTH_PREFIX.pack(len(body)) + body
