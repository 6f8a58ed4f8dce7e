"""The bodies of ASK and FOUND, with which ``holdfast init`` founds a cluster (``docs/internals/founding.md``)."""

from __future__ import annotations

from typing import Final

import msgspec

from holdfast_common.protocol.frames import decoder
from holdfast_common.protocol.redact import redacted_repr
from holdfast_shard.formation import Formation


class Ask(msgspec.Struct, frozen=True):
    token: str
    level: int
    """The level at which the cluster would start."""

    def __repr__(self) -> str:
        return redacted_repr(self, "token")


class Empty(msgspec.Struct, frozen=True, tag="empty"):
    """The response of a node that may become a founder."""

    identity: str
    address: str
    """The address that the node advertises."""
    snapshots: dict[str, list[int]] = {}
    """The groups whose first snapshots the node has received, by the id of the restored cluster."""
    survivor: str = ""
    """A running node of some cluster that has just dialled this address, if there is one."""
    processes: int = 1
    """The number of nodes that its service runs. The others join after the founding."""


class Joining(msgspec.Struct, frozen=True, tag="joining"):
    """The response of a node that has found a cluster of which it is no founder."""


class Member(msgspec.Struct, frozen=True, tag="member"):
    """The response of a node that has a formation."""

    cluster: str
    leaderless: list[int]
    """The groups for which neither the node nor its peers know a leader."""


NodeState = Empty | Joining | Member


class SnapshotPiece(msgspec.Struct, frozen=True, tag="snapshot"):
    """The next piece of a group's first snapshot in a restored cluster."""

    cluster: str
    group: int
    index: int
    term: int
    parts: list[bytes]
    """The data. A chunk ends after each part but the last, which the next piece continues."""
    crc: int
    """The CRC-32 of the parts of this piece and all earlier ones."""
    is_first: bool
    is_last: bool


class Found(msgspec.Struct, frozen=True, tag="formation"):
    formation: Formation


decode_ask: Final = decoder(Ask)
decode_node_state: Final = msgspec.msgpack.Decoder(NodeState).decode
decode_found: Final = msgspec.msgpack.Decoder(SnapshotPiece | Found).decode
