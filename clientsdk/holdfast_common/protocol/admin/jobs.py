"""The administrative requests for jobs and their runs."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from .history import HistoryGap
from .records import RECORDS_PER_PAGE_MAX, ListLockRecords


class ListJobs(Struct, frozen=True, tag="job.list", forbid_unknown_fields=True):
    """List a tenant's jobs by name. Returns :class:`JobList`."""

    tenant: str = ""
    prefix: Annotated[str, Meta(description="Only jobs whose names start with this.")] = ""
    cursor: Annotated[str, Meta(description="The cursor of the previous page.")] = ""
    limit: Annotated[int, Meta(ge=1, le=RECORDS_PER_PAGE_MAX, description="The most jobs in the page.")] = 100


class ListRuns(ListLockRecords, frozen=True, tag="job.runs", forbid_unknown_fields=True):
    """List the ended runs of a tenant's jobs, newest first and by default for two weeks. Returns :class:`RunList`."""

    failed: Annotated[bool, Meta(description="Only the runs that failed or were lost.")] = False


class JobInfo(Struct, frozen=True):
    """A job and its latest run. The times are Unix milliseconds, and are accurate to about a second.

    A start can be up to 10 s late after many tenants were created at once.
    """

    name: str
    """The lock name."""
    outcome: str
    """The outcome of the last run that has ended: ``succeeded``, ``failed``, ``lost``, ``ended`` or ``unknown``."""
    running: bool
    """Whether a run is in progress."""
    overdue: bool
    """Whether the next run has not started in time."""
    started_ms: int | None
    """The start of the current or last run, or None if none is known."""
    window_ms: int | None
    """The start of that run's window, or None if it is unknown."""
    overdue_ms: int | None
    """The time at which the job becomes overdue or became so, or None if it is unknown."""
    host: str
    """The host of the run that is in progress, or else its address. It is empty if the job is not running."""


class JobList(Struct, frozen=True):
    """A page of jobs."""

    jobs: list[JobInfo]
    """The jobs, sorted by name."""
    cursor: str
    """The cursor for the next page, or empty on the last page."""
    missing_groups: list[int]
    """The shard groups that did not respond. Their jobs are missing."""


class JobRun(Struct, frozen=True):
    """A run of a job that has ended."""

    name: str
    """The lock name."""
    outcome: str
    """``succeeded``, ``failed``, ``lost`` as after a crash, or ``ended`` if the caller did not report a result."""
    window_ms: int | None
    """The start of the run's window in Unix milliseconds, or None if its client did not state it."""
    started_ms: int
    """The start of the run in Unix milliseconds."""
    took_ms: int
    """The duration in milliseconds. A run that crashed lasts until its lease expired."""
    host: str
    """The host of the run's process, or else its address."""
    holder: str
    """The run's metadata, and its process or else its address."""
    token: int
    """The fencing token of the run."""
    detail: str
    """The explanation of the loss of the run's lock, if there is one."""


class RunList(Struct, frozen=True):
    """A page of runs."""

    runs: list[JobRun]
    """The runs, starting with the one that ended last."""
    cursor: str
    """The cursor for the next page, or empty on the last page."""
    dropped: int | None
    """The number of the tenant's runs in or near the time of the page, for all names, that exceeded the limits and were
    only counted. It is None on later pages, and for an API key with a prefix."""
    gaps: list[HistoryGap]
    """The periods for which runs may be missing. Only the first page has them."""
    recording: bool
    """Whether runs are being recorded. They are not until ``holdfast upgrade`` has raised the cluster to level 11."""
