"""The download of usage by day."""

from __future__ import annotations

from functools import partial
from typing import Final

from msgspec.structs import replace

from holdfast._util.throttling import retry_throttled
from holdfast_common.protocol.admin.days import ListUsageDays, UsageDayList, csv_file, csv_rows
from holdfast_common.protocol.errors import InvalidArgument

from ..http.responses import HttpResponse
from ..operations import Caller, Operations
from ..turns import Lane, loop_turns

DAYS_MAX: Final = 100_000
"""The number of rows in one download, which has about 15 MB then."""
THROTTLED_WAIT_S: Final = 10.0
ROWS_PER_COST: Final = 10
_ATTACHMENT: Final = [(b"content-disposition", b'attachment; filename="holdfast-usage.csv"')]


async def download_days(operations: Operations, caller: Caller, request: ListUsageDays) -> HttpResponse:
    """Read all pages before responding, so that an error cannot leave a file that looks complete."""
    rows: list[str] = []
    count = 0
    while True:
        page = await retry_throttled(partial(operations.administer, caller, request), THROTTLED_WAIT_S)
        assert isinstance(page, UsageDayList)
        if (count := count + len(page.days)) > DAYS_MAX:
            raise InvalidArgument(
                f"a download must have at most {DAYS_MAX} rows: choose fewer days, or use a command such as "
                "'holdfast usage --since 31d --csv'"
            )
        await loop_turns().wait(caller.tenant, 1 + len(page.days) // ROWS_PER_COST, Lane.BULK)
        rows.append(csv_rows(page.days))
        if not page.cursor:
            return HttpResponse(200, csv_file(rows), b"text/csv; charset=utf-8", _ATTACHMENT)
        request = replace(request, cursor=page.cursor)
