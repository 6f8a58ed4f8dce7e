"""The outcomes of jobs, and the results of JOBS and QUEUES (``docs/internals/locks.md``, Jobs and queues)."""

from __future__ import annotations

import enum
from typing import Final

from msgspec import Struct

from .frames import LockView


# The numbers are stored. Never change or reuse one. A new member needs a new level.
class RunOutcome(enum.IntEnum):
    """The way in which a run of a job ended. A RELEASE can report it in its ``ttl`` column."""

    UNKNOWN = 0
    """No run has ended since the group reached level 6. In a RELEASE, it means that there is no report."""
    SUCCEEDED = 1
    FAILED = 2
    ENDED = 3
    """The holder released the lock without saying whether the run had succeeded."""
    LOST = 4
    """The lease expired, as it does after a crash, or the lock was broken or stolen."""
    SKIPPED = 5
    """The holder found that the job was not due. The job keeps the outcome of its previous run."""


ONLY_TROUBLED: Final = 1
"""A flag in the token column of a JOBS: list only the jobs that are overdue, or whose last run failed or was lost."""
UNCOUNTED: Final = 2
"""Another value of that column: stop at the last listed job instead of counting on. A node of 0.12.0 ignores it."""
NO_RUN: Final = -1
"""The window that a skipped call states in a MARK, which then changes only the job's period (level 11 and later)."""
GRACE_MS_MAX: Final = 300_000
"""The time by which a run may be late before its job is overdue. A job with a shorter period gets one period."""


def overdue_after_ms(period_ms: int) -> int:
    """Return the time from the start of a job's latest run until the job becomes overdue."""
    return period_ms + min(period_ms, GRACE_MS_MAX)


def window_of_mark(mark_ms: int) -> int:
    """Return the start of the window that a mark records, or 0 if it records the time of a call.

    Clients store a window's start as a whole second or 1 ms more, and avoid those values for the time of a call. The
    rule decides what a log entry does, so it never changes.
    """
    return mark_ms - mark_ms % 1000 if mark_ms % 1000 <= 1 else 0


# Sent by position, also between releases. Only append fields, each with a default.
class JobView(Struct, array_like=True, gc=False):
    lock: LockView
    outcome: int
    is_running: bool
    is_overdue: bool
    period_ms: int
    """The longest expected time between the starts of two runs, or 0 if it is unknown."""
    started_ago_ms: int | None
    """The time since the current or last run started, or None if the group has not seen one."""
    ended_ago_ms: int | None
    """The time since the last run with an outcome ended."""
    window_ms: int = 0
    """The start of the window of the current or last run, or 0 if it is unknown, as it is below level 11."""


# Sent by position, also between releases. Only append fields, each with a default.
class JobPage(Struct, array_like=True, gc=False):
    """The result of JOBS. The counts cover all jobs that the read has scanned, even if they are not listed."""

    jobs: list[JobView]
    outcomes: list[int]
    """The number of jobs for each :class:`RunOutcome` up to ``LOST``."""
    running: int = 0
    overdue: int = 0
    cursor: str = ""
    """The last name that was scanned, or empty if no job follows."""


# Sent by position, also between releases. Only append fields, each with a default.
class QueueView(Struct, array_like=True, gc=False):
    name: str
    available: int
    claimed: int
    longest_ms: int


# Sent by position, also between releases. Only append fields, each with a default.
class QueuePage(Struct, array_like=True, gc=False):
    """The result of QUEUES. The counts cover all of the tenant's offers in the group, whatever the prefix."""

    queues: list[QueueView]
    available: int
    claimed: int
