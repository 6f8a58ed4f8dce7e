"""The public types of the Raft engine: the state machine protocol, results, errors and configuration."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Protocol

import msgspec

from .journal import SEGMENT_BYTES


class StateMachine(Protocol):
    """A deterministic state machine. Every replica applies the same entries in the same order."""

    def apply(self, index: int, term: int, payload: bytes | None) -> object:
        """Apply one entry and return its result. This method must not raise, even if the payload is invalid.

        A payload of None is the no-op entry with which a leader starts its term.
        """

    def export(self) -> Iterator[bytes]:
        """Return the current state as a sequence of chunks.

        Entries that are applied between chunks must not affect the export. Only one export runs at a time.
        """

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the whole state with an export. If the data is invalid, raise ValueError and keep the old state."""


class Role(enum.Enum):
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Applied(msgspec.Struct, frozen=True):
    """An entry that this replica has applied. `result` is the value that the state machine returned."""

    index: int
    term: int
    result: object
    noop: bool


class Proposal(msgspec.Struct, frozen=True):
    """The log position of a proposed payload. The payload takes effect if and only if the entry that is applied at
    `index` has this `term`."""

    index: int
    term: int


class NotLeader(Exception):
    """The proposal was rejected because this replica is not the leader or is transferring leadership."""

    def __init__(self, group: int, leader: int | None) -> None:
        super().__init__(
            f"group {group} is not led by this node; leader: {leader if leader is not None else 'unknown'}"
        )
        self.group = group
        self.leader = leader


class EntryTooLarge(ValueError):
    """The proposal was rejected because its payload exceeds `ReplicaConfig.entry_bytes_max`."""


class UnsupportedEngine(Exception):
    """The installed PySyncObj is not the version whose internals this package was checked against."""


class LogDamaged(Exception):
    """Entries are missing between a group's snapshot and its journal, so the replica cannot start."""


class ReplicaHalted(Exception):
    """The replica has stopped until the process restarts, because its disk failed or continuing would be unsafe."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaConfig:
    """The settings of the Raft engine. Times are in seconds and sizes are in bytes."""

    heartbeat_s: float = 0.1
    """The interval between a leader's heartbeats."""
    election_min_s: float = 0.7
    """The minimum election timeout. A leader also steps down after this long without a quorum or a disk sync."""
    election_max_s: float = 1.2
    broken_link_s: float = 0.05
    """The maximum random delay between losing the connection to the leader and starting a pre-vote."""
    spare_lag_s: float = 0.010
    """The interval at which entries are sent to a spare follower, which is a follower that the quorum does not need."""
    inflight_bytes: int = 8 << 20
    """The limit on unacknowledged entry bytes per follower. One entry may always be in flight, regardless of its
    size."""
    append_bytes: int = 1 << 20
    """The limit on entry bytes per append message. A larger entry is sent in a message of its own."""
    entry_bytes_max: int = 8 << 20
    message_bytes_max: int = 16 << 20
    """The size above which a received message is dropped without being decoded."""
    kept_tail_bytes: int = 64 << 20
    """The amount of log kept after compaction, so that a briefly absent follower can catch up without a snapshot."""
    snapshot_log_bytes: int = 64 << 20
    """The log growth that triggers a snapshot. The growth must also exceed the size of the previous snapshot."""
    segment_bytes: int = SEGMENT_BYTES
    """The size at which the journal starts a new segment file."""
    snapshot_chunk_bytes: int = 256 << 10
    snapshot_window_bytes: int = 1 << 20
    apply_budget_s: float = 0.002
    apply_bytes: int = 256 << 10
    """The limit on the bytes of log entries that are applied in one step. If the host has a stopwatch, `apply_budget_s`
    also limits the step's duration."""

    def validate(self) -> None:
        """Raise ValueError for the first invalid setting."""
        if not self.heartbeat_s > 0:
            raise ValueError(f"heartbeat_s must be positive, got {self.heartbeat_s}")
        if self.election_min_s < 3 * self.heartbeat_s:
            raise ValueError(
                f"election_min_s must be at least 3 x heartbeat_s ({self.heartbeat_s}), got {self.election_min_s}"
            )
        if self.election_max_s <= self.election_min_s:
            raise ValueError(
                f"election_max_s must be greater than election_min_s ({self.election_min_s}), got {self.election_max_s}"
            )
        if not 0 < self.broken_link_s < self.election_min_s:
            raise ValueError(f"broken_link_s must be between 0 and election_min_s, got {self.broken_link_s}")
        if not 0 < self.spare_lag_s <= self.heartbeat_s:
            raise ValueError(f"spare_lag_s must be between 0 and heartbeat_s, got {self.spare_lag_s}")
        for name in ("inflight_bytes", "append_bytes", "entry_bytes_max", "kept_tail_bytes", "snapshot_log_bytes",
                     "snapshot_chunk_bytes", "snapshot_window_bytes", "apply_bytes"):  # fmt: skip
            if getattr(self, name) <= 0:
                raise ValueError(f"{name} must be positive, got {getattr(self, name)}")
        if self.message_bytes_max < max(self.entry_bytes_max, self.append_bytes, self.snapshot_chunk_bytes) * 3 // 2:
            raise ValueError(
                f"message_bytes_max must be at least 1.5 x the largest entry or chunk, got {self.message_bytes_max}"
            )
        if self.apply_budget_s <= 0:
            raise ValueError(f"apply_budget_s must be positive, got {self.apply_budget_s}")
