"""Decides from the duration of a node's syncs how it must treat its disk. It reads no clock."""

from __future__ import annotations

from math import inf
from typing import Final

from ..raft.append_file import SLOW_SYNC_S

RECOVERY_S: Final = 10.0
"""The time without a slow sync after which the disk has recovered."""
POSTPONE_S: Final = 3.0
"""The time after a slow sync for which the node starts no work with syncs of its own."""
POSTPONE_S_MAX: Final = 120.0
"""The time after which such work continues although the disk has not recovered."""


class DiskSpeed:
    def __init__(self) -> None:
        self.needs_thread = False
        """Whether syncs must run in a thread. Only a fast sync ends this, because an idle disk may still be slow."""
        self.syncing_since = inf
        """The start of the sync that is running in the thread, or infinity."""
        self._slow_since = self._slow_at = -inf

    def add(self, started_at: float, ended_at: float) -> bool:
        """Record a sync, and return whether it was slow."""
        if ended_at - started_at <= SLOW_SYNC_S:
            self.needs_thread = ended_at < self._slow_at + RECOVERY_S
            return False
        if started_at >= self._slow_at + RECOVERY_S:
            self._slow_since = started_at
        self._slow_at, self.needs_thread = ended_at, True
        return True

    def is_slow(self, now: float) -> bool:
        return self._was_slow_within(RECOVERY_S, now)

    def postpones_work(self, now: float) -> bool:
        """Return whether snapshots and new layouts must wait, because their syncs would delay commits."""
        return self._was_slow_within(POSTPONE_S, now) and now < self._slow_since + POSTPONE_S_MAX

    def _was_slow_within(self, seconds: float, now: float) -> bool:
        return now < self._slow_at + seconds or now > self.syncing_since + SLOW_SYNC_S
