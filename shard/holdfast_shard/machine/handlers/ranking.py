"""A LIST that returns only the first locks by name or by age, so that a router can sort a whole cluster's list.

A read scans as many names as its budget allows, and builds views only for those that rank ahead of the best ones so
far. A permanent index would make every acquire more expensive, so one exists only while a caller pages by name.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from operator import itemgetter
from typing import Any, Final

from holdfast_common.protocol.frames import DECODE_ERRORS, LockView, RankedPage, Ranking, decoder
from holdfast_common.protocol.limits import LIST_PAGE_MAX, READ_ROWS_PER_GROUP_REQUEST_MAX, SLOTS
from holdfast_shard.machine.base import ReadBudget
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.rows import CACHE, Lock, Tenant
from holdfast_shard.machine.table.sorted_keys import SMALL_SIZE, Listing

SCANNED_PER_ROW: Final = 8
"""The number of names or slots that can be compared for the cost of reading one row."""
ROWS_MAX: Final = READ_ROWS_PER_GROUP_REQUEST_MAX // 4
"""The work after which a scan stops, so that it delays the group's other requests by only a few milliseconds."""
LISTING_TTL_MS: Final = 60_000
"""The time after a read for which changes keep a tenant's index of names up to date."""

View = Callable[[Lock, ReadBudget, int], LockView]
"""A function that returns the view of a lock with at most the given number of holders, and charges the budget."""

_SCANNED_MAX: Final = ROWS_MAX * SCANNED_PER_ROW
_decode_ranking: Final = decoder(Ranking)


def ranked_page(
    lock_table: LockTable, tenant: Tenant, prefix: str, start: tuple[int, str], query: bytes, build_view: View,
    budget: ReadBudget,
) -> RankedPage | None:  # fmt: skip
    """Scan from after the (slot, name) ``start``, and return the best locks. Return None if ``query`` is invalid."""
    try:
        ranking = _decode_ranking(query)
    except DECODE_ERRORS:
        return None
    bounds = [bound for bound in (ranking.after, ranking.before) if bound is not None]
    if not 0 < ranking.count <= LIST_PAGE_MAX + 1 or any(isinstance(bound, str) == ranking.by_age for bound in bounds):
        return None
    scan = _Scan(lock_table, tenant.number, prefix, ranking, build_view)
    is_paging = bool(ranking.after) and not ranking.by_age
    is_indexed = is_paging and _extend_listing(lock_table, tenant.number, budget)
    cursor = "" if is_indexed and start == (0, "") and scan.read_listing() else scan.run(*start)
    views = scan.trim_to_best()
    budget.rows_left -= scan.rows_used
    # A page has at most one holder per lock, so it stays well below the size limit of a message.
    for lock_view in views:
        budget.bytes_left -= len(lock_view.name) + sum(
            len(row.metadata) + len(row.process) for row in lock_view.holders
        )
    return RankedPage(views, cursor, lock_table.clock)


def _extend_listing(lock_table: LockTable, tenant: int, budget: ReadBudget) -> bool:
    """Add a bounded number of names to the tenant's index, and return whether it is complete."""
    listing = lock_table.listings[tenant] = lock_table.listings.pop(tenant, Listing())
    listing.expires_at = lock_table.clock + LISTING_TTL_MS
    (first_slot, lowest), rows_end = listing.missing_from, budget.rows_left - ROWS_MAX
    for slot in range(first_slot, SLOTS):
        if locks := lock_table.locks_by_slot[slot].get(tenant):
            for name in lock_table.name_order.starting_at(tenant, slot, locks, lowest if slot == first_slot else "")[0]:
                if budget.rows_left == rows_end:
                    listing.missing_from = (slot, name)
                    return False
                listing.keys.add((name, slot))
                budget.rows_left -= 1
    listing.missing_from = (SLOTS, "")
    return True


class _Scan:
    """One pass over a tenant's slots. It has a full budget of its own, so that every page makes good progress."""

    def __init__(self, lock_table: LockTable, tenant: int, prefix: str, ranking: Ranking, build_view: View) -> None:
        self._lock_table = lock_table
        self._tenant = tenant
        self._prefix = prefix
        self._ranking = ranking
        self._build_view = build_view
        self._scanned = 0
        """The work done so far, in comparisons."""
        self._candidates: list[tuple[Any, LockView]] = []
        self._after: Any = ranking.after or ((-1, 0) if ranking.by_age else "")
        self._cutoff_rank: Any = ranking.before
        """The rank that a lock must beat. It improves whenever enough locks have been found."""

    @property
    def rows_used(self) -> int:
        return self._scanned // SCANNED_PER_ROW

    def read_listing(self) -> bool:
        """Take the first locks from the index. Return False if rows that no list shows have used up the budget."""
        lowest = max((self._after, SLOTS), (self._prefix, 0))
        for name, slot in self._lock_table.listings[self._tenant].keys.starting_at(lowest):
            is_beyond = not name.startswith(self._prefix) or (self._cutoff_rank and name >= self._cutoff_rank)
            if is_beyond or len(self._candidates) == self._ranking.count:
                break
            if self._scanned >= _SCANNED_MAX:
                self._candidates.clear()
                return False
            self._add_candidate(name, self._lock_table.locks_by_slot[slot][self._tenant][name])
        return True

    def run(self, first_slot: int, after: str) -> str:
        """Scan until the budget is used up, and return the cursor at which to continue, or an empty string."""
        tables = self._lock_table.locks_by_slot
        self._scanned += SLOTS - first_slot
        for slot in range(first_slot, SLOTS):
            locks = tables[slot].get(self._tenant)
            if locks:
                if self._scanned >= _SCANNED_MAX and slot > first_slot:
                    return f"{slot}:"
                stopped_at = self._scan_slot(slot, locks, after if slot == first_slot else "")
                if stopped_at:
                    return f"{slot}:{stopped_at}"
        return ""

    def _scan_slot(self, slot: int, locks: dict[str, Lock], after: str) -> str:
        """Scan the names that follow ``after``. Return the last one if the budget ended there."""
        prefix, by_age, lowest = self._prefix, self._ranking.by_age, self._after
        names: Iterable[str]
        if len(locks) < 2 * SMALL_SIZE:
            names = sorted(locks)
            self._scanned += len(locks) // 2
        else:
            start = max(after, prefix, "" if by_age else lowest)
            names, _ = self._lock_table.name_order.starting_at(self._tenant, slot, locks, start)
        for name in names:
            self._scanned += 1
            if name > after and name.startswith(prefix):
                rank = self._oldest_grant(locks[name]) if by_age else name
                if rank is not None and rank > lowest:
                    if self._cutoff_rank is None or rank < self._cutoff_rank:
                        self._add_candidate(rank, locks[name])
                    elif not by_age:
                        break
            elif name > prefix and name > after:
                break
            if name > after and self._scanned >= _SCANNED_MAX:
                return name
        return ""

    def _oldest_grant(self, lock: Lock) -> tuple[int, int] | None:
        """Return the time and token of the grant to the first holder that a view would show."""
        for hold in lock.holders:
            self._scanned += 2
            if hold.mode != CACHE and not self._lock_table.has_ended(hold):
                return (hold.granted_at, hold.token)
        return None

    def _add_candidate(self, rank: Any, lock: Lock) -> None:
        """Keep a lock for the result if it has holders, waiters, a lock delay or marks, and prune the worst ranks."""
        view = self._build_view(lock, ReadBudget(), 1)
        self._scanned += SCANNED_PER_ROW * max(lock.request_count, 1)
        if view.holders or view.waiters or view.closed_ms or view.marks:
            self._candidates.append((rank, view))
            if len(self._candidates) >= 2 * self._ranking.count:
                self.trim_to_best()
                self._cutoff_rank = self._candidates[-1][0]

    def trim_to_best(self) -> list[LockView]:
        self._candidates.sort(key=itemgetter(0))
        del self._candidates[self._ranking.count :]
        return [view for _, view in self._candidates]
