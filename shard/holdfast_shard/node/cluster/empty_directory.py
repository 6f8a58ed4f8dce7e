"""The data directory of a node that waits for its cluster: it becomes a founder's directory whole, or stays empty.

A marker file exists while a founder's files are being written. A directory with the marker and no formation is emptied
at the next start, so that an identity never outlives the process that drew it unless the formation does too.
"""

from __future__ import annotations

import zlib
from dataclasses import dataclass, field
from typing import Final

from holdfast_common.protocol.errors import BadMessage, Conflict, Unavailable
from holdfast_shard.formation import FORMATION_FILE, IDENTITY_FILE, Formation, fill_directory
from holdfast_shard.raft.disk import LOCK_FILE, TEMPORARY_SUFFIX, Disk
from holdfast_shard.raft.snapshots import CHUNK_BYTES_MAX, SnapshotStore, SnapshotWriter
from holdfast_shard.recorder.channel import FILES as HISTORY_FILES
from holdfast_shard.siblings import SERVICE_FILES, SUBDIRECTORIES

from .founding_messages import SnapshotPiece

FOUNDING_MARKER_FILE: Final = "founding"
_UNRELATED_FILES: Final = (LOCK_FILE, "lost+found", *HISTORY_FILES, *SERVICE_FILES)


@dataclass(slots=True)
class _Transfer:
    sender: object
    writer: SnapshotWriter
    chunk: bytearray = field(default_factory=bytearray)
    """The start of the chunk that the next piece continues."""
    crc: int = 0


class EmptyDirectory:
    """A locked directory without a formation. The constructor deletes what an interrupted founding has left.

    All methods raise disk errors.
    """

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._transfer: _Transfer | None = None
        self.snapshots: dict[str, list[int]] = {}
        """The groups whose snapshots are complete, by cluster. It has at most one cluster."""
        self.clear()

    @property
    def is_unused(self) -> bool:
        """Whether there is no trace of a node, not even of an attempt to join or of a sibling in a cluster."""
        return not self._files() and not any(self._disk.exists(f"{name}/{FORMATION_FILE}") for name in SUBDIRECTORIES)

    def _files(self) -> list[str]:
        return [name for name in self._disk.names() if name not in _UNRELATED_FILES]

    def clear(self) -> None:
        """Delete the files of an unfinished founding. A directory in which a node has run is left as it is."""
        self._abort_transfer()
        self.snapshots = {}
        names = self._files()
        if FOUNDING_MARKER_FILE not in names or not all(map(_is_written_by_founding, names)):
            return
        for name in names:
            if name != FOUNDING_MARKER_FILE:
                self._disk.remove(name)
        self._disk.sync_directory()
        self._remove_marker()

    def _remove_marker(self) -> None:
        self._disk.remove(FOUNDING_MARKER_FILE)
        self._disk.sync_directory()

    def _begin(self, cluster: str) -> None:
        """Prepare for the files of this cluster, and drop those of any other."""
        self._abort_transfer()
        if cluster not in self.snapshots:
            self.clear()
            self._disk.append(FOUNDING_MARKER_FILE).close()
            self._disk.sync_directory()
            self.snapshots = {cluster: []}

    def _abort_transfer(self) -> None:
        if self._transfer is not None:
            self._transfer.writer.abort()
            self._transfer = None

    def add_piece(self, piece: SnapshotPiece, sender: object) -> None:
        """Write a piece of a snapshot. A first piece ends the transfer of any other ``sender``."""
        if piece.is_first:
            self._begin(piece.cluster)
            self._transfer = _Transfer(sender, SnapshotStore(self._disk, piece.group).begin(piece.index, piece.term))
        transfer = self._transfer
        if transfer is None or transfer.sender is not sender:
            raise Conflict("another 'holdfast init' is sending snapshots to this node: let it finish")
        for number, part in enumerate(piece.parts, start=1):
            transfer.crc = zlib.crc32(part, transfer.crc)
            transfer.chunk += part
            if len(transfer.chunk) > CHUNK_BYTES_MAX:
                raise BadMessage(f"a chunk of a snapshot must be at most {CHUNK_BYTES_MAX} bytes")
            if number < len(piece.parts):
                transfer.writer.write(bytes(transfer.chunk))
                transfer.chunk.clear()
        if transfer.crc != piece.crc:
            raise BadMessage(f"the snapshot of group {piece.group} has a wrong checksum")
        if piece.is_last:
            transfer.writer.finish()
            self._transfer = None
            self.snapshots[piece.cluster].append(piece.group)

    def fill(self, formation: Formation, node: int) -> None:
        """Make this the directory of a founder. Raise :class:`Unavailable` if a restore's snapshots are missing."""
        missing = formation.members_of(node).keys() - self.snapshots.get(formation.cluster, ())
        if formation.restored_from and missing:
            raise Unavailable(f"the node has no snapshot of group {min(missing)} yet")
        self._begin(formation.cluster)
        fill_directory(self._disk, formation, node)
        self._remove_marker()


def _is_written_by_founding(name: str) -> bool:
    unfinished = (
        FOUNDING_MARKER_FILE,
        IDENTITY_FILE,
        IDENTITY_FILE + TEMPORARY_SUFFIX,
        FORMATION_FILE + TEMPORARY_SUFFIX,
    )
    return name in unfinished or name.startswith("snapshot-")
