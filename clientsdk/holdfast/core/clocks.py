"""Detects that the machine was paused.

No clock of a virtual machine advances while its host pauses it, but the wall clock is corrected when it resumes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

JUMP_MS: Final = 100.0
"""How far the wall clock must gain on the lease clock to count as a jump. Gradual clock slewing stays below this."""


class Clocks:
    """Compares the wall clock with ``clock``, which measures leases. Both return milliseconds."""

    __slots__ = ("_clock", "_wall", "wall_offset_ms")

    def __init__(self, clock: Callable[[], float], wall: Callable[[], float]) -> None:
        self._clock = clock
        self._wall = wall
        self.wall_offset_ms = wall() - clock()
        """The offset of the wall clock from the lease clock at the last check."""

    @property
    def has_jumped(self) -> bool:
        """Whether the wall clock has jumped ahead since the last check, which means that the machine may have been
        paused."""
        # Read the wall clock first: a process that is stopped between the two reads then underestimates the offset.
        return self._wall() - self._clock() > self.wall_offset_ms + JUMP_MS

    def check(self, on_jump: Callable[[float], None]) -> None:
        """Call ``on_jump`` with the distance if the wall clock has jumped since the last check.

        :attr:`has_jumped` stays true until that has returned, so a thread that reads it before a deadline misses no
        jump. Call this every few seconds, so that slewing does not add up to a jump.
        """
        ahead_ms = max(self._wall() - self._clock(), self._wall() - self._clock())
        if ahead_ms - self.wall_offset_ms > JUMP_MS:
            on_jump(ahead_ms - self.wall_offset_ms)
        self.wall_offset_ms = ahead_ms
