"""The results of one run, as stored in ``figures.json``."""

from __future__ import annotations

from pathlib import Path

import msgspec

from holdfast.locust import Outcome

from .plans import Turn
from .timeline import Row


class Used(msgspec.Struct, frozen=True):
    """The resources that one process used at ``at_s``, which is a Unix time. Sizes are in bytes."""

    at_s: float
    process: str
    cores: float
    """The CPU usage since the previous sample."""
    memory: int = 0
    """The resident set size."""
    descriptors: int = 0
    journal: int = 0
    files: int = 0
    """The size of all other files, such as snapshots and the log."""


class Figures(msgspec.Struct):
    scenario: str
    through: str
    shape: str
    rows: list[Row]
    turns: list[Turn]
    users: list[Turn]
    """The actual number of users, sampled once per period."""
    ended_s: float
    """The Unix time at which the users were told to stop."""
    period_s: int = 1
    """The number of seconds that one row covers."""
    used: list[Used] = []
    machine: dict[str, object] = {}
    commit: str = ""

    @staticmethod
    def read(path: Path) -> Figures:
        return msgspec.json.decode(path.read_bytes(), type=Figures)

    @property
    def failed(self) -> int:
        """The number of failures, including those of the flooding tenant."""
        return sum(row.cell.of(Outcome.FAILED) for row in self.rows)
