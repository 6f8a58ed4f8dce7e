"""``holdfast jobs``: lists a tenant's jobs, and what became of their runs."""

from __future__ import annotations

import shlex
from typing import Annotated, Final

import typer
from msgspec.structs import asdict

from holdfast.errors import InvalidArgument
from holdfast_cli.durations import Since, Until, parse_range_ms
from holdfast_cli.exits import Exit
from holdfast_cli.output import TIME_MS_MAX, Json, format_duration, format_time, note, print_json
from holdfast_cli.tables import print_fitted
from holdfast_common.protocol.admin.jobs import JobInfo, JobList, RunList
from holdfast_common.protocol.admin.records import RECORDS_PER_PAGE_MAX
from holdfast_common.protocol.levels import RUN_RECORDS_LEVEL

from .admin import Tenant, ask
from .records import Cursor, note_missing

JOBS_SHOWN: Final = 100
RUNS_SHOWN: Final = 20
NOT_RECORDING: Final = (
    f"this cluster keeps only the last run of each job. After 'holdfast upgrade' to level {RUN_RECORDS_LEVEL}, it "
    "records every run with its window, duration, host and outcome"
)


def jobs(
    name: Annotated[str, typer.Argument(metavar="[NAME]", help="Show the latest runs of this job.")] = "",
    prefix: Annotated[str, typer.Option(help="Show only jobs whose names start with this prefix.")] = "",
    failed: Annotated[
        bool, typer.Option("--failed", help="List the runs that failed or were lost, of all jobs or of NAME.")
    ] = False,
    tenant: Tenant = "",
    since: Since = "",
    until: Until = "",
    limit: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=RECORDS_PER_PAGE_MAX,
            help=f"Show at most this many jobs or runs. The default is {JOBS_SHOWN} jobs or {RUNS_SHOWN} runs.",
        ),
    ] = None,
    cursor: Cursor = "",
    as_json: Json = False,
) -> int:
    """List the jobs with their last outcome, or show the latest runs of one job.

    Runs are listed newest first, and by default for the last two weeks. A call that was skipped is not a run.
    """
    if not (name or failed):
        if since or until:
            raise InvalidArgument("--since and --until select runs: add the name of a job, or --failed")
        page = ask(
            lambda admin: admin.jobs(tenant, prefix, cursor=cursor, limit=limit or JOBS_SHOWN), as_tenant=not tenant
        )
        return _show_jobs(page, as_json=as_json)
    since_ms, until_ms = parse_range_ms(since, until)
    job = _find_job(tenant, name) if name and not cursor else None
    if job is not None and not as_json:
        _print_jobs([job])  # This comes first, because it needs no history.
        print()
    runs = ask(
        lambda admin: admin.runs(
            tenant, since_ms=since_ms, until_ms=until_ms, prefix=prefix, name=name, failed=failed, cursor=cursor,
            limit=limit or RUNS_SHOWN,
        ),
        as_tenant=not tenant,
    )  # fmt: skip
    if as_json:
        print_json({"job": job, **asdict(runs)})
    elif runs.runs:
        _print_runs(runs, with_names=not name)
    elif runs.recording:
        print(f"No {'failed ' if failed else ''}runs are recorded in this range. The history is up to 20 s behind.")
    if not runs.recording:
        note(NOT_RECORDING)
    note_missing(runs, "runs")
    return Exit.OK


def _find_job(tenant: str, name: str) -> JobInfo | None:
    page = ask(lambda admin: admin.jobs(tenant, name, limit=1), as_tenant=not tenant)
    job = next((each for each in page.jobs if each.name == name), None)
    if job is None:
        note(_describe_missing(page) if page.missing_groups else f"no job {name!r} is listed: see 'holdfast jobs'")
    return job


def _show_jobs(page: JobList, *, as_json: bool) -> int:
    if as_json:
        print_json(page)
    elif page.jobs:
        _print_jobs(page.jobs)
    else:
        print("No jobs were found.")
    if page.missing_groups:
        note(_describe_missing(page))
    if page.cursor:
        note(f"there are more jobs: add --cursor={shlex.quote(page.cursor)}")
    return Exit.OK


def _describe_missing(page: JobList) -> str:
    return f"warning: jobs may be missing, because these groups did not respond: {str(page.missing_groups)[1:-1]}"


def _print_jobs(found: list[JobInfo]) -> None:
    rows = [
        (job.name, _state_of(job), job.outcome, _time(job.started_ms), _time(job.window_ms), _time(job.overdue_ms))
        for job in found
    ]
    print_fitted(("name", "state", "last outcome", "last run", "window", "overdue at"), rows, ("overdue at", "window"))


def _state_of(job: JobInfo) -> str:
    running = job.running and (f"running on {job.host}" if job.host else "running")
    return ", ".join(each for each in (running, job.overdue and "overdue") if each) or "idle"


def _print_runs(page: RunList, *, with_names: bool) -> None:
    columns = ("name", "window", "start", "duration", "host", "outcome", "token", "detail")
    rows = [
        (
            run.name, _time(run.window_ms), _time(run.started_ms), format_duration(run.took_ms), run.host or "-",
            run.outcome, run.token, run.detail or "-",
        )
        for run in page.runs
    ]  # fmt: skip
    first = 0 if with_names else 1
    print_fitted(columns[first:], [row[first:] for row in rows], ("token", "detail", "duration", "host"))


def _time(time_ms: int | None) -> str:
    """Format a time that may be unknown. A client can state any number as its window."""
    return "-" if time_ms is None else format_time(time_ms) if time_ms <= TIME_MS_MAX else str(time_ms)
