"""The administrative request for usage by day, and the CSV form of its result."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterable
from typing import Annotated, Final

from msgspec import Meta, Struct

from holdfast_common.protocol.limits import LIST_PAGE_MAX

from .history import Since, Until


class ListUsageDays(Struct, frozen=True, tag="usage.days", forbid_unknown_fields=True):
    """List usage by UTC day, by default for the last 31 days. Returns :class:`UsageDayList`.

    For the operator, an empty ``tenant`` means all tenants, including deleted ones. An id also selects
    the deleted tenants that had it.
    """

    tenant: str = ""
    since_ms: Since = 0
    until_ms: Until = 0
    cursor: str = ""
    limit: Annotated[int, Meta(ge=1, le=LIST_PAGE_MAX)] = LIST_PAGE_MAX


class UsageDay(Struct, frozen=True):
    """A tenant's usage on one day, which is the difference between two readings of its totals."""

    tenant: str
    """The tenant id."""
    number: int
    """The internal tenant number. With ``created_ms``, it distinguishes tenants that have had the same id."""
    created_ms: int
    """The tenant's creation time in Unix milliseconds."""
    display: str
    """The tenant's human-readable name."""
    deleted: bool
    """Whether the tenant no longer exists."""
    day: str
    """The date in UTC, such as ``2026-08-01``."""
    from_ms: int
    """The time of the first reading in Unix milliseconds."""
    to_ms: int
    """The time of the second reading in Unix milliseconds."""
    lock_ms: int
    """The time for which locks were held, in milliseconds."""
    grants: int
    """The number of locks granted."""
    writes: int
    """The number of write operations."""
    reads: int
    """The number of read operations."""
    flags: list[str]
    """``gap`` if a reading is late or missing, so that usage may count on an earlier day; ``open`` if the day is still
    growing; ``partial`` if a server had not reported; ``restored`` if the cluster was restored from a backup."""


class UsageDayList(Struct, frozen=True):
    """One page of days, in order of tenant number and date. ``cursor`` is empty on the last page."""

    days: list[UsageDay]
    cursor: str


# Programs may read the export by position, so only append columns.
CSV_COLUMNS: Final = (
    "day", "tenant", "display", "number", "created_ms", "deleted", "from_ms", "to_ms", "lock_ms", "grants", "writes",
    "reads", "flags",
)  # fmt: skip
_FORMULA: Final = re.compile(r"""(^|[;\t\r\n])(?=[\s"]*[-=+@'\uff0d\uff1d\uff0b\uff20])""")
"""The places at which a spreadsheet may begin a formula. In many countries, it splits lines at semicolons."""


def csv_rows(days: Iterable[UsageDay]) -> str:
    """Format days as lines of CSV (RFC 4180). An apostrophe precedes text that a spreadsheet would evaluate."""
    lines = io.StringIO()
    csv.writer(lines, quoting=csv.QUOTE_NONNUMERIC).writerows(
        (
            each.day, _as_text(each.tenant), _as_text(each.display), each.number, each.created_ms, int(each.deleted),
            each.from_ms, each.to_ms, each.lock_ms, each.grants, each.writes, each.reads, " ".join(each.flags),
        )
        for each in days
    )  # fmt: skip
    return lines.getvalue()


def csv_file(rows: Iterable[str]) -> bytes:
    """Join results of :func:`csv_rows` under a header. Excel reads UTF-8 only after a byte order mark."""
    text = "".join([",".join(CSV_COLUMNS), "\r\n", *rows])
    return text.encode("ascii" if text.isascii() else "utf-8-sig")


def _as_text(text: str) -> str:
    return _FORMULA.sub(r"\1'", text)
