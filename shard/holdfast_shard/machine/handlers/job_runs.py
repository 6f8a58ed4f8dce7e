"""Follows the runs of jobs, from level 6 on (``docs/internals/locks.md``, Jobs and queues).

Nothing that this module records affects the response to any write.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from holdfast_common.protocol.batches import period_ms_of, run_window_ms_of
from holdfast_common.protocol.frames import Options, Status
from holdfast_common.protocol.levels import JOB_RUNS_LEVEL, RUN_TIMES_LEVEL, SKIPPED_PERIODS_LEVEL
from holdfast_common.protocol.limits import MARK_TTL_MS_MAX, TOKEN_MAX
from holdfast_common.protocol.recipes import NO_RUN, RunOutcome, window_of_mark
from holdfast_shard.machine.records import Job, RunTimes
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.rows import EXCLUSIVE, Hold, Lock, Mark, Tenant

TTL_BEYOND_PERIOD_MS: Final = 300_000
"""The least time by which SDKs up to 0.5.0, which do not state a period, make a window mark outlast it."""
RACE_MS: Final = 2000
"""The time after the end of a run in which another host may still ask for the lock without having seen that run."""

_REPORTS: Final = (RunOutcome.SUCCEEDED, RunOutcome.FAILED, RunOutcome.ENDED, RunOutcome.SKIPPED)


class JobRuns:
    def __init__(self, lock_table: LockTable) -> None:
        self._lock_table = lock_table

    def note_mark(
        self, tenant: Tenant, slot: int, name: str, value: int, ttl: int, options: Options, status: int
    ) -> None:
        """Treat the name's holder as a run, after a MARK of a window got the response ``status``.

        A client that states a period also reports every outcome except a failure.
        """
        lock_table = self._lock_table
        # A run with retries starts with a mark of 0, which is usually too low.
        if lock_table.level < JOB_RUNS_LEVEL or not (status == Status.OK or (status == Status.BUSY and not value)):
            return
        lock = lock_table.find(tenant, slot, name)
        mark = None if lock is None else lock.job_mark
        if mark is None:
            return
        period, window = period_ms_of(options), run_window_ms_of(options)
        reports = 0 < period <= MARK_TTL_MS_MAX
        job = replace(self._job_of(mark, ttl), period_ms=period if reports else _period_of(ttl))
        hold = self._runner_of(mark.lock)
        if hold is not None and (window != NO_RUN or lock_table.level < SKIPPED_PERIODS_LEVEL):
            self._note_times(mark, hold, window if 0 < window <= TOKEN_MAX else window_of_mark(value))
            implied = RunOutcome.FAILED if reports else self._implied_outcome(job, hold, value)
            job = replace(job, token=hold.token, implied_outcome=int(implied))
        lock_table.set_job(mark, job)

    def _note_times(self, mark: Mark, hold: Hold, window: int) -> None:
        """Store the start of a run, and the first window that is known for it. Call this before storing its token."""
        lock_table, times = self._lock_table, mark.times
        if lock_table.level < RUN_TIMES_LEVEL:
            return
        lock_table.before_lock_change(mark.lock)
        if times is None or mark.job is None or mark.job.token != hold.token:
            last_window = 0 if times is None else times.last_window_ms
            mark.times = RunTimes(last_window, lock_table.wall_ms_at(hold.granted_at), window)
        elif not times.window_ms:
            mark.times = replace(times, window_ms=window)

    def _implied_outcome(self, job: Job, hold: Hold, value: int) -> RunOutcome:
        """Return what a release means if its client reports no outcomes."""
        if value:
            return RunOutcome.ENDED
        requested_ms = self._lock_table.wall_ms_at(hold.requested_at)
        has_lost_race = job.outcome and requested_ms <= job.ended_ms + min(RACE_MS, job.period_ms // 2)
        return RunOutcome.SKIPPED if has_lost_race else RunOutcome.FAILED

    def note_report(self, tenant: Tenant, slot: int, name: str, token: int, outcome: int, text: str) -> None:
        """End a run with the outcome that its RELEASE reports. ``text`` explains a loss that it also reports."""
        lock = self._lock_table.find(tenant, slot, name) if outcome in _REPORTS else None
        hold = None if lock is None else self._runner_of(lock)
        if hold is not None and hold.token == token:
            self._lock_table.end_run(hold, outcome, text)

    def note_success(self, hold: Hold, value: int, ttl: int) -> None:
        """End a run whose FINISH has recorded its window."""
        mark = hold.lock.job_mark
        if mark is not None and self._lock_table.level >= JOB_RUNS_LEVEL:
            self._note_times(mark, hold, window_of_mark(value))
            # end_run ignores a hold that is not the job's run, and this run may have started without a MARK.
            self._lock_table.set_job(mark, replace(self._job_of(mark, ttl), token=hold.token))
            self._lock_table.end_run(hold, int(RunOutcome.SUCCEEDED))

    def _job_of(self, mark: Mark, ttl: int) -> Job:
        return mark.job or Job(_period_of(ttl), self._lock_table.wall_ms())

    def _runner_of(self, lock: Lock) -> Hold | None:
        hold = None if lock.held is None else lock.holders[0]
        if hold is None or hold.mode != EXCLUSIVE or hold.key_type or self._lock_table.has_ended(hold):
            return None
        return hold


def _period_of(ttl: int) -> int:
    return ttl - TTL_BEYOND_PERIOD_MS if ttl > TTL_BEYOND_PERIOD_MS else ttl
