"""The rule by which a node pauses tenants. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from heapq import nlargest
from typing import Final, NamedTuple

from holdfast_common.protocol.limits import MEMORY_LOW_MARGINS
from holdfast_shard.node.memory_gauge import Memory

MARGIN_DIVISOR: Final = 5
MARGIN_BYTES_MIN: Final = 32 << 20
"""The least margin. The log entries in memory can take half as much, even if their requests are all rejected."""
GROWTH_DIVISOR: Final = 100
"""No freed memory is left to reuse if the process has grown with its state by ``1 / GROWTH_DIVISOR`` of the limit,
a quarter into the margin. Earlier growth proves nothing, because new rows never fit the gaps exactly."""
LARGEST_MAX: Final = 3


class Assessment(NamedTuple):
    room: int
    """The bytes by which the state can still grow."""
    margin: int
    """The room below which tenants are paused."""
    largest: tuple[tuple[int, int], ...] = ()
    """The number and the size of the largest tenants, if the room is low."""
    paused: frozenset[int] = frozenset()


class Budget:
    """Compares the tenants' state with the memory that is left.

    Python keeps most of the memory that it frees. The amount by which the state is below its peak therefore counts as
    room, until the process shows by growing that it cannot reuse that memory. Other rows may fit into it, so it counts
    again when the state has shrunk by half, unless half of the margin is used up.
    """

    def __init__(self) -> None:
        self._size = self._peak_size = self._highest_size = self._resident = self._growth = 0

    def assess_without_sizes(self, memory: Memory) -> Assessment | None:
        """Return the assessment if so much memory is free that the size of the state cannot matter."""
        margin = _margin(memory)
        return Assessment(memory.free, margin) if memory.free > 2 * margin else None

    def assess(self, memory: Memory, sizes: Mapping[int, int]) -> Assessment:
        """Decide which tenants to pause. ``sizes`` has the estimated bytes of each tenant's state on this node."""
        size = sum(sizes.values())
        margin = _margin(memory)
        room = memory.free + self._reusable(memory, size, margin)
        if not sizes or room >= MEMORY_LOW_MARGINS * margin:
            return Assessment(room, margin)
        largest = tuple(nlargest(LARGEST_MAX, sizes.items(), key=lambda item: item[1]))
        if room >= margin:
            return Assessment(room, margin, largest)
        # The less room is left, the smaller the tenants that are paused. An eighth of the margin is never withheld.
        allowed = max((room - margin // 4) // 3, margin // 8 // len(sizes))
        return Assessment(room, margin, largest, frozenset(tenant for tenant in sizes if sizes[tenant] > allowed))

    def _reusable(self, memory: Memory, size: int, margin: int) -> int:
        """Estimate the memory that the process has freed and kept."""
        self._highest_size = max(self._highest_size, size)
        if size < min(self._size, self._peak_size // 2) and memory.free >= margin // 2:
            self._peak_size = self._highest_size
        if memory.free >= margin - margin // 4:
            self._growth = 0
        elif size > self._size:
            self._growth = max(self._growth + memory.resident - self._resident, 0)
        if size >= self._peak_size or self._growth > memory.limit // GROWTH_DIVISOR:
            self._peak_size, self._growth = size, 0
        self._size, self._resident = size, memory.resident
        return min(self._peak_size - size, memory.resident)


def _margin(memory: Memory) -> int:
    """Return the room below which tenants are paused.

    It is at most what the process uses, so that a small cluster on a machine that others fill is not restricted.
    """
    return min(max(memory.limit // MARGIN_DIVISOR, MARGIN_BYTES_MIN), memory.resident)
