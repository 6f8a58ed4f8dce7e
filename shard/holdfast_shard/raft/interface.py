"""What the engine replicates, its settings, and what it tells whoever drives it."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Protocol

import msgspec

from .journal import SEGMENT_BYTES


class StateMachine(Protocol):
    """A deterministic state machine; every replica applies the same entries in the same order."""

    def apply(self, index: int, term: int, payload: bytes | None) -> object:
        """Apply one entry; None is the no-op that opens a term. Never raises, whatever the bytes."""

    def export(self) -> Iterator[bytes]:
        """Chunks of the state as of this call; entries may be applied between chunks. One export at a time."""

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the whole state. Raises ValueError on bad data and then leaves the old state as it was."""


class Role(enum.Enum):
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Applied(msgspec.Struct, frozen=True):
    """An entry that was applied here; `result` is what the state machine returned."""

    index: int
    term: int
    result: object
    noop: bool


class Proposal(msgspec.Struct, frozen=True):
    """Where a payload stands in the log. It was applied if and only if that index is applied with that term."""

    index: int
    term: int


class NotLeader(Exception):
    """This replica cannot propose. Nothing was appended."""

    def __init__(self, group: int, leader: int | None) -> None:
        super().__init__(
            f"group {group} is not led by this node; leader: {leader if leader is not None else 'unknown'}"
        )
        self.group = group
        self.leader = leader


class EntryTooLarge(ValueError):
    """A payload above `ReplicaConfig.entry_bytes_max`. Nothing was appended."""


class UnsupportedEngine(Exception):
    """The installed PySyncObj is not the version whose internals this package was checked against."""


class LogDamaged(Exception):
    """Journal and snapshot of a group leave a gap; the replica refuses to start."""


class ReplicaHalted(Exception):
    """The replica stopped for good in this process: its disk failed, or going on could break a promise."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaConfig:
    """Times are seconds, sizes bytes. `validate` names the first setting that cannot work."""

    heartbeat_s: float = 0.1
    """A leader is heard this often by every follower."""
    election_min_s: float = 0.7
    """A leader heard more recently than this is alive; also the check-quorum and disk-stall limit of a leader."""
    election_max_s: float = 1.2
    broken_link_s: float = 0.05
    """Longest random delay between losing the connection to the leader and asking for pre-votes."""
    spare_lag_s: float = 0.010
    """A follower that the majority does without gets entries at most this often, and at most this late."""
    inflight_bytes: int = 8 << 20
    """Unacknowledged entry bytes per follower; one entry may always be under way."""
    append_bytes: int = 1 << 20
    """Entries of one append message; a single larger entry goes alone."""
    entry_bytes_max: int = 8 << 20
    message_bytes_max: int = 16 << 20
    """A received message larger than this is dropped unread."""
    kept_tail_bytes: int = 64 << 20
    """Entries kept behind a snapshot, so that a short absence needs no snapshot."""
    snapshot_log_bytes: int = 64 << 20
    """A snapshot is due when the log since the last one exceeds this and the last one's size."""
    segment_bytes: int = SEGMENT_BYTES
    """A file of the node's journal is followed by the next when it exceeds this."""
    snapshot_chunk_bytes: int = 256 << 10
    snapshot_window_bytes: int = 1 << 20
    apply_budget_s: float = 0.002
    apply_bytes: int = 256 << 10
    """Entries applied in one go end at this many bytes, or at `apply_budget_s` where a stopwatch is given."""

    def validate(self) -> None:
        """Raises ValueError."""
        if not self.heartbeat_s > 0:
            raise ValueError(f"heartbeat_s must be positive, is {self.heartbeat_s}")
        if self.election_min_s < 3 * self.heartbeat_s:
            raise ValueError(
                f"election_min_s {self.election_min_s} must be at least 3 x heartbeat_s {self.heartbeat_s}"
            )
        if self.election_max_s <= self.election_min_s:
            raise ValueError(f"election_max_s {self.election_max_s} must exceed election_min_s {self.election_min_s}")
        if not 0 < self.broken_link_s < self.election_min_s:
            raise ValueError(f"broken_link_s {self.broken_link_s} must lie between 0 and election_min_s")
        if not 0 < self.spare_lag_s <= self.heartbeat_s:
            raise ValueError(f"spare_lag_s {self.spare_lag_s} must lie between 0 and heartbeat_s")
        for name in ("inflight_bytes", "append_bytes", "entry_bytes_max", "kept_tail_bytes", "snapshot_log_bytes",
                     "snapshot_chunk_bytes", "snapshot_window_bytes", "apply_bytes"):  # fmt: skip
            if getattr(self, name) <= 0:
                raise ValueError(f"{name} must be positive, is {getattr(self, name)}")
        if self.message_bytes_max < max(self.entry_bytes_max, self.append_bytes, self.snapshot_chunk_bytes) * 3 // 2:
            raise ValueError(
                f"message_bytes_max {self.message_bytes_max} leaves no room for the largest entry or chunk"
            )
        if self.apply_budget_s <= 0:
            raise ValueError(f"apply_budget_s must be positive, is {self.apply_budget_s}")
