"""Loads a snapshot from the leader in small steps.

Loading a million rows takes seconds. In one piece, it would stall the other groups on the node for that long.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from .snapshots import Snapshot, SnapshotDamaged

PIECES_PER_STEP: Final = 16
"""The number of pieces to load per step when there is no stopwatch to limit the step by time."""


class LoadJob:
    """A job that runs the ``pieces`` of a state machine's ``load``. ``on_end`` receives whether that succeeded."""

    def __init__(
        self,
        snapshot: Snapshot,
        pieces: Iterator[None],
        stopwatch: Callable[[], float] | None,
        on_end: Callable[[Snapshot, bool], None],
    ) -> None:
        self.snapshot: Final = snapshot
        self._pieces = pieces
        self._stopwatch = stopwatch
        self._on_end = on_end
        self.done = False

    def step(self, budget_s: float) -> bool:
        """Load for about `budget_s` seconds. Return whether the job has finished or was aborted."""
        if self.done:
            return True
        deadline = self._stopwatch() + budget_s if self._stopwatch else 0.0
        is_loaded = True
        try:
            for count, _ in enumerate(self._pieces, start=1):
                if self._stopwatch() >= deadline if self._stopwatch else count >= PIECES_PER_STEP:
                    return False
        except (SnapshotDamaged, ValueError):
            is_loaded = False
        self.done = True
        self._on_end(self.snapshot, is_loaded)
        return True

    def abort(self) -> None:
        """Cancel the job, because the replica is being deleted."""
        self.done = True
        self._pieces = iter(())
