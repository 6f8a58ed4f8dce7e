"""The history assembled from events: each call's real-time bounds and outcome, and when each holder relied on its
lock."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import pairwise
from math import inf

from .events import Absent, Added, Believed, Called, Event, Killed, Mode, Op, Outcome, Returned, Shown, Silent


@dataclass(slots=True)
class Call:
    """A recorded call. If no response was recorded, ``ended`` is infinite and the outcome is unknown."""

    id: str
    op: Op
    name: str
    began: float
    ended: float = inf
    outcome: Outcome = Outcome.UNKNOWN
    error: str = ""
    mode: Mode = Mode.EXCLUSIVE
    permits: int = 1
    capacity: int = 0
    hold: str = ""
    token: int = 0
    tries: bool = False
    takes: bool = False
    now: bool = False
    holds: bool = False
    shown: tuple[Shown, ...] = ()
    looks: list[tuple[float, float]] = field(default_factory=list)
    """The times at which the holder checked its lock, each with the deadline that it saw (0 if the lock was lost)."""
    agent: int = 0
    renews: bool = True
    way: str = ""
    ends_with_process: bool = False
    window: float = 0.0
    finishes: bool = False
    by_id: bool = False
    silences: list[float] = field(default_factory=list)
    """The times at which the holder found that no loss had been reported."""
    loss: int = 0

    @property
    def process(self) -> str:
        return self.id.partition("-")[0]

    @property
    def granted(self) -> bool:
        return self.op == Op.ACQUIRE and self.outcome == Outcome.OK

    def __str__(self) -> str:
        token = f", token {self.token}" if self.token else ""
        return f"{self.op} {self.id} of {self.name!r} [{self.began:.6f}, {self.ended:.6f}] {self.outcome}{token}"


@dataclass(slots=True)
class History:
    calls: dict[str, Call] = field(default_factory=dict)
    added: dict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    """The elements whose addition was acknowledged, by set."""
    killed: dict[str, float] = field(default_factory=dict)
    """The time at which each killed process was killed."""
    absences: list[Absent] = field(default_factory=list)
    outages: list[tuple[float, float]] = field(default_factory=list)
    """The start and the end of each fault or change of the service."""
    pauses: list[tuple[float, float]] = field(default_factory=list)
    """The periods in which a client process was paused."""
    starved: list[tuple[float, float]] = field(default_factory=list)
    """The periods in which the service was slow because the machine was starved of CPU time."""

    def __call__(self, event: Event) -> None:
        """Add an event. The events of one process must be added in the order in which they were written."""
        match event:
            case Called():
                self.calls[event.id] = Call(
                    event.id, event.op, event.name, event.at, mode=event.mode, permits=event.permits,
                    capacity=event.capacity, hold=event.hold, token=event.token, tries=event.tries, takes=event.takes,
                    now=event.now, agent=event.agent, renews=event.renews, way=event.way,
                    ends_with_process=event.ends_with_process, window=event.window, finishes=event.finishes,
                    by_id=event.by_id,
                )  # fmt: skip
            case Returned():
                call = self.calls[event.id]
                call.ended, call.outcome, call.error, call.loss = event.at, event.outcome, event.error, event.loss
                call.token, call.holds, call.shown = event.token or call.token, event.holds, event.shown
            case Believed():
                self.calls[event.id].looks.append((event.at, event.until_s))
            case Silent():
                self.calls[event.id].silences.append(event.at)
            case Added():
                self.added[event.set].append(event.element)
            case Killed():
                self.killed[event.process] = event.at
            case Absent():
                self.absences.append(event)

    @classmethod
    def of(cls, events: Iterable[Event]) -> History:
        history = cls()
        for event in events:
            history(event)
        return history

    def by_name(self) -> dict[str, list[Call]]:
        """Return the calls for each lock name, ordered by start time."""
        found: dict[str, list[Call]] = defaultdict(list)
        for call in sorted(self.calls.values(), key=lambda call: call.began):
            found[call.name].append(call)
        return found

    def counts(self) -> dict[str, Counter[str]]:
        """Count the calls by operation and outcome."""
        found: dict[str, Counter[str]] = defaultdict(Counter)
        for call in self.calls.values():
            found[call.op][call.outcome] += 1
        return found

    def errors(self) -> Counter[str]:
        return Counter(f"{call.op}: {call.error}" for call in self.calls.values() if call.error)

    def grants(self) -> int:
        return sum(call.granted for call in self.calls.values())

    def ways(self) -> Counter[str]:
        """Count the grants of each way to hold a lock other than the plain one."""
        return Counter(call.way for call in self.calls.values() if call.granted and call.way)

    def open_offers(self) -> set[str]:
        """Return the names whose offer was acknowledged and that no worker has tried to finish."""
        offered = {call.name for call in self.calls.values() if call.op == Op.OFFER and call.outcome == Outcome.OK}
        return offered - {call.name for call in self.calls.values() if call.finishes}

    def gaps(self, since: float, until: float, spans: Iterable[tuple[float, float]]) -> list[float]:
        """Return, for each span, the longest interval without a grant that overlaps it or the 0.5 s after it."""
        grants = {call.ended for call in self.calls.values() if call.granted and since <= call.ended <= until}
        times = sorted({since, until} | grants)
        return [
            max((b - a for a, b in pairwise(times) if a <= ended + 0.5 and b >= began), default=0.0)
            for began, ended in spans
        ]


def believed_until(grant: Call, release: Call | None, *, taken: bool, killed: float = inf) -> float:
    """Return the time until which the holder of ``grant`` definitely relied on the lock.

    ``release`` is the grant's first release, which is called right after a check of the lock. ``taken`` is true if
    another client tried to steal or break the lock. The holder may then have stopped relying on it early without
    recording an event, so its last check counts. Otherwise, a holder that was killed or paused counts as relying on the
    lock until its deadline. The exception is a lock held through an agent or a router connection, which is released as
    soon as the process is ``killed``.
    """
    seen, until = grant.ended, grant.ended
    over = release is not None or taken
    for at, deadline in grant.looks:
        if deadline > at:
            seen, until = max(seen, at), max(until, deadline)
        else:
            over = True
    if (grant.agent and grant.renews) or grant.ends_with_process:
        until = max(seen, min(until, killed))
    return seen if over else until
