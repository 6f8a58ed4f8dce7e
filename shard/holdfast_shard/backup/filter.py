"""Builds a shard group's first snapshot in a restored cluster from the contents of a backup.

Marks, Redis keys, history and usage totals are kept. Everything that belongs to a client is dropped: holds, waiters,
lock delays, sessions, responses, request ids, descriptions of processes, and the backlog of work on them. So are
pauses, exports and the numbers of moves. Stragglers join their slots. The rows are read twice, one chunk at a time, so
memory grows only with the number of keys without a TTL.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping

from holdfast_common.protocol.frames import QuotaShare, encode
from holdfast_common.protocol.levels import CLIENTS_PER_SECOND_BITS, TOKENS_PER_SECOND_BITS
from holdfast_shard.machine.snapshots.format import GLOBALS, LOCKS, GlobalsRow, Head, LockRow, MarkRow, TenantRow
from holdfast_shard.machine.table.rows import OFFER, held_units
from holdfast_shard.machine.table.timers import NEVER

from .contents import BackupContents
from .keys import deadline_of


def is_unindexed_offer(mark: MarkRow) -> bool:
    """Return whether a mark is an offer that claims cannot find, because its lock was not free."""
    return mark.kind == OFFER and not mark.order


class RestoredGroup:
    """A shard group of the new cluster. The constructor counts the rows in the slots that the table gives it."""

    def __init__(self, contents: BackupContents, group: int) -> None:
        self._contents = contents
        self._group = group
        self._marks = contents.marks_of(group)
        self.clock = self._marks.clock
        """The group clock. The restored group continues it, so every mark keeps the time that it had left."""
        self.held: Counter[int] = Counter()
        """The number of marks and keys of each tenant."""
        self.without_ttl: list[tuple[int, str]] = []
        """The tenant and name of each key that never expires."""
        self._unnumbered_row_counts: Counter[int] = Counter()
        """The number of each tenant's rows that get a new arrival number."""
        for _, rows in self._marks:
            for row in rows:
                self.held[row.tenant] += sum(not mark.is_lapsed for mark in row.marks)
                for key in row.holders:
                    self.held[row.tenant] += held_units(key.metadata)
                    self._unnumbered_row_counts[row.tenant] += 1
                    if deadline_of(key) == NEVER:
                        self.without_ttl.append((row.tenant, row.name))
                for mark in row.marks:
                    if is_unindexed_offer(mark) and not row.holders:
                        self._unnumbered_row_counts[row.tenant] += 1

    def chunks(self, head: Head, shares: Mapping[int, QuotaShare]) -> Iterator[bytes]:
        """Yield the chunks of the group's first snapshot, which has the header ``head``.

        ``shares`` has the quota share of every tenant of the group's pool. The rows of other tenants are dropped,
        because their numbers may be given to new tenants.
        """
        tenants = [self._tenant_row(share, head.stamp) for share in shares.values()]
        yield encode((GLOBALS, 0, GlobalsRow(head, self.clock, tenants, [])))
        last_orders = self._marks.last_orders.copy()
        for slot, rows in self._marks:
            if restored_rows := list(_renumber_rows(rows, shares, last_orders)):
                yield encode((LOCKS, slot, restored_rows))
        yield from (chunk for tenant, chunk in self._contents.history_of(self._group) if tenant in shares)

    def _tenant_row(self, share: QuotaShare, stamp: int) -> TenantRow:
        """Build a tenant's snapshot row with new token, client and arrival counters and its old usage totals."""
        row = TenantRow(share, stamp << TOKENS_PER_SECOND_BITS, stamp << CLIENTS_PER_SECOND_BITS, 0)
        row.last_order = self._marks.last_orders[share.tenant] + self._unnumbered_row_counts[share.tenant]
        snapshot = self._contents.snapshot_of(self._group)
        old = None if snapshot is None else snapshot.tenants.get(share.tenant)
        if old is not None:
            row.totals, row.failures = old.totals, old.failures
        return row


def _renumber_rows(rows: Iterable[LockRow], tenants: Container[int], last_orders: Counter[int]) -> Iterator[LockRow]:
    """Yield the rows of these tenants. Offers that were being worked on go behind the others, unless a key still
    holds their lock."""
    for row in rows:
        if row.tenant not in tenants:
            continue
        for key in row.holders:
            last_orders[row.tenant] += 1
            key.lease.number = last_orders[row.tenant]
        for mark in row.marks:
            if row.holders:
                mark.order = 0
            elif is_unindexed_offer(mark):
                last_orders[row.tenant] += 1
                mark.order = last_orders[row.tenant]
        yield row
