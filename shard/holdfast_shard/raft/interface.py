"""The public types of the Raft engine: the state machine protocol, results, errors and configuration."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator
from typing import Protocol

import msgspec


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

    def load(self, chunks: Iterable[bytes]) -> Iterator[None]:
        """Do the same as `restore`, but yield after each small piece of work. Only the last piece changes the state."""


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
