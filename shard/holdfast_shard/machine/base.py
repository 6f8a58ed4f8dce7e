"""The code that both state machines share: the log entry format, terms, the group clock and the digest.

An entry contains group requests exactly as the leader received them, together with the leader's term and the time since
its election.

``apply`` is a pure function of the state and the entry. An entry takes effect only if it was built in the Raft term in
which it was logged. The group clock follows the elapsed time of that term's leader (``docs/internals/locks.md``, Group
clock).
"""

from __future__ import annotations

import struct
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from hashlib import blake2b
from typing import Final

from holdfast_common.protocol import levels
from holdfast_common.protocol.frames import (
    DECODE_ERRORS,
    Answers,
    Event,
    Stamped,
    decode_group_request,
    decode_stamped_with_caller,
    encode,
)
from holdfast_common.protocol.levels import NEWEST
from holdfast_common.protocol.limits import READ_BYTES_PER_GROUP_REQUEST_MAX, READ_ROWS_PER_GROUP_REQUEST_MAX

from .failures import attribute
from .records import Control, EntryResult, NewerRelease
from .table.timers import Timers

PLAIN_VERSION: Final = 1
CONTROL_VERSION: Final = 2
"""The version of an entry that has a ``Control`` record after its group requests."""
# Log entries and digests contain these binary layouts. A change needs a new level and a new version of the entry.
_HEAD: Final = struct.Struct("<BQQI")
_HEAD_BYTES: Final = _HEAD.size
_LENGTH: Final = struct.Struct("<I")
_POSITION: Final = struct.Struct("<QQ")
_CONTROL: Final = struct.Struct("<HQ")
_EMPTY_DIGEST: Final = blake2b(digest_size=16)
CHECKPOINT_STRIDES: Final = (16, 256, 4096, 65536)
"""The intervals, in log entries, at which a replica saves its digest for comparison with other replicas.

Busy replicas are never observed at the same index. However, at any load there is one interval for which they have saved
a digest at the same index.
"""


Entry = tuple[int, int, list[bytes], Control | None]
"""A decoded log entry: the arguments that were passed to :func:`build_entry`."""


def build_entry(term: int, elapsed_ms: int, group_requests: Sequence[bytes], control: Control | None = None) -> bytes:
    """Encode a log entry.

    ``elapsed_ms`` is the time since the leader of ``term`` was elected. An entry without requests only advances the
    clock.
    """
    version = PLAIN_VERSION if control is None else CONTROL_VERSION
    parts = [_HEAD.pack(version, term, elapsed_ms, len(group_requests))]
    for group_request in group_requests:
        parts.append(_LENGTH.pack(len(group_request)))
        parts.append(group_request)
    if control is not None:
        parts.append(_CONTROL.pack(control.level, control.stamp))
    return b"".join(parts)


def parse_entry(payload: bytes) -> Entry | None:
    """Decode a log entry, or return None if it is malformed. Raise :class:`NewerRelease` if a newer release wrote
    it."""
    if len(payload) < _HEAD_BYTES:
        return None
    head: tuple[int, int, int, int] = _HEAD.unpack_from(payload)  # Compiled code is slow with untyped integers.
    version, term, elapsed_ms, count = head
    if version > CONTROL_VERSION:
        raise NewerRelease(
            f"an entry has version {version}, but this release supports versions up to {CONTROL_VERSION}"
        )
    if version < PLAIN_VERSION:
        return None
    group_requests: list[bytes] = []
    offset = _HEAD_BYTES
    for _ in range(count):
        if offset + 4 > len(payload):
            return None
        length: int = _LENGTH.unpack_from(payload, offset)[0]
        offset += 4
        if offset + length > len(payload):
            return None
        group_requests.append(payload[offset : offset + length])
        offset += length
    control: Control | None = None
    if version == CONTROL_VERSION and offset + _CONTROL.size == len(payload):
        control = Control(*_CONTROL.unpack_from(payload, offset))
        if control.level > NEWEST:
            raise NewerRelease(f"the group upgrades to level {control.level}, but this release supports up to {NEWEST}")
        offset += _CONTROL.size
    return (term, elapsed_ms, group_requests, control) if offset == len(payload) else None


class ReadBudget:
    """The rows and bytes that the reads of one request may still use, so that no request keeps a group busy for
    long."""

    def __init__(self) -> None:
        self.rows_left = READ_ROWS_PER_GROUP_REQUEST_MAX
        self.bytes_left = READ_BYTES_PER_GROUP_REQUEST_MAX

    @property
    def is_exhausted(self) -> bool:
        return self.rows_left <= 0 or self.bytes_left <= 0

    @property
    def rows_used(self) -> int:
        return READ_ROWS_PER_GROUP_REQUEST_MAX - self.rows_left


class BaseMachine(ABC):
    def __init__(self, genesis: bytes, level: int) -> None:
        self.level = level
        """The level that determines how entries are applied and how snapshots are written
        (``holdfast_common.protocol.levels``)."""
        self.stamp = 0
        """The latest timestamp that a leader has written to the log. Fencing tokens and client numbers issued after
        this timestamp are higher than all those issued before it."""
        self.applied_index = 0
        self.term = 0
        self.term_start_ms = 0
        """The value of the group clock at the first log entry of ``term``."""
        self.clock_ms = 0
        self.digest = blake2b(genesis, digest_size=16).digest()
        """A hash chain over the bytes and results of all log entries. Replicas at the same index have the same
        digest."""
        self.digest_index = 0
        self.checkpoints: dict[int, tuple[int, bytes]] = {}
        """For each interval in ``CHECKPOINT_STRIDES``, the latest applied index that is a multiple of the interval, and
        the digest at that index. Not replicated."""
        self.timers = Timers()
        """The pending deadlines on the group clock."""
        self.on_term: Callable[[int], None] | None = None
        """A callback that runs before the first entry of each term is applied. It must not change the machine."""
        self.on_discard: Callable[[Iterator[None]], None] | None = None
        """A callback that receives the steps which free a replaced or partly loaded state. Without it, that state
        is freed at once."""

    # Methods that each machine implements.

    @abstractmethod
    def _advance_clock(self, clock_ms: int) -> None:
        """Advance to ``clock_ms``: process the deadlines that have passed and grant the locks that become free."""

    @abstractmethod
    def _apply_batch(self, stamped: Stamped) -> Answers: ...

    @abstractmethod
    def _finish_entry(self) -> list[Event]:
        """Do a bounded amount of remaining work at the end of a log entry, and return the events that the entry
        produced."""

    @abstractmethod
    def _on_level_raised(self) -> None:
        """Migrate the state after ``level`` has increased by one."""

    @abstractmethod
    def _on_stamp_raised(self) -> None:
        """Raise the token and client counters after ``stamp`` has increased."""

    @abstractmethod
    def _read(self, stamped: Stamped, budget: ReadBudget) -> Answers: ...

    @abstractmethod
    def has_client(self, tenant: int, client: int) -> bool:
        """Return whether the tenant has a registered client with this number."""

    @property
    @abstractmethod
    def has_backlog(self) -> bool: ...

    @property
    @abstractmethod
    def has_running_timers(self) -> bool:
        """Whether the group clock is measuring a period whose end callers can observe, such as a lease or a wait."""

    @abstractmethod
    def export(self) -> Iterator[bytes]: ...

    @abstractmethod
    def restore(self, chunks: Iterable[bytes]) -> None: ...

    def load(self, chunks: Iterable[bytes]) -> Iterator[None]:
        """Restore a snapshot, and yield after each piece of work. A small state needs only one piece."""
        return _load_in_one_step(self, chunks)

    @abstractmethod
    def counts(self) -> dict[str, int]: ...

    # Applying.

    def apply(self, index: int, term: int, payload: bytes | None) -> EntryResult:
        """Apply one log entry, unless it has already been applied.

        ``payload`` is None for the empty entry with which Raft starts a term. Malformed payloads are ignored. A payload
        from a newer release raises :class:`NewerRelease` and changes nothing.
        """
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
            self.term, self.term_start_ms = term, self.clock_ms
        control: Control | None = None
        if parsed is None:
            result = EntryResult(refused=payload is not None)
        else:
            entry_term, elapsed_ms, group_requests, control = parsed
            result = self._apply(term, entry_term, elapsed_ms, group_requests, control)
        parts = [self.digest, _POSITION.pack(index, term), payload or b""]
        if control is not None:
            parts.append(encode([self.level, self.stamp]))
        parts += result.answers
        if result.events:
            parts.append(encode(result.events))
        digest = _EMPTY_DIGEST.copy()
        digest.update(b"".join(parts))
        self.digest, self.digest_index = digest.digest(), index
        for stride in CHECKPOINT_STRIDES:
            if index % stride:
                break
            self.checkpoints[stride] = index, self.digest
        return result

    def _apply(
        self, term: int, entry_term: int, elapsed_ms: int, group_requests: list[bytes], control: Control | None
    ) -> EntryResult:
        if entry_term != term:
            return EntryResult(refused=True)
        self.clock_ms = self.clock_at(elapsed_ms)
        self._advance_clock(self.clock_ms)
        if control is not None:
            self._apply_control(control)
        answers = [self._apply_group_request(group_request) for group_request in group_requests]
        return EntryResult(answers, self._finish_entry())

    def _apply_control(self, control: Control) -> None:
        while self.level < control.level:
            self.level += 1
            self._on_level_raised()
        if (
            self.level >= levels.STAMPS_LEVEL
            and levels.STAMP_MIN <= control.stamp <= levels.STAMP_MAX
            and control.stamp > self.stamp
        ):
            self.stamp = control.stamp
            self._on_stamp_raised()

    def _apply_group_request(self, group_request: bytes) -> bytes:
        decode = decode_stamped_with_caller if self.level >= levels.CALLERS_LEVEL else decode_group_request
        try:
            batches: Sequence[Stamped] = decode(group_request)
        except DECODE_ERRORS:
            return encode([])
        answers: list[Answers] = []
        for stamped in batches:
            try:
                answers.append(self._apply_batch(stamped))
            except Exception as error:
                attribute(error, stamped.tenant)
                raise
        return encode(answers)

    def read(self, group_request: bytes, budget: ReadBudget | None = None) -> bytes:
        """Execute the reads of a group request without changing the state.

        The result is linearizable if the caller has confirmed its leadership after the request arrived. Pass
        a fresh ``budget`` to find out afterwards how much of it the reads used.
        """
        budget = budget or ReadBudget()
        try:
            batches = decode_stamped_with_caller(group_request)
        except DECODE_ERRORS:
            return encode([])
        return encode([self._read(stamped, budget) for stamped in batches])

    def due_ms(self) -> int | None:
        """Return the time at which a log entry is needed to process the next deadline, or None if there is no
        deadline."""
        return self.timers.next_due()

    def clock_at(self, elapsed_ms: int) -> int:
        """Return the group clock's value for a log entry built ``elapsed_ms`` after the leader's election. The clock
        never moves back."""
        return max(self.clock_ms, self.term_start_ms + elapsed_ms)


def is_well_formed(stamped: Stamped) -> bool:
    """Return whether all columns of a batch have the same length."""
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


def uniform_answers(count: int, status: int) -> Answers:
    """Return a response with the same status for all ``count`` operations of a batch."""
    return Answers(bytes([status]) * count, [0] * count, [0] * count, {})


def _load_in_one_step(machine: BaseMachine, chunks: Iterable[bytes]) -> Iterator[None]:
    machine.restore(chunks)
    yield from ()
