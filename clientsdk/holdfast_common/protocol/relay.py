"""The messages with which routers learn of each other and exchange data through the nodes (ADR 13).

The structs are sent by position, also between releases. Only append fields, each with a default.
"""

from __future__ import annotations

import enum
from typing import Final

from msgspec import Struct

from holdfast_common.protocol.frames import decoder

PAYLOAD_BYTES_MAX: Final = 2 << 20
"""The largest payload that one router sends to another. Relayed messages share a connection with lock operations."""
ROUTER_RETENTION_S: Final = 300.0
"""The time for which nodes list a router after it has disconnected."""


# The numbers are sent between releases. Never change or reuse one; a new member gets a new number.
class RouterState(enum.IntEnum):
    """A router's state as one node sees it. If nodes disagree, the highest value counts."""

    DOWN = 0
    """The router has disconnected without announcing it."""
    STOPPED = 1
    """The router has shut down in an orderly way."""
    UP = 2


class RouterRecord(Struct, array_like=True, frozen=True):
    """The description of one router process."""

    identity: str
    """A random string that is different for each start of a router."""
    host: str
    address: str = ""
    """The address on which the router listens for SDKs, or an empty string if that is not known."""
    state: RouterState = RouterState.UP
    # Routers of 0.12.0 append two flags that nothing reads, so no field can be added while that release is supported.

    @property
    def name(self) -> str:
        """A name for people to read: the host, and the port for SDKs if it is known."""
        return f"{self.host}:{self.address.rpartition(':')[2]}" if self.address else self.host


# The numbers are sent between releases. Never change or reuse one; a new member gets a new number.
class Purpose(enum.IntEnum):
    NOTICE = 0
    REQUEST = 1
    RESPONSE = 2
    FAILURE = 3
    """The response of a router that does not know the topic or could not handle the request."""


class Relayed(Struct, array_like=True, frozen=True):
    """A message from one router to others. Nodes forward it without interpreting the payload."""

    sender: str
    receivers: list[str]
    purpose: Purpose
    topic: str
    number: int
    """The number that relates a response to its request, or 0 in a notice."""
    payload: bytes


decode_router = decoder(RouterRecord)
decode_routers = decoder(list[RouterRecord])
decode_relayed = decoder(Relayed)
