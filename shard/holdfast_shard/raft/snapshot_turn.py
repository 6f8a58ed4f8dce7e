"""The rule that a node receives the first snapshot of only one new replica at a time."""

from __future__ import annotations

from typing import Final

IDLE_TURN_S: Final = 2.0
"""The time without a new chunk after which another group may take the turn."""


class SnapshotTurn:
    """Decides which of a node's replicas without state may receive its snapshot now.

    A replica that already has state never waits for a turn, because its group may need it for a majority.
    """

    def __init__(self) -> None:
        self._group: int | None = None
        self._until = 0.0

    def claim(self, group: int, now: float) -> bool:
        """Give the turn to `group` unless another group is using it. Return whether `group` has the turn."""
        if self._group is None or (self._group != group and now >= self._until):
            self._group = group
            self.extend(now)
        return self._group == group

    def extend(self, now: float) -> None:
        """Record that the group that has the turn has received another chunk."""
        self._until = now + IDLE_TURN_S

    def release(self, group: int) -> None:
        if self._group == group:
            self._group = None
