"""What both state machines share: log entries, epochs, the group clock, group requests of batches, the digest.

An entry holds group requests as received, under one term and one reading of the leader's stopwatch.

``apply`` is a pure function of the state and the entry. An entry's epoch is the Raft term of the log entry itself; the
clock follows the stopwatch of the leader of that term (``docs/internals/locks.md``, Group clock).
"""

from __future__ import annotations

import struct
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from hashlib import blake2b

import msgspec

from holdfast.protocol import levels
from holdfast.protocol.frames import (
    UNREADABLE,
    Answers,
    Event,
    Stamped,
    decode_attributed,
    decode_group_request,
    encode,
)
from holdfast.protocol.levels import NEWEST
from holdfast.protocol.limits import READ_BYTES_PER_GROUP_REQUEST_MAX, READ_ROWS_PER_GROUP_REQUEST_MAX

from .timers import Timers

PLAIN_VERSION = 1
CONTROL_VERSION = 2
"""As a plain entry, and behind the group requests what the leader says of the group itself."""
_HEAD = struct.Struct("<BQQI")
_LENGTH = struct.Struct("<I")
_POSITION = struct.Struct("<QQ")
_CONTROL = struct.Struct("<HQ")
CHECKPOINT_STRIDES = (16, 256, 4096, 65536)
"""Busy replicas are never seen at the same index. They do share the last multiple of one of these, at any load."""


class NewerRelease(Exception):
    """What a newer release wrote was met. Passing over it would part this replica from the others: it has to stop."""


@dataclass(frozen=True, slots=True)
class Control:
    """What a leader says of its group: a level to raise it to, and a stamp that lifts its counters; 0 for neither."""

    level: int = 0
    stamp: int = 0


Entry = tuple[int, int, list[bytes], Control | None]
"""What :func:`build_entry` was given."""


def build_entry(term: int, elapsed_ms: int, group_requests: Sequence[bytes], control: Control | None = None) -> bytes:
    """``elapsed_ms``: whole milliseconds since the leader of ``term`` was elected. No requests: only time passes."""
    version = PLAIN_VERSION if control is None else CONTROL_VERSION
    parts = [_HEAD.pack(version, term, elapsed_ms, len(group_requests))]
    for group_request in group_requests:
        parts.append(_LENGTH.pack(len(group_request)))
        parts.append(group_request)
    if control is not None:
        parts.append(_CONTROL.pack(control.level, control.stamp))
    return b"".join(parts)


def parse_entry(payload: bytes) -> Entry | None:
    """None for bytes that :func:`build_entry` did not make. Raises :class:`NewerRelease` for what is newer."""
    if len(payload) < _HEAD.size:
        return None
    version, term, elapsed_ms, count = _HEAD.unpack_from(payload)
    if version > CONTROL_VERSION:
        raise NewerRelease(f"an entry has version {version}, and this release reads entries up to {CONTROL_VERSION}")
    if version < PLAIN_VERSION:
        return None
    group_requests: list[bytes] = []
    at = _HEAD.size
    for _ in range(count):
        if at + 4 > len(payload):
            return None
        (length,) = _LENGTH.unpack_from(payload, at)
        at += 4
        if at + length > len(payload):
            return None
        group_requests.append(payload[at : at + length])
        at += length
    control: Control | None = None
    if version == CONTROL_VERSION and at + _CONTROL.size == len(payload):
        control = Control(*_CONTROL.unpack_from(payload, at))
        if control.level > NEWEST:
            raise NewerRelease(f"the group rises to level {control.level}, and this release knows {NEWEST} at most")
        at += _CONTROL.size
    return (term, elapsed_ms, group_requests, control) if at == len(payload) else None


class EntryResult(msgspec.Struct):
    """What an entry did. ``answers`` has one encoded ``list[Answers]`` for each group request, in order."""

    answers: list[bytes] = []
    events: list[Event] = []
    refused: bool = False
    """The stamp was of another term, or the bytes were no entry: nothing was changed."""


class ReadBudget:
    """What the reads of one request may still look at and show: none must keep a group busy for long."""

    __slots__ = ("bytes_left", "rows_left")

    def __init__(self) -> None:
        self.rows_left = READ_ROWS_PER_GROUP_REQUEST_MAX
        self.bytes_left = READ_BYTES_PER_GROUP_REQUEST_MAX

    @property
    def spent(self) -> bool:
        return self.rows_left <= 0 or self.bytes_left <= 0

    @property
    def rows_used(self) -> int:
        return READ_ROWS_PER_GROUP_REQUEST_MAX - self.rows_left


class BaseMachine(ABC):
    def __init__(self, genesis: bytes, level: int) -> None:
        self.level = level
        """How entries are applied, and in which formats the state is written (``holdfast.protocol.levels``)."""
        self.stamp = 0
        """The latest that a leader gave: what counts for ever is above all that was counted before it."""
        self.applied_index = 0
        self.term = 0
        self.base_ms = 0
        """The clock at the first entry of ``term``."""
        self.clock_ms = 0
        self.digest = blake2b(genesis, digest_size=16).digest()
        """Chained over every entry's bytes and results: equal at equal index on every replica."""
        self.digest_index = 0
        self.checkpoints: dict[int, tuple[int, bytes]] = {}
        """Stride -> the last applied index that is a multiple of it, and the digest there. Not replicated."""
        self.timers = Timers()
        """What runs out on the group clock."""
        self.on_term: Callable[[int], None] | None = None
        """Called before the first entry of a term is applied. It changes nothing here."""

    # What a machine is.

    @abstractmethod
    def _advance(self, clock_ms: int) -> None:
        """Time has come to ``clock_ms``: mark what ran out, pass on."""

    @abstractmethod
    def _batch(self, stamped: Stamped) -> Answers: ...

    @abstractmethod
    def _finish(self) -> list[Event]:
        """End of an entry: bounded leftovers; the events it caused."""

    @abstractmethod
    def _raised(self) -> None:
        """``level`` is one higher than before: make of the state what that level wants."""

    @abstractmethod
    def _lifted(self) -> None:
        """``stamp`` is higher than before."""

    @abstractmethod
    def _read(self, stamped: Stamped, budget: ReadBudget) -> Answers: ...

    @abstractmethod
    def knows(self, tenant: int, client: int) -> bool:
        """Whether a client of that tenant has this number."""

    @property
    @abstractmethod
    def backlog(self) -> bool: ...

    @abstractmethod
    def export(self) -> Iterator[bytes]: ...

    @abstractmethod
    def restore(self, chunks: Iterable[bytes]) -> None: ...

    @abstractmethod
    def counts(self) -> dict[str, int]: ...

    # Applying.

    def apply(self, index: int, term: int, payload: bytes | None) -> EntryResult:
        """Apply one log entry, once; ``None`` is the engine's own first entry of a term. Any bytes are safe; those of a
        newer release raise :class:`NewerRelease`, and change nothing."""
        if index <= self.applied_index:
            return EntryResult(refused=True)
        try:
            parsed = parse_entry(payload) if payload is not None else None
        except NewerRelease as error:
            raise NewerRelease(f"entry {index}: {error}; install the release that the other nodes run") from None
        self.applied_index = index
        if term > self.term:
            if self.on_term is not None:
                self.on_term(term)
            self.term, self.base_ms = term, self.clock_ms
        result = EntryResult(refused=payload is not None) if parsed is None else self._apply(term, *parsed)
        digest = blake2b(self.digest, digest_size=16)
        digest.update(_POSITION.pack(index, term))
        if payload is not None:
            digest.update(payload)
        if parsed is not None and parsed[3] is not None:
            digest.update(encode([self.level, self.stamp]))
        for answers in result.answers:
            digest.update(answers)
        if result.events:
            digest.update(encode(result.events))
        self.digest, self.digest_index = digest.digest(), index
        for stride in CHECKPOINT_STRIDES:
            if index % stride:
                break
            self.checkpoints[stride] = index, self.digest
        return result

    def _apply(
        self, term: int, stamped_term: int, elapsed_ms: int, group_requests: list[bytes], control: Control | None
    ) -> EntryResult:
        if stamped_term != term:
            return EntryResult(refused=True)
        self.clock_ms = self.reading_ms(elapsed_ms)
        self._advance(self.clock_ms)
        if control is not None:
            self._apply_control(control)
        answers = list(map(self._group_request, group_requests))
        return EntryResult(answers, self._finish())

    def _apply_control(self, control: Control) -> None:
        while self.level < control.level:
            self.level += 1
            self._raised()
        if (
            self.level >= levels.REVOKING
            and levels.STAMP_MIN <= control.stamp <= levels.STAMP_MAX
            and control.stamp > self.stamp
        ):
            self.stamp = control.stamp
            self._lifted()

    def _group_request(self, group_request: bytes) -> bytes:
        decode = decode_attributed if self.level >= levels.COORDINATING else decode_group_request
        try:
            batches: Sequence[Stamped] = decode(group_request)
        except UNREADABLE:
            return encode([])
        return encode(list(map(self._batch, batches)))

    def read(self, group_request: bytes, budget: ReadBudget | None = None) -> bytes:
        """Answer reads; nothing changes. Linearizable when the caller has applied an entry proposed after they came.
        ``budget`` has a whole request's share when it is given, and tells afterwards what was used."""
        budget = budget or ReadBudget()
        try:
            batches = decode_attributed(group_request)
        except UNREADABLE:
            return encode([])
        return encode([self._read(stamped, budget) for stamped in batches])

    def due_ms(self) -> int | None:
        """When the next entry is due, whether anybody asks for something or not; None when nothing runs out."""
        return self.timers.next_due()

    def reading_ms(self, elapsed_ms: int) -> int:
        """What the clock reads when the leader's stopwatch shows ``elapsed_ms``; it never moves back."""
        return max(self.clock_ms, self.base_ms + elapsed_ms)


def whole(stamped: Stamped) -> bool:
    """Whether a batch's columns are of one length."""
    batch = stamped.batch
    count = len(batch.kinds)
    return (
        count
        == len(batch.seqs)
        == len(batch.names)
        == len(batch.leases)
        == len(batch.tokens)
        == len(batch.ttls)
        == len(batch.waits)
        and len(stamped.slots) == 2 * count
    )


def all_answered(count: int, status: int) -> Answers:
    """One status for a whole batch."""
    return Answers(bytes([status]) * count, [0] * count, [0] * count, {})
