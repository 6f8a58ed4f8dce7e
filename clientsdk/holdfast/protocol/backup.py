"""The requests with which ``holdfast backup`` fetches snapshots, and their results.

The command sends them to a router in ADMIN messages, with the operator's key. The router passes :class:`OpenSnapshot`
and :class:`ReadSnapshot` on to a node in BACKUP messages.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Final

from msgspec import Meta, Struct

from .frames import decoder
from .limits import TOKEN_MAX
from .messages import Refusal

PIECE_BYTES: Final = 48 << 10
"""The largest piece of a snapshot. It is below the 64 KiB of unsent data at which a node drops a router's events."""

_Whole = Annotated[int, Meta(ge=0, le=TOKEN_MAX)]


class StartBackup(Struct, frozen=True, tag="backup.start", forbid_unknown_fields=True):
    """Record the start of a backup in the audit log. Returns :class:`BackupStarted`."""


class OpenSnapshot(Struct, frozen=True, tag="backup.open", forbid_unknown_fields=True):
    """Make the leader of a group take a snapshot after its next commit. Returns :class:`OpenedSnapshot`."""

    group: _Whole


class ReadSnapshot(Struct, frozen=True, tag="backup.read", forbid_unknown_fields=True):
    """Read a piece of an opened snapshot's file. Returns :class:`SnapshotPiece`."""

    node: _Whole
    handle: _Whole
    offset: _Whole


class EndBackup(Struct, frozen=True, tag="backup.end", forbid_unknown_fields=True):
    """Record in the audit log that a backup of ``size`` bytes has been written. Returns ``Done``."""

    size: _Whole


BackupRequest = StartBackup | OpenSnapshot | ReadSnapshot | EndBackup


class BackupStarted(Struct, frozen=True):
    cluster: str
    groups: list[int]
    """All groups, including the meta group."""


class OpenedSnapshot(Struct, frozen=True):
    node: int
    handle: int
    taken_ms: int
    """The router's Unix time in milliseconds. The snapshot contains everything that was confirmed before it."""
    nodes_ms: int
    """The Unix time in milliseconds according to the median of the nodes' clocks."""


class SnapshotPiece(Struct, frozen=True):
    size: int
    """The size of the whole file, or 0 while the node is still writing it."""
    data: bytes


BackupResult = BackupStarted | OpenedSnapshot | SnapshotPiece


class NodeResponse(Struct, frozen=True, omit_defaults=True):
    """A node's response to a BACKUP message. It has either a handle and a time, a piece, or a refusal."""

    handle: int = 0
    nodes_ms: int = 0
    piece: SnapshotPiece | None = None
    refusal: Refusal | None = None


decode_node_request: Callable[[bytes], OpenSnapshot | ReadSnapshot] = decoder(OpenSnapshot | ReadSnapshot)  # type: ignore[arg-type]  # msgspec accepts unions
decode_node_response = decoder(NodeResponse)
