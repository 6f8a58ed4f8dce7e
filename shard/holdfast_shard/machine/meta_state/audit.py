"""The replicated tail of the audit log, and the retention rule that decides which records it keeps."""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Iterable
from typing import Final, Generic, TypeVar

import msgspec

from holdfast.protocol.changes import AuditFilter, AuditPage, AuditRecord
from holdfast.protocol.levels import REVOKING
from holdfast.protocol.limits import AUDIT_ALL_MAX, AUDIT_LOOKED_MAX, AUDIT_PAGE_MAX, AUDIT_TAIL_MAX
from holdfast.protocol.tenants import OPERATOR, ApiKey, Tenant

T = TypeVar("T")


class Retention(Generic[T]):
    """A queue for each tenant, with one size limit per queue and another for all queues together.

    When the total is exceeded, the longest queue drops its oldest item. A tie goes to the queue with the oldest item.
    The choice depends only on the current items and their order, so a replica restored from a snapshot makes the same
    choice.
    """

    def __init__(self, each_max: int, all_max: int) -> None:
        self._each_max = each_max
        self._all_max = all_max
        self._queues: dict[int, deque[tuple[int, T]]] = {}
        """Each tenant's (arrival number, item) pairs, oldest first."""
        self._by_length: list[tuple[int, int, int]] = []
        """The (length, negated arrival number of the oldest item, tenant) of each queue, in ascending order."""
        self._added = 0
        self._kept = 0

    def add(self, tenant: int, item: T) -> T | None:
        """Add an item. Return the item that was dropped to make room, if any."""
        queue = self._queues.get(tenant)
        if queue is None:
            queue = self._queues[tenant] = deque()
        else:
            self._unlist(tenant, queue)
        self._added += 1
        self._kept += 1
        queue.append((self._added, item))
        insort(self._by_length, _place(tenant, queue))
        if len(queue) > self._each_max:
            return self._drop(tenant)
        return self._drop(self._by_length[-1][2]) if self._kept > self._all_max else None

    def _drop(self, tenant: int) -> T:
        """Remove and return the tenant's oldest item."""
        queue = self._queues[tenant]
        self._unlist(tenant, queue)
        _, item = queue.popleft()
        self._kept -= 1
        if queue:
            insort(self._by_length, _place(tenant, queue))
        else:
            del self._queues[tenant]
        return item

    def _unlist(self, tenant: int, queue: deque[tuple[int, T]]) -> None:
        del self._by_length[bisect_left(self._by_length, _place(tenant, queue))]


def _place(tenant: int, queue: deque[tuple[int, T]]) -> tuple[int, int, int]:
    return len(queue), -queue[0][0], tenant


View = dict[str, str | int]
ALL: Final = AuditFilter()
_AND_MORE: Final = re.compile(r" and [0-9]+ more$")


class Kept(msgspec.Struct, frozen=True):
    record: AuditRecord
    number: int
    """The record's number in its tenant's own sequence, which other tenants' activity does not advance. At level 1 it
    equals the record's global sequence number."""


class Audit:
    """The most recent audit records.

    At level 1 all tenants share one size limit. From level 2 on, a tenant's actions displace only its own records.
    """

    def __init__(
        self, level: int, seq: int = 0, kept: Iterable[Kept] = (), counted: dict[int, int] | None = None
    ) -> None:
        self._level = level
        self.seq = seq
        """The sequence number of the latest record."""
        self.counted = counted or {}
        """The number of the latest audit record about each existing tenant, in that tenant's own sequence (level 2 and
        later)."""
        self.tail: list[Kept] = []
        """The retained audit records, ordered by sequence number. From level 2 on, the numbers can have gaps."""
        self._about: dict[int, list[Kept]] = {}
        """The records of ``tail``, grouped by the tenant that they are about."""
        self._retention: Retention[Kept] = Retention(AUDIT_TAIL_MAX, AUDIT_ALL_MAX)
        for each in kept:
            self._keep(each)

    def append(self, record: AuditRecord) -> None:
        """Append a record and assign it the next sequence number."""
        number = self.seq = self.seq + 1
        tenant = record.tenant
        if self._level >= REVOKING:
            number = self.counted.get(tenant, 0) + 1
            if tenant in self.counted:
                self.counted[tenant] = number
        self._keep(Kept(msgspec.structs.replace(record, seq=self.seq), number))

    def _keep(self, kept: Kept) -> None:
        self.tail.append(kept)
        self._about.setdefault(kept.record.tenant, []).append(kept)
        dropped = self._retention.add(self._actor_of(kept.record), kept)
        if dropped is not None:
            tenant = dropped.record.tenant
            _remove(self.tail, dropped)
            _remove(self._about[tenant], dropped)
            if not self._about[tenant]:
                del self._about[tenant]

    def _actor_of(self, record: AuditRecord) -> int:
        """Return the tenant whose retention limit the record counts against.

        This is the actor's tenant or, if the actor's key no longer exists, the tenant that the record is about.
        """
        if self._level < REVOKING:
            return 0
        return record.actor_tenant if record.actor_tenant >= 0 else record.tenant

    def since(self, seq: int) -> list[AuditRecord]:
        """Return the retained records after ``seq``, oldest first."""
        return [kept.record for kept in self.tail[bisect_right(self.tail, seq, key=_seq_of) :]]

    def page(self, tenant: int, below: int, limit: int, wanted: AuditFilter = ALL) -> AuditPage:
        """Return a page of records that match ``wanted``, newest first.

        The page starts below the number ``below``, or at the newest record if that is 0. The operator sees all records.
        Any other tenant sees only the records about itself, numbered in its own sequence.
        """
        limit = min(limit, AUDIT_PAGE_MAX) if limit > 0 else AUDIT_PAGE_MAX
        is_operator = tenant == OPERATOR
        numbers = self._numbers_of(wanted) if wanted.tenant and is_operator else None
        tail, number_of = (self.tail, _seq_of) if is_operator else (self._about.get(tenant, []), _number_of)
        end = bisect_left(tail, below, key=number_of) if below else len(tail)
        start = max(end - AUDIT_LOOKED_MAX, 0)
        found: list[AuditRecord] = []
        for kept in reversed(tail[start:end]):
            record = kept.record
            if numbers is not None and numbers.isdisjoint((record.tenant, record.actor_tenant)):
                continue
            seen = record if is_operator else _seen(kept, tenant)
            if _is_wanted(seen, wanted):
                if len(found) == limit:
                    return AuditPage(found, found[-1].seq)
                found.append(seen)
        return AuditPage(found, number_of(tail[start]) if start else 0)

    def _numbers_of(self, wanted: AuditFilter) -> frozenset[int]:
        """Return the numbers of all tenants that have ever had the requested tenant id, including the tenant that has
        it now."""
        target = f"tenant {wanted.tenant}"
        records = (kept.record for kept in self.tail)
        named = (each for each in records if each.target == target and each.action.startswith("tenant."))
        numbers = frozenset(each.tenant for each in named)
        return numbers if wanted.number is None else numbers | {wanted.number}


def _seq_of(kept: Kept) -> int:
    return kept.record.seq


def _number_of(kept: Kept) -> int:
    return kept.number


def _remove(tail: list[Kept], kept: Kept) -> None:
    del tail[bisect_left(tail, kept.record.seq, key=_seq_of)]


def _seen(kept: Kept, tenant: int) -> AuditRecord:
    """Return the record as ``tenant`` may see it, without another tenant's key and address."""
    record = kept.record
    if record.actor_tenant == tenant:
        return msgspec.structs.replace(record, seq=kept.number)
    return msgspec.structs.replace(record, seq=kept.number, key="", key_name="", address="")


def _is_wanted(seen: AuditRecord, wanted: AuditFilter) -> bool:
    """Return whether the record matches the filter. Pass the redacted record, so that a filter cannot reveal a hidden
    key."""
    return (
        (not wanted.key or seen.key == wanted.key)
        and seen.when_ms >= wanted.since_ms
        and (not wanted.until_ms or seen.when_ms < wanted.until_ms)
        and (not wanted.action or _is_action(seen.action, wanted.action))
        and (not wanted.target or _is_target(seen.target, wanted.target))
    )


def _is_action(done: str, wanted: str) -> bool:
    """Return whether an action in ``done`` matches ``wanted``. ``done`` may join several actions with "+"."""
    return any(each == wanted or each.startswith(f"{wanted}.") for each in done.split("+"))


def _is_target(target: str, wanted: str) -> bool:
    """Return whether ``target``, which may list several targets, includes ``wanted``. A bare tenant or key id also
    matches."""
    several = _AND_MORE.sub("", target).split(", ")
    return target == wanted or any(name in several for name in (wanted, f"tenant {wanted}", f"key {wanted}"))


def view_of(tenant: Tenant) -> View:
    """Return the tenant's fields for an audit record, without its keys."""
    quotas = {f"quotas.{name}": value for name, value in msgspec.structs.asdict(tenant.quotas).items()}
    head = {"display": tenant.display, "state": str(tenant.state), "plan": tenant.plan, "weight": tenant.weight}
    return {**head, **quotas}


def view_of_key(key: ApiKey) -> View:
    """Return the key's fields for an audit record, without its salt and hash."""
    return {"id": key.id, "name": key.name, "role": str(key.role), "prefix": key.prefix}
