"""One tenant's activity on one router over time, stored at several resolutions in a bounded amount of memory."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping
from typing import Final, Literal, NamedTuple

from msgspec import Struct

from holdfast.protocol.frames import decoder, encode

from ..status import Amounts

SAMPLE_EVERY_S: Final = 2.0

RangeName = Literal["5m", "1h", "24h"]


class Range(NamedTuple):
    step: int
    """The number of samples that are combined into one point."""
    points: int


RANGES: Final[dict[RangeName, Range]] = {"5m": Range(1, 150), "1h": Range(15, 120), "24h": Range(300, 144)}


class Point(Struct, array_like=True):
    at: int
    """The sequence number of the point in its range. Points without requests or changes in usage are omitted."""
    counts: dict[str, int]
    """The number of operations on this router with each outcome that occurred."""
    failures: dict[str, int]
    """The timeouts and refusals that the groups have counted. They include those of all routers."""
    used: Amounts | None
    """The last quota usage, or None if it is unknown because a group is not responding."""
    peak: Amounts | None
    """The highest quota usage."""


_decode_point: Final = decoder(Point)


def point_number(sample: int, range_name: RangeName) -> int:
    """Return the number of the point that includes a sample. Samples and points are numbered from 1."""
    return -(-sample // RANGES[range_name].step)


class History:
    """The points of all ranges. ``complete_after`` is the last sample whose operations the history may lack."""

    def __init__(self, complete_after: int) -> None:
        self.complete_after = self.last_sample = complete_after
        self.used: Amounts | None = None
        # An encoded point takes a fraction of the memory of a decoded one.
        self._closed_points = {range_name: deque[bytes](maxlen=each.points) for range_name, each in RANGES.items()}
        self._open_points: dict[RangeName, Point] = {}

    def add(self, sample: int, counts: Mapping[str, int], failures: Mapping[str, int], used: Amounts | None) -> None:
        """Merge sample number ``sample`` into the current chart point of each time range, or start a new point."""
        self.last_sample, self.used = sample, used
        for range_name in RANGES:
            number, point = point_number(sample, range_name), self._open_points.get(range_name)
            if point is not None and point.at == number:
                point.counts = dict(Counter(point.counts) + Counter(counts))
                point.failures = dict(Counter(point.failures) + Counter(failures))
                point.used, point.peak = used, max_usage(point.peak, used)
            else:
                if point is not None:
                    self._closed_points[range_name].append(encode(point))
                self._open_points[range_name] = Point(number, dict(counts), dict(failures), used, used)

    def points(self, range_name: RangeName, count: int) -> list[Point]:
        """Return the latest ``count`` stored points and the one before them, oldest first."""
        if range_name not in self._open_points:
            return []
        return [*map(_decode_point, list(self._closed_points[range_name])[-count:]), self._open_points[range_name]]


def max_usage(one: Amounts | None, other: Amounts | None) -> Amounts | None:
    if one is None or other is None:
        return one or other
    return max(one[0], other[0]), max(one[1], other[1]), max(one[2], other[2])
