"""What a node takes from the machine it runs on; a simulator brings its own. And what time it is for most nodes."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from statistics import median_low

from ..raft.disk import Disk


class Clocks:
    """``wall`` gives Unix time in seconds, ``monotonic`` seconds that no correction of the wall clock moves."""

    def __init__(self, wall: Callable[[], float], monotonic: Callable[[], float]) -> None:
        self._wall = wall
        self._monotonic = monotonic
        self._ahead_s: dict[int, float] = {}
        """Node -> its wall clock less our monotonic one, as of its last HELLO or WELCOME."""

    def heard(self, node: int, wall_ms: int) -> None:
        """``wall_ms`` 0: it does not say."""
        if wall_ms > 0:
            self._ahead_s[node] = wall_ms / 1000 - self._monotonic()

    @property
    def wall_ms(self) -> int:
        """Of this node, for others."""
        return int(self._wall() * 1000)

    def unix_s(self) -> float:
        """By the clock in the middle; of two the earlier one, for what was counted once never falls."""
        now = self._monotonic()
        return median_low([self._wall(), *(now + ahead for ahead in self._ahead_s.values())])

    def ahead_s(self) -> float:
        """This node's clock less the one in the middle."""
        return self._wall() - self.unix_s()


def _wall() -> float:
    # Looked up at each call: a simulator puts its own in this place.
    return time.time()


@dataclass(frozen=True, slots=True)
class NodeEnvironment:
    disk: Disk
    """The data directory."""
    monotonic: Callable[[], float] = time.monotonic
    """Seconds; what timeouts are measured with."""
    stopwatch: Callable[[], float] = time.perf_counter
    """Seconds; what leases are measured with. Its rate may be off by the stated drift and no more."""
    wall: Callable[[], float] = _wall
    """Unix time in seconds. It may jump and be wrong: no lease depends on it."""
    rng: random.Random = field(default_factory=random.Random)
    """Spreads elections; nothing secret."""
    replay_as_python: str | None = None
    """The version of Python under which earlier releases ran on this data, if the operator has stated it."""


Surroundings = NodeEnvironment
"""The name of :class:`NodeEnvironment` in earlier releases."""
