"""The administrative requests for lost locks and timeouts."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

from .history import HistoryGap, Since, Until

RECORDS_PER_PAGE_MAX: Final = 1000


class ListLockRecords(Struct, frozen=True, forbid_unknown_fields=True):
    """The fields of the requests for records. By default, losses and timeouts cover the last 24 hours."""

    tenant: str = ""
    since_ms: Since = 0
    until_ms: Until = 0
    prefix: Annotated[str, Meta(description="Only locks whose names start with this.")] = ""
    name: Annotated[str, Meta(description="Only the lock with this name.")] = ""
    cursor: Annotated[str, Meta(description="The cursor of the previous page.")] = ""
    limit: Annotated[int, Meta(ge=1, le=RECORDS_PER_PAGE_MAX, description="The most records in the page.")] = 100


class ListLosses(ListLockRecords, frozen=True, tag="lock.lost", forbid_unknown_fields=True):
    """List the holds that their holders lost, newest first. Returns :class:`LockRecords`."""


class ListTimeouts(ListLockRecords, frozen=True, tag="lock.timeouts", forbid_unknown_fields=True):
    """List the waits that timed out or that their callers gave up, newest first. Returns :class:`LockRecords`."""


class Outage(Struct, frozen=True):
    """A period in which the service could not renew a lease. Its times are accurate to about 10 s."""

    cause: str
    """``service`` if all routers or all nodes were down, or ``group`` if the lock's group had no leader."""
    from_ms: int
    """The start in Unix milliseconds. The holder lost the lock at most one TTL later."""
    to_ms: int | None
    """The end in Unix milliseconds, or None if it is not recorded yet."""


class LockRecord(Struct, frozen=True):
    """A lost hold, or a wait that timed out."""

    tenant: str
    """The tenant id."""
    name: str
    """The lock name."""
    at_ms: int
    """The end of the hold or the wait in Unix milliseconds."""
    reason: str
    """``expired``, ``stolen``, ``forced`` or ``session_ended`` for a loss. ``timed_out`` for a wait, or ``cancelled``
    if its caller gave up after at least 100 ms, as it does at a deadline of its own."""
    detail: str
    """The explanation of a loss, if there is one."""
    took_ms: int
    """The duration of the hold or the wait in milliseconds."""
    holder: str
    """The holder's metadata, and its process or else its address. For a wait, it describes the hold that overlapped the
    wait longest, and is empty if that is unknown."""
    token: int
    """The fencing token of that hold, or 0."""
    holder_client: int
    """The holder's client number in the lock's group, or 0."""
    holder_key: str
    """The id of the holder's API key."""
    waiter: str
    """The waiter, described like the holder. It is empty for a loss."""
    waiter_client: int
    """The waiter's client number in the lock's group, or 0."""
    waiter_key: str
    """The id of the waiter's API key."""
    trace_id: str
    """The id under which a wait is traced, unless the tenant had too many traces. It is empty for a loss."""
    outage: Outage | None = None
    """The outage of the service during which a lost hold's lease expired, if one is recorded. ``at_ms`` may then be
    after the service's return, long after the holder saw the loss."""


class LockRecords(Struct, frozen=True):
    """A page of losses or timeouts."""

    records: list[LockRecord]
    """The records, newest first."""
    cursor: str
    """The cursor for the next page, or empty on the last page."""
    dropped: int | None
    """The number of the tenant's records in or near the range, for all names, that exceeded the limits and were only
    counted. It is None on later pages, for an API key with a prefix, and for a list of all tenants."""
    gaps: list[HistoryGap]
    """The periods for which records may be missing. Only the first page has them."""
