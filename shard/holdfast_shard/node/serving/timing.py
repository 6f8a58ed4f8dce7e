"""Records when a traced group request passes each stage in the leader. The router turns these times into spans."""

from __future__ import annotations

import time
from collections.abc import Callable

from holdfast.protocol.tracing import LeaderTimes, parse_traceparent
from holdfast.servers.telemetry.histogram import Durations, Exemplar
from holdfast_shard.raft import Applied


class Timing:
    """The timestamps of one traced request. Create it when the request arrives, with the engine loop's ``clock``."""

    def __init__(self, traceparent: str, clock: Callable[[], float]) -> None:
        self._span = parse_traceparent(traceparent)
        self._clock = clock
        self._arrived = clock()
        self._entry = (0, 0)
        self._passed = (self._arrived,) * 3

    def applied(self, entry: Applied, proposed: float, committed: float, commits: Durations) -> None:
        self._entry = entry.term, entry.index
        self._passed = proposed, committed, self._clock()
        if self._span is not None:
            commits.keep(Exemplar(committed - proposed, self._span[0], self._span[1], time.time()))

    def answered(self) -> LeaderTimes:
        moments = (*self._passed, self._clock())
        return LeaderTimes(*self._entry, *(int((moment - self._arrived) * 1e6) for moment in moments))
