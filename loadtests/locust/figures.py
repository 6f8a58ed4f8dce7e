"""The results of one run, as stored in ``figures.json``."""

from __future__ import annotations

import msgspec

from .plans import Turn
from .timeline import Row


class Used(msgspec.Struct, frozen=True):
    """The cores that one process used in the second before ``at_s``, which is a Unix time."""

    at_s: float
    process: str
    cores: float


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
