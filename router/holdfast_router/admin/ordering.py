"""Lists of locks and sessions that are sorted over all groups. Each page merges the first rows of every group.

A group that cannot be read is named in the result instead of failing the request, because lists are needed most during
an incident. The request fails only if no group can be read.
"""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from heapq import merge
from itertools import groupby, islice
from typing import Any, Final, NamedTuple, TypeVar

from msgspec.structs import replace

from holdfast_common.protocol.batches import page_options, ranking_options
from holdfast_common.protocol.errors import InvalidArgument
from holdfast_common.protocol.frames import LockView, Options, RankedPage, Ranking, SessionPage, SessionView
from holdfast_common.protocol.limits import LIST_PAGE_MAX

from .fan_out import call_each

READS_MAX = 100  # not Final, so that tests can lower it
"""The most reads of one group for one page. They cover about a million locks."""

T = TypeVar("T")
Read = Callable[[int, Options], Awaitable[T]]
Grant = tuple[int, int]
"""The time on a group's clock and the token of a lock's oldest grant. Clocks of different groups are unrelated."""

_NAME_CURSOR: Final = "name:"
_AGE_CURSOR: Final = re.compile(r"age(:[0-9]{1,5}\.[0-9]{1,18}\.[0-9]{1,18})+")
_BAD_CURSOR: Final = "invalid cursor: pass the cursor that the previous page in this order returned"


class _RankedLock(NamedTuple):
    rank: Any
    """The lock's name or :data:`Grant`, by which it is sorted within its group."""
    merge_key: Any
    """The lock's name or the time of its grant on the router's clock, by which the groups are merged."""
    group: int
    view: LockView


async def ordered_locks(
    groups: list[int], read: Read[RankedPage], cursor: str, limit: int, *, by_age: bool
) -> tuple[list[LockView], str, list[int]]:
    """Return a page of locks, the cursor of the next page, and the groups that could not be read completely."""
    after_name, after_grants = (None, _parse_age_cursor(cursor)) if by_age else (_parse_name_cursor(cursor), {})

    async def read_first(count: int, group: int) -> tuple[list[_RankedLock], bool]:
        return await _first_locks(read, group, Ranking(count, by_age, after_grants.get(group, after_name)))

    def merged() -> list[_RankedLock]:
        return list(islice(merge(*(rows for rows, _ in results.values()), key=lambda row: row.merge_key), limit + 1))

    def exhausted() -> set[int]:
        return {group for group, count in Counter(row.group for row in merged()).items() if count == share}

    # Names spread evenly, so a group rarely has more than this share of a page. One that does is read again.
    share = min(limit + 1, 3 * limit // (2 * len(groups)) + 16)
    results = await _read_groups(groups, partial(read_first, share))
    truncated = {group for group, (rows, _) in results.items() if len(rows) == share <= limit}
    # A group may have fewer locks at its second read, which can make another group's share too small.
    while crowded := sorted(truncated & exhausted()):
        truncated.difference_update(crowded)
        again, _ = await call_each(crowded, partial(read_first, limit + 1))
        results |= {group: again.get(group, (results[group][0], False)) for group in crowded}
    incomplete = [group for group in groups if group not in results or not results[group][1]]
    rows = merged()
    page = rows[:limit]
    if len(rows) <= limit:
        cursor = ""
    elif by_age:
        after_grants.update((row.group, row.rank) for row in page)
        cursor = "age" + "".join(f":{group}.{since}.{token}" for group, (since, token) in after_grants.items())
    else:
        cursor = _NAME_CURSOR + page[-1].view.name
    return [row.view for row in page], cursor, incomplete


async def _first_locks(read: Read[RankedPage], group: int, ranking: Ranking) -> tuple[list[_RankedLock], bool]:
    """Return a group's first locks, and whether all its names were scanned.

    The ranking is applied here too, because it spans several reads.
    """
    after = ranking.after
    best: list[_RankedLock] = []
    cursor = ""
    for _ in range(READS_MAX):
        page = await read(group, ranking_options(ranking, cursor=cursor, limit=LIST_PAGE_MAX))
        now_ms = time.monotonic() * 1000
        for view in page.locks:
            del view.holders[1:]
            if not ranking.by_age:
                best.append(_RankedLock(view.name, view.name, group, view))
            elif view.holders:
                holder = view.holders[0]
                since = page.clock_ms - holder.held_ms
                best.append(_RankedLock((since, holder.token), now_ms - holder.held_ms, group, view))
        best = sorted((row for row in best if after is None or row.rank > after), key=lambda row: row.rank)
        del best[ranking.count :]
        if len(best) == ranking.count:
            ranking = replace(ranking, before=best[-1].rank)
        if not (cursor := page.cursor):
            break
    return best, not cursor


def _parse_name_cursor(cursor: str) -> str:
    if cursor and not cursor.startswith(_NAME_CURSOR):
        raise InvalidArgument(_BAD_CURSOR)
    return cursor.removeprefix(_NAME_CURSOR)


def _parse_age_cursor(cursor: str) -> dict[int, Grant]:
    if cursor and not _AGE_CURSOR.fullmatch(cursor):
        raise InvalidArgument(_BAD_CURSOR)
    entries = (map(int, entry.split(".")) for entry in cursor.split(":")[1:])
    return {group: (since, token) for group, since, token in entries}


async def ordered_sessions(
    groups: list[int], read: Read[SessionPage], cursor: str, limit: int
) -> tuple[list[tuple[int, SessionView]], str, list[int]]:
    """Return the (group, part) pairs of a page of sessions, the next cursor, and the groups that could not be read."""
    pages = await _read_groups(groups, lambda group: read(group, page_options(limit, cursor)))
    missing = [group for group in groups if group not in pages]
    merged = merge(*([(group, view) for view in page.sessions] for group, page in pages.items()), key=_session_id)
    has_more = any(page.cursor for page in pages.values())
    parts: list[tuple[int, SessionView]] = []
    for count, (_, session) in enumerate(groupby(merged, _session_id)):
        if count == limit or len(parts) >= LIST_PAGE_MAX:
            has_more = True
            break
        parts += session
    return parts, _session_id(parts[-1]).hex() if has_more else "", missing


def _session_id(part: tuple[int, SessionView]) -> bytes:
    return part[1].session


async def _read_groups(groups: list[int], read: Callable[[int], Awaitable[T]]) -> dict[int, T]:
    """Read all groups at once, and return the results of those that responded. Raise if none did."""
    results, error = await call_each(groups, read)
    if error is not None and not results:
        raise error
    return results
