"""Decide whether the resources of a process have levelled off.

The samples of a process are split into thirds. The first is ignored, because caches, histories and logs fill up to
their limits in it. The *level* of a third is its 90th percentile. That follows the peaks of a sawtooth such as a
journal, wherever the third begins and ends, and it ignores a short spike such as a snapshot that is being written.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from loadtests.locust.figures import Used

MIB: Final = 1 << 20
QUANTILE: Final = 0.9
SAMPLES_MIN: Final = 3
"""The fewest samples from which levels can be calculated."""
OBSERVED_S_MIN: Final = 1200.0
"""The shortest time for which a process must be observed. In less, a leak could stay within the allowed rise."""


class Resource(NamedTuple):
    field: str
    """The attribute of :class:`Used`."""
    unit: str
    scale: int
    allowed: float
    """The most units by which the level may rise. It does not depend on the level, so a large process hides no leak."""


RESOURCES: Final = (
    Resource("memory", "MiB", MIB, 8),
    Resource("descriptors", "", 1, 3),
    # The peaks depend on how the snapshots of the groups fall relative to each other.
    Resource("journal", "MiB", MIB, 16),
    Resource("files", "MiB", MIB, 2),
)


class Growth(NamedTuple):
    """The levels of one resource of one process in the three thirds, in the resource's unit."""

    process: str
    resource: Resource
    first: float
    middle: float
    last: float

    @property
    def is_level(self) -> bool:
        return self.last - self.middle <= self.resource.allowed

    def __str__(self) -> str:
        name, unit = self.resource.field, self.resource.unit
        return f"{self.process}: {name} rose from {self.middle:,.1f} to {self.last:,.1f} {unit}".rstrip()


def growths(samples: Sequence[Used]) -> Iterator[Growth]:
    """Yield the growth of each resource that a process uses, given at least ``SAMPLES_MIN`` of its samples in order."""
    count = len(samples)
    thirds = [samples[count * part // 3 : count * (part + 1) // 3] for part in range(3)]
    for resource in RESOURCES:
        first, middle, last = (_level([getattr(each, resource.field) for each in third]) for third in thirds)
        if first or middle or last:
            yield Growth(samples[0].process, resource, *(level / resource.scale for level in (first, middle, last)))


def _level(values: list[int]) -> int:
    return sorted(values)[int(QUANTILE * len(values))]
