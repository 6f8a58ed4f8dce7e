"""The part of a group request that a node decodes in order to learn where to send each client's events.

Each struct repeats the first fields of the message that it reads, and must keep their positions.
"""

from __future__ import annotations

import msgspec


class _BatchHeader(msgspec.Struct, array_like=True, gc=False):
    """The client number, which is the first field of a batch. The other fields are not decoded."""

    client: int


class Sender(msgspec.Struct, array_like=True, gc=False):
    """The tenant and client that sent a batch."""

    tenant: int
    slots: bytes
    batch: _BatchHeader
