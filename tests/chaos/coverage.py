"""Counts what a run has exercised: the grants of each interface, and the changes that the nodes have logged."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from .events import REDIS_PY
from .history import History
from .workers import Kind

FRONTS: Final = {"hold": "HTTP", "resumable hold": "HTTP", "attach": "gRPC", REDIS_PY: "Redis protocol"}
"""The interface of each way in which the process without an SDK holds a lock."""
INTERFACES: Final = (Kind.ASYNCIO, Kind.BLOCKING, Kind.AGENT, *FRONTS.values())
EVENTS: Final = {
    "changes of voters": b'"recorded the voters"',
    "moves of slots": b'"moved slots"',
    "reports of a slow disk": b"the disk is slow",
}
"""The log event that shows each kind of change."""


@dataclass(slots=True)
class Coverage:
    grants: dict[str, int] = field(default_factory=lambda: dict.fromkeys(INTERFACES, 0))
    changes: dict[str, int] = field(default_factory=lambda: dict.fromkeys(EVENTS, 0))

    def lines(self) -> list[str]:
        missing = [what for what, count in (self.grants | self.changes).items() if not count]
        return [
            "grants by interface: " + ", ".join(f"{name} {count}" for name, count in self.grants.items()),
            "cluster: " + ", ".join(f"{count} {name}" for name, count in self.changes.items()),
            "not covered: " + (", ".join(missing) or "nothing"),
        ]


def coverage_of(history: History, kinds: Mapping[str, Kind], logs: Iterable[Path]) -> Coverage:
    """Count the grants of the processes in ``kinds``, and the changes in the servers' logs."""
    granted = (call for call in history.calls.values() if call.granted and call.process in kinds)
    grants = Counter(FRONTS.get(call.way, kinds[call.process]) for call in granted)
    text = b"".join(log.read_bytes() for log in logs)
    return Coverage({name: grants[name] for name in INTERFACES}, {name: text.count(EVENTS[name]) for name in EVENTS})
