"""The times that the admin API, the console and the metrics show for a job."""

from __future__ import annotations

from msgspec import Struct

from holdfast_common.protocol.admin.jobs import JobInfo
from holdfast_common.protocol.frames import MarkKind
from holdfast_common.protocol.process_info import host_of
from holdfast_common.protocol.recipes import JobView, RunOutcome, overdue_after_ms, window_of_mark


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
    """Return the start of the last used window, unless the mark has expired or records the time of a call."""
    mark_ms = next((mark.value for mark in job.lock.marks if mark.kind == MarkKind.WINDOW), 0)
    return window_of_mark(mark_ms) // 1000 or None


def run_window_ms(job: JobView, times: JobTimes) -> int | None:
    """Return the start of the window of a job's current or last run.

    If the group does not know it, the last used window stands in, unless the run may be a retry in a later one.
    """
    if job.window_ms or times.window_s is None or times.started_s is None:
        return job.window_ms or None
    has_used_window = not job.is_running and job.outcome in (RunOutcome.SUCCEEDED, RunOutcome.ENDED)
    is_near_start = 1000 * (times.started_s - times.window_s) < job.period_ms // 4
    return 1000 * times.window_s if has_used_window or is_near_start else None


def job_info(job: JobView, read_s: float) -> JobInfo:
    times, holders = times_of(job, read_s), job.lock.holders if job.is_running else []
    return JobInfo(
        name=job.lock.name,
        outcome=RunOutcome(job.outcome).name.lower(),
        running=job.is_running,
        overdue=job.is_overdue,
        started_ms=times.started_s and 1000 * times.started_s,
        window_ms=run_window_ms(job, times),
        overdue_ms=times.overdue_s and 1000 * times.overdue_s,
        host=host_of(holders[0].caller, holders[0].process) if holders else "",
    )
