"""JOBS and QUEUES: the reads that list and count a tenant's jobs and queues. Their cost does not depend on how many
other names the tenant has."""

from __future__ import annotations

from itertools import islice
from typing import Final

from holdfast_common.protocol.levels import SKIPPED_PERIODS_LEVEL
from holdfast_common.protocol.recipes import (
    ONLY_TROUBLED,
    UNCOUNTED,
    JobPage,
    JobView,
    QueuePage,
    QueueView,
    RunOutcome,
    overdue_after_ms,
)
from holdfast_shard.machine.base import ReadBudget
from holdfast_shard.machine.records import LAPSED
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.rows import Mark, Tenant

from .ranking import SCANNED_PER_ROW, View

SCANNED_MAX: Final = 5000
"""The most jobs or claimed offers that one read examines."""

_UNKNOWN: Final = int(RunOutcome.UNKNOWN)
_LOST: Final = int(RunOutcome.LOST)
_TROUBLES: Final = (int(RunOutcome.FAILED), _LOST)


def job_page(
    lock_table: LockTable, tenant: Tenant, prefix: str, after: str, limit: int, flag: int, build_view: View,
    budget: ReadBudget,
) -> JobPage:  # fmt: skip
    """List the first ``limit`` jobs after ``after``, and count on as far as ``flag`` and ``SCANNED_MAX`` allow."""
    page, scanned, now_ms = JobPage([], [0] * (_LOST + 1)), 0, lock_table.wall_ms()
    for name, mark in tenant.recipes.jobs.under(prefix, after) if tenant.has_recipes else ():
        outcome, is_running, is_overdue, started_ms, window_ms = _state_of(lock_table, mark, now_ms)
        page.outcomes[outcome] += 1
        page.running += is_running
        page.overdue += is_overdue
        if len(page.jobs) < limit and (flag != ONLY_TROUBLED or is_overdue or outcome in _TROUBLES):
            job = mark.job
            page.jobs.append(
                JobView(
                    build_view(mark.lock, budget, 1), outcome, is_running, is_overdue, job.period_ms if job else 0,
                    None if job is None else max(now_ms - started_ms, 0),
                    max(now_ms - job.ended_ms, 0) if job and job.outcome else None, window_ms,
                )
            )  # fmt: skip
        scanned += 1
        if scanned == SCANNED_MAX or (flag == UNCOUNTED and scanned == limit) or budget.is_exhausted:
            page.cursor = name
            break
    budget.rows_left -= len(page.jobs) + scanned // SCANNED_PER_ROW
    return page


def _state_of(lock_table: LockTable, mark: Mark, now_ms: int) -> tuple[int, bool, bool, int, int]:
    """Return a job's last outcome, whether it is running, whether it is overdue, and the start and the window of its
    latest run."""
    job, times = mark.job, mark.times
    if job is None:  # The mark was set below level 6.
        is_running = any(not lock_table.has_ended(hold) for hold in mark.lock.holders[:1])
        return _UNKNOWN, is_running, mark.kind == LAPSED, 0, 0
    outcome, started_ms, is_running = job.outcome, job.started_ms, False
    window_ms = 0 if times is None else times.last_window_ms
    if job.token:
        hold = mark.lock.find_hold(job.token)
        if hold is None or lock_table.has_ended(hold):
            outcome = _LOST  # The hold has yet to be freed, or a restore has dropped it.
        else:
            started_ms, is_running = lock_table.wall_ms_at(hold.granted_at), True
        if times is not None:
            started_ms, window_ms = times.started_ms, times.window_ms
    is_overdue = 0 < overdue_after_ms(job.period_ms) < now_ms - started_ms
    return outcome, is_running, is_overdue, started_ms, window_ms


def period_of_job(lock_table: LockTable, tenant: Tenant, name: str) -> int:
    """Return the period that a GET reports, or 0 if the name is not that of a job."""
    mark = tenant.recipes.jobs.rows.get(name) if tenant.has_recipes else None
    job = None if mark is None else mark.job
    return 0 if job is None or lock_table.level < SKIPPED_PERIODS_LEVEL else job.period_ms


def queue_page(
    lock_table: LockTable, tenant: Tenant, prefix: str, after: str, limit: int, budget: ReadBudget
) -> QueuePage:
    """List the first ``limit`` queues that follow ``after``."""
    if not tenant.has_recipes:
        return QueuePage([], 0, 0)
    index = tenant.recipes
    views = {
        size: QueueView(name, size.available, size.offered - size.available, 0)
        for name, size in islice(index.queues.under(prefix, after), limit)
    }
    for offer, size in islice(index.taken.items(), SCANNED_MAX):
        if size in views and offer.lock.held is not None:
            views[size].longest_ms = max(views[size].longest_ms, lock_table.clock - offer.lock.holders[0].granted_at)
    budget.rows_left -= len(views) + min(len(index.taken), SCANNED_MAX) // SCANNED_PER_ROW
    budget.bytes_left -= sum(len(view.name) for view in views.values())
    return QueuePage(list(views.values()), len(tenant.offers), len(index.taken))
