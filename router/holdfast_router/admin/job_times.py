"""The times that the console and the metrics show for a job."""

from __future__ import annotations

from msgspec import Struct

from holdfast_common.protocol.frames import MarkKind
from holdfast_common.protocol.recipes import JobView, overdue_after_ms


class JobTimes(Struct, frozen=True):
    """Unix times in whole seconds. Each is None if the job's record does not give it."""

    window_s: int | None
    """The start of the last window that a run has used."""
    started_s: int | None
    """The start of the current or last run."""
    overdue_s: int | None
    """The time at which the job becomes overdue, or became so."""


def times_of(job: JobView, read_s: float) -> JobTimes:
    """Return the times of a job that was read at the Unix time ``read_s``."""
    if job.started_ago_ms is None:
        return JobTimes(_window_s(job), None, None)
    started_s = read_s - job.started_ago_ms / 1000
    # Until the first run, the group counts from the creation of the record.
    has_run = job.is_running or job.ended_ago_ms is not None
    return JobTimes(
        _window_s(job),
        round(started_s) if has_run else None,
        round(started_s + overdue_after_ms(job.period_ms) / 1000) if job.period_ms else None,
    )


def _window_s(job: JobView) -> int | None:
    """Return the start of the last used window, unless the mark has expired or records the time of a call.

    Clients store a window's start as a whole second or 1 ms more, and avoid those values for the time of a call.
    """
    mark_ms = next((mark.value for mark in job.lock.marks if mark.kind == MarkKind.WINDOW), 0)
    window_s, rest_ms = divmod(mark_ms, 1000)
    return window_s if window_s and rest_ms <= 1 else None
