"""The filter from a lock group's snapshot in a backup to that group's first snapshot in a restored cluster.

Marks, history and usage totals are kept. Everything that belongs to a client is dropped: holds, waiters, lock delays,
sessions, responses, request ids, descriptions of processes, and the backlog of work on them. The snapshot is read
twice, one chunk at a time, so memory does not grow with the number of marks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Final

import msgspec

from holdfast.protocol.frames import QuotaShare, decoder, encode
from holdfast.protocol.levels import CLIENTS_PER_SECOND_BITS, DELEGATING, TOKENS_PER_SECOND_BITS

from ..machine.records import NEVER_RESTORED
from ..machine.rows import OFFER
from ..machine.snapshot import GLOBALS, HISTORY, LOCKS, GlobalsRow, Head, LockRow, MarkRow, TenantRow

_decode_piece: Final = decoder(tuple[int, int, msgspec.Raw])
_decode_globals: Final = decoder(GlobalsRow)
_decode_locks: Final = decoder(list[LockRow])


class Survey:
    """The facts about a group's snapshot that a restore reads before writing. A group that the backup lacks has no
    chunks."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self.clock = 0
        """The group clock. The restored group continues it, so every mark keeps the time that it had left."""
        self.stamp = 0
        """The timestamp that corresponds to the group's highest fencing token or client number, or to the nodes' time
        at its last entry if that is later."""
        self.restored = NEVER_RESTORED
        self.tenants: dict[int, TenantRow] = {}
        self.marks: Counter[int] = Counter()
        """The number of marks of each tenant."""
        self.unlisted: Counter[int] = Counter()
        """The number of each tenant's offers whose locks were not free."""
        for kind, _, rows in map(_decode_piece, chunks):
            if kind == GLOBALS:
                self._note_globals(_decode_globals(rows))
            elif kind == LOCKS:
                for row in _decode_locks(rows):
                    self.marks[row.tenant] += len(row.marks)
                    self.unlisted[row.tenant] += sum(map(is_unlisted, row.marks))

    def _note_globals(self, found: GlobalsRow) -> None:
        self.clock, self.stamp, self.restored = found.clock, found.head.stamp, found.head.restored
        if self.stamp and found.head.level >= DELEGATING:
            # Only a new leader writes a timestamp, so the last one may be months old.
            self.stamp += (found.clock - found.head.lifted_ms) // 1000
        for row in found.tenants:
            self.tenants[row.quota_share.tenant] = row
            self.stamp = max(
                self.stamp, row.last_token >> TOKENS_PER_SECOND_BITS, row.last_client >> CLIENTS_PER_SECOND_BITS
            )


def is_unlisted(mark: MarkRow) -> bool:
    """Return whether a mark is an offer that claims cannot find, because its lock was not free."""
    return mark.kind == OFFER and not mark.order


def filtered(chunks: Iterable[bytes], survey: Survey, head: Head, shares: Mapping[int, QuotaShare]) -> Iterator[bytes]:
    """Yield the chunks of the restored group's first snapshot, which has the header ``head``.

    ``shares`` has the quota share of every tenant that the meta group knows. The rows of other tenants are dropped,
    because their numbers may be given to new tenants.
    """
    last_orders = Counter({number: row.last_order for number, row in survey.tenants.items()})
    tenants = [_tenant_row(survey, share, head.stamp) for share in shares.values()]
    yield encode((GLOBALS, 0, GlobalsRow(head, survey.clock, tenants, [])))
    for chunk in chunks:
        kind, number, rows = _decode_piece(chunk)
        if kind == LOCKS:
            kept = list(_marks_only(_decode_locks(rows), shares, last_orders))
            if kept:
                yield encode((LOCKS, number, kept))
        elif kind == HISTORY and number in shares:
            yield chunk


def _tenant_row(survey: Survey, share: QuotaShare, stamp: int) -> TenantRow:
    row = TenantRow(share, stamp << TOKENS_PER_SECOND_BITS, stamp << CLIENTS_PER_SECOND_BITS, 0)
    old = survey.tenants.get(share.tenant)
    if old is not None:
        row.last_order = old.last_order + survey.unlisted[share.tenant]
        row.totals, row.failures = old.totals, old.failures
    return row


def _marks_only(rows: Iterable[LockRow], tenants: Container[int], last_orders: Counter[int]) -> Iterator[LockRow]:
    """Yield the rows that have marks, as free locks. Offers that were being worked on go behind the other offers."""
    for row in rows:
        if not row.marks or row.tenant not in tenants:
            continue
        for mark in filter(is_unlisted, row.marks):
            last_orders[row.tenant] += 1
            mark.order = last_orders[row.tenant]
        yield LockRow(row.tenant, row.name, 0, 0, [], [], row.marks)
