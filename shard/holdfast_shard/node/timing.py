"""When a traced group request passed where in the leader. The router makes spans of it."""

from __future__ import annotations

import time
from collections.abc import Callable

from holdfast.protocol.tracing import LeaderTimes, parse_traceparent
from holdfast.servers.telemetry.histogram import Durations, Exemplar

from ..raft import Applied


class Timing:
    """Create it when the request arrives. ``clock``: the one that turns are told."""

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
