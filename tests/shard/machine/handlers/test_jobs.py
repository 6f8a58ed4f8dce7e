"""The records of jobs, and the reads of jobs and queues (``docs/internals/locks.md``, Jobs and queues)."""

from __future__ import annotations

import msgspec
import pytest

from holdfast_common.protocol.batches import window_options
from holdfast_common.protocol.frames import Kind, MarkKind, Options, Status
from holdfast_common.protocol.levels import BILLING_LEVEL, HARDENED_LEVEL, STAMP_MIN
from holdfast_common.protocol.recipes import NO_RUN, ONLY_TROUBLED, JobPage, JobView, QueuePage, QueueView, RunOutcome
from holdfast_shard.machine import Control, Genesis, LockMachine, build_entry
from holdfast_shard.machine.handlers import recipe_reads
from holdfast_shard.machine.table.row_table import LAPSED_MAX, LAPSED_MS
from tests.shard.machine.driver import ALL_SLOTS, GENESIS, Client, Cluster, Op

HOUR_MS = 3_600_000
GRACE_MS = 300_000
MARK_TTL_MS = HOUR_MS + GRACE_MS


def jobs(client: Client, prefix: str = "", token: int = 0, **options: object) -> JobPage:
    return msgspec.convert(client.look(Kind.JOBS, prefix, token=token, options=Options(**options)).detail, JobPage)


def job(client: Client) -> JobView:
    (found,) = jobs(client).jobs
    return found


def start(client: Client, window: int, period: int = 0, stated_window: int = 0) -> int:
    """Start a run, as a released SDK does if there is no ``period``, and return its token."""
    token = client.acquire("job").token
    mark_window(client, window, period, stated_window)
    return token


def mark_window(client: Client, value: int, period: int, stated_window: int = 0) -> None:
    options = window_options(period, stated_window)
    client.op(Kind.MARK, "job", lease=MarkKind.WINDOW, token=value, ttl=MARK_TTL_MS, options=options)


def mark_all(client: Client, names: list[str], kind: int, ttl: int = 0) -> None:
    client.batch([Op(Kind.MARK, 0, name, kind, 1, ttl) for name in names])


@pytest.mark.parametrize(
    ("window", "period", "report", "outcome"),
    [
        (1, HOUR_MS, RunOutcome.SUCCEEDED, RunOutcome.SUCCEEDED),
        (1, HOUR_MS, RunOutcome.ENDED, RunOutcome.ENDED),
        (1, HOUR_MS, 0, RunOutcome.FAILED),
        (1, HOUR_MS, RunOutcome.LOST, RunOutcome.FAILED),
        (0, HOUR_MS, RunOutcome.SKIPPED, RunOutcome.UNKNOWN),
        (1, 0, 0, RunOutcome.ENDED),
        (0, 0, 0, RunOutcome.FAILED),
    ],
)
def test_release_gives_the_reported_or_implied_outcome(one: Client, window, period, report, outcome) -> None:
    token = start(one, window, period)
    assert (job(one).is_running, job(one).period_ms) == (True, HOUR_MS)
    one.op(Kind.RELEASE, "job", token=token, ttl=report)
    assert (job(one).is_running, job(one).outcome) == (False, outcome)


def test_run_whose_lease_expires_is_lost_and_an_ordinary_hold_is_no_run(cluster: Cluster, one: Client) -> None:
    start(one, 1)
    cluster.restart()
    cluster.pass_time(10_000)
    one.op(Kind.RELEASE, "job", token=one.acquire("job").token, ttl=RunOutcome.SUCCEEDED)
    assert job(one).outcome == RunOutcome.LOST


def test_released_sdk_that_loses_the_race_for_a_window_is_no_failure(cluster: Cluster, one: Client) -> None:
    one.op(Kind.FINISH, "job", token=start(one, 0), lease=MarkKind.WINDOW, wait=1, ttl=MARK_TTL_MS)
    one.release("job", start(one, 0))
    assert job(one).outcome == RunOutcome.SUCCEEDED
    cluster.pass_time(HOUR_MS)
    one = cluster.client()
    one.release("job", start(one, 0))
    assert job(one).outcome == RunOutcome.FAILED


def test_start_of_a_run_stays_fixed_while_its_group_is_down(cluster: Cluster, one: Client) -> None:
    cluster.append(build_entry(cluster.term, 0, [], Control(0, STAMP_MIN)))
    token = start(one, HOUR_MS, HOUR_MS)
    cluster.restart()
    cluster.append(build_entry(cluster.term, 0, [], Control(0, STAMP_MIN + 20)))
    assert (job(one).is_running, job(one).started_ago_ms) == (True, 20_000)
    one.release("job", token)
    assert (job(one).started_ago_ms, job(one).ended_ago_ms, job(one).window_ms) == (20_000, 0, HOUR_MS)


@pytest.mark.parametrize(
    ("first", "stated", "last", "window"),
    [(7000, 0, 7503, 7000), (0, 0, 7001, 7000), (0, 0, 7503, 0), (0, 6500, 7000, 6500), (0, 2**53, 7503, 0)],
)
def test_window_of_a_run_is_stated_or_follows_from_its_marks(cluster, one, first, stated, last, window) -> None:
    token = start(one, first, HOUR_MS, stated)
    one.op(Kind.FINISH, "job", token=token, lease=MarkKind.WINDOW, wait=last, ttl=MARK_TTL_MS)
    one.op(Kind.RELEASE, "job", token=start(one, 0, HOUR_MS, 9000), ttl=RunOutcome.SKIPPED)
    cluster.pass_time(MARK_TTL_MS)
    cluster.restart()
    assert job(cluster.client()).window_ms == window


def test_skipped_call_reads_and_changes_the_period_but_makes_no_holder_a_run(one: Client) -> None:
    one.op(Kind.RELEASE, "job", token=start(one, 1000, 30_000), ttl=RunOutcome.SUCCEEDED)
    assert one.look(Kind.GET, "job").token == 30_000
    one.release("job", start(one, 0, HOUR_MS, NO_RUN))
    assert (one.look(Kind.GET, "job").token, job(one).outcome) == (HOUR_MS, RunOutcome.SUCCEEDED)


def test_level_10_neither_stores_a_window_nor_reports_a_period() -> None:
    def run(stated_window: int) -> bytes:
        cluster = Cluster(LockMachine(Genesis("cluster", 1, ALL_SLOTS, GENESIS.quota_shares, BILLING_LEVEL)))
        one = cluster.client()
        one.release("job", start(one, 1000, HOUR_MS, stated_window))
        assert (one.look(Kind.GET, "job").token, job(one).window_ms) == (0, 0)
        return cluster.machine.rows_digest()

    assert run(0) == run(1000) == run(NO_RUN)


def test_stopped_job_stays_listed_as_overdue_without_using_quota(cluster: Cluster, one: Client) -> None:
    one.release("job", start(one, 1))
    cluster.pass_time(HOUR_MS + GRACE_MS)
    assert not job(one).is_overdue
    cluster.pass_time(1)
    cluster.restart()
    one = cluster.client()
    assert (job(one).is_overdue, job(one).outcome) == (True, RunOutcome.ENDED)
    assert (cluster.machine.counts()["held"], one.view("job").marks, one.look(Kind.LIST).detail) == (0, (), [[], ""])
    cluster.pass_time(LAPSED_MS - 2)
    assert jobs(one).overdue == 1
    cluster.pass_time(1)
    assert jobs(one).jobs == []


def test_lapsed_job_accepts_any_window_and_can_be_forgotten(cluster: Cluster, one: Client) -> None:
    one.mark("job", MarkKind.WINDOW, 5, ttl=10)
    cluster.pass_time(10)
    assert one.mark("job", MarkKind.WINDOW, 1, ttl=10).token == 1
    cluster.pass_time(10)
    assert one.op(Kind.UNMARK, "job").status == Status.OK
    assert jobs(one).jobs == []


def test_only_the_latest_lapsed_jobs_are_kept(cluster: Cluster, one: Client) -> None:
    mark_all(one, ["oldest"], MarkKind.WINDOW, ttl=1)
    mark_all(one, [f"job/{number}" for number in range(LAPSED_MAX - 1)], MarkKind.WINDOW, ttl=2)
    mark_all(one, ["newest"], MarkKind.WINDOW, ttl=3)
    cluster.pass_time(2)
    assert len(jobs(one).jobs) == LAPSED_MAX + 1
    cluster.pass_time(1)
    assert (len(jobs(one).jobs), jobs(one, "oldest").jobs) == (LAPSED_MAX, [])


def test_level_5_lists_jobs_without_outcomes_and_forgets_stopped_ones() -> None:
    cluster = Cluster(LockMachine(Genesis("cluster", 1, ALL_SLOTS, GENESIS.quota_shares, HARDENED_LEVEL)))
    one = cluster.client()
    one.op(Kind.RELEASE, "job", token=start(one, 1, HOUR_MS), ttl=RunOutcome.FAILED)
    assert (job(one).outcome, job(one).started_ago_ms) == (RunOutcome.UNKNOWN, None)
    cluster.pass_time(MARK_TTL_MS)
    assert jobs(one).jobs == []


def test_jobs_are_counted_in_bounded_reads(one: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recipe_reads, "SCANNED_MAX", 3)
    mark_all(one, ["a", "b", "c", "d"], MarkKind.WINDOW)
    one.release("job", start(one, 0))
    first = jobs(one, limit=1)
    assert ([each.lock.name for each in first.jobs], sum(first.outcomes), first.cursor) == (["a"], 3, "c")
    second = jobs(one, token=ONLY_TROUBLED, cursor="c")
    assert ([each.lock.name for each in second.jobs], sum(second.outcomes), second.cursor) == (["job"], 2, "")


def test_backlog_adds_no_work_to_the_reads(cluster: Cluster, one: Client) -> None:
    one.mark("job", MarkKind.WINDOW, 1)
    mark_all(one, ["mail/first", "mail/urgent/1"], MarkKind.OFFER)
    one.op(Kind.CLAIM, "mail/")
    costs = [one.look(kind).token for kind in (Kind.JOBS, Kind.QUEUES)]
    mark_all(one, [f"mail/{number}" for number in range(500)], MarkKind.OFFER)
    cluster.pass_time(7)
    cluster.restart()
    assert [one.look(kind).token for kind in (Kind.JOBS, Kind.QUEUES)] == costs
    queues = [QueueView("mail/", 500, 1, 7), QueueView("mail/urgent/", 1, 0, 0)]
    assert msgspec.convert(one.look(Kind.QUEUES).detail, QueuePage) == QueuePage(queues, 501, 1)
