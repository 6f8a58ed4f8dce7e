"""The price of reading a lock with many holders, in scanned rows. Reads and notifications of all interfaces pay it.

A leader needs about as long to describe 20 holders as for an ordinary operation, and they take about 2 KiB.

Each struct repeats the first fields of the message that it reads, and must keep their positions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from holdfast_common.protocol.frames import Kind, Status, decoder

FREE_BYTES: Final = 4096
"""The size of the holders that the ordinary price of a read or a notification covers."""
BYTES_PER_ROW: Final = 32
"""The further bytes that cost as much as a scanned row, so that 2 KiB cost an operation."""
HOLDER_BYTES_MIN: Final = 8
"""The least size that a holder counts for. The leader checks all holders, even those that it does not describe."""


def holder_rows(locks: Iterable[tuple[int, int]]) -> int:
    """Return the extra cost of one read or notification, given each lock's number of holders and their encoded size.

    Locks with one small holder do not count, however many share a message.
    """
    size = sum(max(size, HOLDER_BYTES_MIN * held) for held, size in locks if held > 1 or size > FREE_BYTES)
    return max(size - FREE_BYTES, 0) // BYTES_PER_ROW


# These structs are the beginnings of those in ``holdfast_common.protocol``. They leave the holders encoded.


class _Lock(msgspec.Struct, array_like=True, gc=False):
    name: msgspec.Raw
    capacity: int
    waiters: int
    holders: msgspec.Raw
    closed_ms: int = 0
    held: int = 0


class _Page(msgspec.Struct, array_like=True, gc=False):
    locks: list[_Lock]


class _Contention(msgspec.Struct, array_like=True, gc=False):
    lock: _Lock


class _Update(msgspec.Struct, array_like=True, gc=False):
    fresh: bool
    locks: list[_Lock]


class _Answers(msgspec.Struct, array_like=True, gc=False):
    statuses: bytes
    tokens: msgspec.Raw
    deadlines: msgspec.Raw
    details: dict[int, msgspec.Raw]


_decode_lock: Final = decoder(_Lock)
_decode_page: Final = decoder(_Page)
_decode_contended: Final = decoder(list[_Contention])
_decode_update: Final = decoder(_Update)
_decode_answers: Final = decoder(_Answers)

_LOCKS_IN_RESULT: Final[dict[int, Callable[[bytes], list[_Lock]]]] = {
    Kind.GET: lambda result: [_decode_lock(result)],
    Kind.LIST: lambda result: _decode_page(result).locks,
    Kind.CONTENDED: lambda result: [row.lock for row in _decode_contended(result)],
}
HOLDER_KINDS: Final = bytes(_LOCKS_IN_RESULT)
"""The reads that describe holders."""


def _rows_of(locks: list[_Lock]) -> int:
    return holder_rows((lock.held, len(lock.holders)) for lock in locks)


def notification_rows(body: bytes) -> int:
    """Return the extra cost of a WATCHED message."""
    return _rows_of(_decode_update(body).locks) if len(body) > FREE_BYTES else 0


def response_rows(kinds: bytes, answers: bytes) -> int:
    """Return the extra cost of a batch of reads. Each read has its own ``FREE_BYTES``."""
    if len(answers) <= FREE_BYTES or kinds.translate(None, HOLDER_KINDS) == kinds:
        return 0
    decoded = _decode_answers(answers)
    return sum(
        _rows_of(_LOCKS_IN_RESULT[kinds[index]](bytes(result)))
        for index, result in decoded.details.items()
        if len(result) > FREE_BYTES and kinds[index] in HOLDER_KINDS and decoded.statuses[index] == Status.OK
    )
