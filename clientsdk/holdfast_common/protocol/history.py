"""The rows of the history, and the bodies of HISTORY messages (``docs/internals/history.md``).

Recorders store :class:`Point` and the bodies of records as they are encoded here. All structs and tuples are encoded
by position, so a tuple never changes, and later releases may only append fields with defaults to a struct. Times are
Unix milliseconds, and a range includes its start but not its end.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Mapping
from itertools import chain, islice
from typing import Annotated, Any, Final

from msgspec import Meta, Raw, Struct

from holdfast_common.protocol.frames import decoder, encode
from holdfast_common.protocol.limits import (
    HISTORY_CONTENDED_BYTES_MAX,
    HISTORY_CONTENDED_MAX,
    HISTORY_FREE_BYTES,
    TOKEN_MAX,
)

Count = Annotated[int, Meta(ge=0, le=TOKEN_MAX)]
Owner = tuple[Count, Count]
"""The tenant to which a row belongs: its number and its ``created_ms``, because a restore reuses numbers."""

TO_RECORDER: Final = 0
"""The group in the header of a HISTORY message with a :data:`Request`, which the node passes to its recorder."""
TO_NODE: Final = 1
"""The group in the header of an empty HISTORY message that takes the node's reports. The result is ``list[Report]``."""
TO_WAITS: Final = 2
"""The group in the header of a HISTORY message with a :class:`holdfast_common.protocol.records.AdoptWait`."""


# Points.

ADMITTED, GRANTS, TIMEOUTS = "admitted", "grants", "timeouts"
SURCHARGED, UNCHARGED = "surcharged", "uncharged"
"""The amounts by which a router's charges to the rate were above or below ``ADMITTED``. Points that releases up to
0.8.0 stored have neither, so their operations count as one each in any sum of points."""
REFUSED, LOST, DROPPED = "refused.", "lost.", "dropped."
"""The prefixes of the counts by cause, by ``Reason`` and by :class:`RecordKind`, each in lower case."""
THROTTLED: Final = "throttled."
"""The prefix of the attempts that the quotas ``rate`` and ``in_flight`` have rejected, retried or not."""
REQUEST, WAIT, HOLD = "request", "wait", "hold"

Use = tuple[Count, Count, Count, Count]
"""A tenant's holds, waiters and sessions, and its use of the quota ``held``, which includes marks."""
Contention = tuple[Count, Count, Count]
"""The number of waits for a lock, their total milliseconds, and the number of acquires that did not get it."""


class Point(Struct, array_like=True, omit_defaults=True):
    """A tenant's activity in a period. Counts of 0 are omitted."""

    counts: dict[str, Count] = {}
    timings: dict[str, dict[Count, Count]] = {}
    """The histograms, each by the index of the bucket."""
    use: Use | None = None
    """The highest use of the quotas. In a report, it is the use in the source's groups at the end of the round."""
    contended: dict[str, Contention] = {}
    peak_rate: float = 0
    """The highest charge per second in one round, over all routers. Recorders set it. Points of 0.7.0 lack it."""

    def add(self, other: Point) -> None:
        """Add the activity of another period or source."""
        _add_counts(self.counts, other.counts)
        for name, buckets in other.timings.items():
            _add_counts(self.timings.setdefault(name, {}), buckets)
        if other.use is not None:
            held, waiters, sessions, quota = map(max, self.use or other.use, other.use)
            self.use = held, waiters, sessions, quota
        self.peak_rate = max(self.peak_rate, other.peak_rate)
        if other.contended:
            add_contention(self.contended, other.contended)
            self.contended = most_contended(self.contended)


def rate_charge(counts: Mapping[str, float]) -> float:
    """Return what the quota ``rate`` was charged, given the counts of a point or their rates."""
    return max(counts.get(ADMITTED, 0) + counts.get(SURCHARGED, 0) - counts.get(UNCHARGED, 0), 0)


def _add_counts(counts: dict[Any, int], more: dict[Any, int]) -> None:
    for key, count in more.items():
        counts[key] = counts.get(key, 0) + count


def add_contention(locks: dict[str, Contention], more: dict[str, Contention]) -> None:
    for name, (waits, waited_ms, busy) in more.items():
        before = locks.get(name, (0, 0, 0))
        locks[name] = before[0] + waits, before[1] + waited_ms, before[2] + busy


def top_contended(locks: dict[str, Contention], count: int) -> dict[str, Contention]:
    """Return up to ``count`` locks, alternating between the longest waits and the most failed attempts."""
    by_wait = sorted(locks, key=lambda name: (-locks[name][1], -locks[name][2], name))
    by_failures = sorted(by_wait, key=lambda name: -locks[name][2])
    names = dict.fromkeys(chain.from_iterable(zip(by_wait, by_failures, strict=True)))
    return {name: locks[name] for name in islice(names, count)}


def most_contended(locks: dict[str, Contention]) -> dict[str, Contention]:
    """Return the locks that a point keeps."""
    kept, size = {}, 0
    for name, contention in top_contended(locks, HISTORY_CONTENDED_MAX).items():
        size += len(name.encode())
        if size <= HISTORY_CONTENDED_BYTES_MAX:
            kept[name] = contention
    return kept


# Records.


# The history file stores the numbers. Never change or reuse one; a new kind gets a new number.
class RecordKind(enum.IntEnum):
    """The kinds of records. Each has its own retention and its own share of the file."""

    LOSS = 1
    TIMEOUT = 2
    TRACE = 3
    """The trace of a request that was slow or failed."""
    SAMPLED_TRACE = 4
    USAGE = 5
    """A usage reading that bounds a day."""
    HOURLY_USAGE = 6
    EVENT = 7
    """An event of the cluster. Its tenant is the operator."""
    RUN = 8
    """A run of a job that has neither failed nor been lost (level 11 and later)."""
    FAILED_RUN = 9
    """A run that has failed or been lost (level 11 and later)."""
    CLUSTER_STATE = 20
    """The last observation of the cluster, with which a courier continues the events. Only the newest matters."""


RUN_KINDS: Final = (RecordKind.RUN, RecordKind.FAILED_RUN)


class Record(Struct, array_like=True, frozen=True, gc=False):
    """A dated fact about a tenant. Recorders do not decode its body, whose type depends on the kind."""

    kind: Count
    tenant: Count
    at_ms: Count
    body: bytes
    name: str = ""
    """The lock name, or the common prefix of several. It decides which API keys with a prefix see the record."""
    key: str = ""
    """An id by which a query can find the record, such as a trace id."""


# Reports.


class Span(Struct, array_like=True, frozen=True):
    """The time that consecutive reports of one source cover."""

    source: str
    """``router`` or ``node``, a space, and the router's identity or the node's number."""
    started_ms: Count
    """The start of the source's process, from which it numbers its reports."""
    first: Count
    last: Count
    """The numbers of the first and the last report. A source starts at 1."""
    from_ms: Count
    to_ms: Count
    round_ms: Annotated[int, Meta(gt=0, le=TOKEN_MAX)]
    is_final: bool = False
    """Whether the source has shut down."""
    silent: tuple[str, ...] = ()
    """The kinds of running servers that were too old to send reports. Only stored spans have any."""


class Report(Struct, array_like=True, frozen=True):
    """A source's observations in one round. It reaches a recorder at most once."""

    span: Span
    points: dict[Count, Raw]
    """The encoded :class:`Point` of each tenant."""
    records: list[Record]


# Requests to a recorder.

Marks = dict[Count, Count]
"""The number of the last change that a recorder has of each writer."""


def merge_marks(all_marks: Iterable[Marks]) -> Marks:
    """Return the marks of a recorder that has the changes of all these."""
    merged: Marks = {}
    for marks in all_marks:
        merged.update({writer: mark for writer, mark in marks.items() if mark > merged.get(writer, 0)})
    return merged


def count_missing(marks: Marks, wanted: Marks) -> int:
    """Return how many of the ``wanted`` changes a recorder with these marks lacks."""
    return sum(max(mark - marks.get(writer, 0), 0) for writer, mark in wanted.items())


class Probe(Struct, array_like=True, frozen=True, tag=1):
    """Check the recorder. Returns :class:`Progress`."""

    with_marks: bool = False
    keeps_buffer: bool = False
    """Whether the marks may omit buffered reports. Those of a retired recorder never do."""


class Progress(Struct, array_like=True, frozen=True):
    changes: int
    """The sum of the marks. The recorder with the highest sum has the most complete history."""
    is_retired: bool
    """Whether the node has no replica of the meta group, and keeps its file only until the others have copied it."""
    marks: Marks
    early_records: int = 0
    """The number of new rows that :class:`ImportRecords` has stored since the process started."""
    bytes_by_kind: dict[int, int] = {}
    """The estimated size of the rows. Recorders with the same marks differ if one has had to evict rows."""


class Write(Struct, array_like=True, frozen=True, tag=2):
    """Store reports and further records. Returns None."""

    reports: list[Report]
    records: list[Record]
    created_ms: dict[Count, Count]
    """The creation time of each tenant. The rows of a tenant that is missing here are dropped."""


class Export(Struct, array_like=True, frozen=True, tag=3):
    """Read the next changes of one writer. Returns :class:`Exported`."""

    writer: Count
    after: Count


class Exported(Struct, array_like=True, frozen=True):
    through: Count
    """The number of the last change that ``rows`` covers."""
    rows: bytes


class Import(Struct, array_like=True, frozen=True, tag=4):
    """Store the ``rows`` of an :class:`Exported`. Returns None."""

    rows: bytes


class Prune(Struct, array_like=True, frozen=True, tag=5):
    """Remove the records of the tenants that were created before ``before_ms`` and are not listed. Returns None."""

    tenants: list[Owner]
    before_ms: Count


class Erase(Struct, array_like=True, frozen=True, tag=6):
    """Make a retired recorder delete its file and exit, unless it has changes beyond ``marks``. Returns None."""

    marks: Marks


class Query(Struct, array_like=True, frozen=True):
    caller: Count
    """The tenant that is charged for the recorder's time."""


class FindPoints(Query, array_like=True, frozen=True, tag=7):
    """Read a tenant's points, summed over all sources. Returns :class:`Series`."""

    owner: Owner
    since_ms: Count
    until_ms: Count
    step_ms: Annotated[int, Meta(ge=0, le=86_400_000)] = 0
    """The shortest step. The recorder chooses a multiple of the finest step that it has for the range."""
    prefix: str = ""
    """The prefix of the contended names."""
    all_tenants: bool = False
    """Whether to read a page of all tenants' counts instead, in the steps of one tier."""


class Gap(Struct, array_like=True, frozen=True):
    from_ms: int
    to_ms: int
    cause: str
    """``router`` or ``node`` if reports of such a server are missing, ``all`` if no server reported, or ``size``."""


class Step(Struct, array_like=True, frozen=True):
    at_ms: int
    covered_ms: int
    """The part of the step for which at least one source has reported."""
    point: Point


class Series(Struct, array_like=True, frozen=True):
    step_ms: int
    steps: list[Step]
    """The steps for which a source has reported, oldest first, without contended names and peak rates."""
    contended: dict[str, Contention]
    """The most contended locks of the whole range, in order."""
    gaps: list[Gap]
    through_ms: int
    """The end of the latest round, or 0 if the sources have stopped reporting."""
    peak_rate: float | None = None
    """The highest charge per second in the steps, or None in a page of all tenants' counts."""
    tenants: list[tuple[Owner, dict[str, int]]] | None = None
    """Each active tenant's counts in the steps, or None unless the recorder has read all tenants."""
    next_ms: int = 0
    """The start of the next page of all tenants' counts, or 0 if this is the last."""


class FindRates(Query, array_like=True, frozen=True, tag=8):
    """Read the tenants' counts per second in the latest step. Returns ``list[dict[str, float]]``."""

    owners: list[Owner]


Position = tuple[Count, Count, Count]
"""The time, writer and change number of a record, which order records alike in all recorders."""


class FindRecords(Query, array_like=True, frozen=True, tag=9):
    """Read a page of records, newest first unless ``oldest_first`` is set. Returns :class:`RecordPage`."""

    kinds: Annotated[list[Count], Meta(min_length=1, max_length=16)]
    owner: Owner | None
    """The tenant, or None for all tenants."""
    since_ms: Count
    until_ms: Count
    limit: Count
    prefix: str = ""
    key: str = ""
    """The whole key or, for traces, a start of it with at least ``SHORT_ID_CHARS`` characters."""
    after: Position | None = None
    oldest_first: bool = False


class FoundRecord(Struct, array_like=True, frozen=True):
    record: Record
    created_ms: int
    """The creation time of the record's tenant."""
    position: Position


class RecordPage(Struct, array_like=True, frozen=True):
    records: list[FoundRecord]
    has_more: bool


class ExportRecords(Struct, array_like=True, frozen=True, tag=30):
    """Read the next records of one kind, of all writers. Returns :class:`ExportedRecords`."""

    kind: Count
    after: Position = (0, 0, 0)


class ExportedRecords(Struct, array_like=True, frozen=True):
    last: Position | None
    """The position after which further records may follow, or None if these are the last."""
    rows: bytes


class ImportRecords(Struct, array_like=True, frozen=True, tag=31):
    """Store the ``rows`` of an :class:`ExportedRecords`, ahead of the marks. Returns None."""

    rows: bytes


class FindOwners(Query, array_like=True, frozen=True, tag=20):
    """List the tenants after ``after`` that have records of these kinds, in order. Returns ``list[Owner]``."""

    kinds: list[Count]
    after: Owner
    limit: Count


Request = (
    Probe | Write | Export | Import | ExportRecords | ImportRecords | Prune | Erase
    | FindPoints | FindRates | FindRecords | FindOwners
)  # fmt: skip


LOW_DISK: Final = f"the node's disk has less than {HISTORY_FREE_BYTES >> 30} GiB free, so it keeps no history"
"""The text with which a recorder rejects all requests while its node needs the space."""


# The numbers are sent between releases. Never change or reuse one; a new member gets a new number.
class Failure(enum.IntEnum):
    NONE = 0
    REJECTED = 1
    """The request had no effect, so it may be sent to another recorder."""
    UNKNOWN = 2
    """The request may have had an effect."""
    THROTTLED = 3
    """The query took too long, or its caller has used up its share of the recorder's time."""


class Reply(Struct, array_like=True, frozen=True):
    """The response to a HISTORY message."""

    failure: Failure
    text: str
    result: Raw


def success(result: object) -> bytes:
    """Encode a :class:`Reply` with a result."""
    return encode((Failure.NONE, "", result))


def failure(kind: Failure, text: str) -> bytes:
    """Encode a :class:`Reply` without a result."""
    return encode((kind, text, None))


decode_history_request: Callable[[bytes], Request] = decoder(Request)  # type: ignore[arg-type]  # msgspec accepts unions
decode_point = decoder(Point)
decode_reply = decoder(Reply)
decode_report = decoder(Report)
decode_span = decoder(Span)
