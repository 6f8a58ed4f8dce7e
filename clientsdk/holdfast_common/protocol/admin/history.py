"""The administrative request for a tenant's statistics, and the time ranges that all requests for the history have."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from holdfast_common.protocol.errors import InvalidArgument
from holdfast_common.protocol.limits import TOKEN_MAX

Since = Annotated[
    int,
    Meta(
        ge=0, le=TOKEN_MAX, examples=[1_790_000_000_000],
        description="The start of the range in Unix milliseconds. With 0, the range has its default length.",
    ),
]  # fmt: skip
Until = Annotated[
    int,
    Meta(
        ge=0, le=TOKEN_MAX, examples=[1_790_086_400_000],
        description="The end of the range in Unix milliseconds, exclusive. With 0, the range ends now.",
    ),
]  # fmt: skip


def resolve_range(since_ms: int, until_ms: int, now_ms: int, default_length_ms: int) -> tuple[int, int]:
    """Return a request's range with its defaults filled in. Raise :class:`InvalidArgument` if it is empty."""
    end_ms = until_ms or now_ms + 1
    if since_ms >= end_ms:
        end = f"until_ms ({until_ms})" if until_ms else f"the current time ({now_ms})"
        raise InvalidArgument(f"since_ms must be before {end}, got {since_ms}")
    return since_ms or max(min(end_ms, now_ms) - default_length_ms, 0), end_ms


class ListStats(Struct, frozen=True, tag="stats.list", forbid_unknown_fields=True):
    """Read a tenant's activity over time, by default for the last hour. Returns :class:`Stats`."""

    tenant: str = ""
    since_ms: Since = 0
    until_ms: Until = 0
    prefix: Annotated[str, Meta(description="Only contended locks whose names start with this.")] = ""


class Histogram(Struct, frozen=True):
    """The distribution of a duration. The percentiles are upper bounds of buckets, or 0 without samples."""

    count: int
    """The number of samples."""
    p50_ms: float
    """The median in milliseconds."""
    p99_ms: float
    """The 99th percentile in milliseconds."""
    buckets: list[int]
    """The number of samples in each bucket, up to the last one that has any."""


class PeakUse(Struct, frozen=True):
    """The highest use of a tenant's quotas, among the samples at the ends of the rounds."""

    held: int
    """The use of the quota ``held``, which includes marks."""
    locks: int
    """The number of holds."""
    waiters: int
    """The number of waiters."""
    sessions: int
    """The number of sessions."""


class StatsPoint(Struct, frozen=True):
    """A tenant's activity in one step."""

    at_ms: int
    """The start of the step in Unix milliseconds."""
    covered_ms: int
    """The part of the step for which servers have reported. Divide a count by it to get a rate."""
    operations: int
    """The number of reads and writes, without refused calls and repeated attempts."""
    grants: int
    """The number of locks granted."""
    refusals: dict[str, int]
    """The number of rejected operations, with the keys of :attr:`TenantUsage.refusals`."""
    timeouts: int
    """The number of acquires whose wait timed out."""
    losses: int
    """The number of holds that their holders lost."""
    peak: PeakUse
    """The highest use of the quotas."""
    request: Histogram
    """The time from the arrival of a batch at a router to its response, excluding waits for locks."""
    wait: Histogram
    """The time that acquires waited, whether or not they were granted."""
    hold: Histogram
    """The duration of the holds that ended."""


class ContendedName(Struct, frozen=True):
    """A lock and its contention in a range."""

    name: str
    """The lock name."""
    waits: int
    """The number of waits that ended."""
    waited_ms: int
    """The total time of those waits, in milliseconds."""
    busy: int
    """The number of acquires that did not get the lock: those that found it busy, and waits that failed."""


class HistoryGap(Struct, frozen=True):
    """A period for which the history is incomplete."""

    from_ms: int
    """The start in Unix milliseconds."""
    to_ms: int
    """The end in Unix milliseconds."""
    cause: str
    """``router`` or ``node`` if reports of such a server are missing, ``all`` if no server reported, ``size`` if the
    rows were evicted, or ``age`` if the history does not reach back that far."""


class Stats(Struct, frozen=True):
    """A tenant's activity over time. An API key with a prefix gets no points and no total."""

    tenant: str
    """The tenant id."""
    step_ms: int
    """The length of a step: 10 s in the last hour, 5 min in the last two days, and otherwise an hour."""
    points: list[StatsPoint]
    """The steps that overlap the range, oldest first, without those for which no server has reported."""
    total: StatsPoint | None
    """The sum of the points, or None if there are none."""
    contended: list[ContendedName]
    """Up to 20 locks, longest total wait first."""
    gaps: list[HistoryGap]
    """The periods in which the figures may be too low, oldest first."""
    request_bounds_ms: list[float]
    """The upper bounds of the buckets of ``request``. One more bucket has no bound."""
    duration_bounds_ms: list[float]
    """The upper bounds of the buckets of ``wait`` and ``hold``."""
