"""The replicated tail of the audit log, and the retention rule that decides which records it keeps."""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Iterable
from typing import Final, Generic, TypeVar

import msgspec

from holdfast_common.protocol.changes import BY_KEY_NAME, AuditFilter, AuditPage, AuditRecord
from holdfast_common.protocol.levels import SEPARATE_TENANTS_LEVEL
from holdfast_common.protocol.limits import AUDIT_ALL_MAX, AUDIT_PAGE_MAX, AUDIT_SCANNED_MAX, AUDIT_TAIL_MAX
from holdfast_common.protocol.tenants import OPERATOR, ApiKey, Tenant

T = TypeVar("T")


class Retention(Generic[T]):
    """A queue for each tenant, with one size limit per queue and another for all queues together.

    When the total is exceeded, the longest queue drops its oldest item. A tie goes to the queue with the oldest item.
    The choice depends only on the current items and their order, so a replica restored from a snapshot makes the same
    choice.
    """

    def __init__(self, per_tenant_max: int, total_max: int) -> None:
        self._per_tenant_max = per_tenant_max
        self._total_max = total_max
        self._queues: dict[int, deque[tuple[int, T]]] = {}
        """Each tenant's (arrival number, item) pairs, oldest first."""
        self._by_length: list[tuple[int, int, int]] = []
        """The (length, negated arrival number of the oldest item, tenant) of each queue, in ascending order."""
        self._last_arrival = 0
        self._size = 0

    def add(self, tenant: int, item: T) -> T | None:
        """Add an item. Return the item that was dropped to make room, if any."""
        queue = self._queues.get(tenant)
        if queue is None:
            queue = self._queues[tenant] = deque()
        else:
            self._remove_from_index(tenant, queue)
        self._last_arrival += 1
        self._size += 1
        queue.append((self._last_arrival, item))
        insort(self._by_length, _eviction_key(tenant, queue))
        if len(queue) > self._per_tenant_max:
            return self._drop_oldest(tenant)
        return self._drop_oldest(self._by_length[-1][2]) if self._size > self._total_max else None

    def _drop_oldest(self, tenant: int) -> T:
        """Remove and return the tenant's oldest item."""
        queue = self._queues[tenant]
        self._remove_from_index(tenant, queue)
        _, item = queue.popleft()
        self._size -= 1
        if queue:
            insort(self._by_length, _eviction_key(tenant, queue))
        else:
            del self._queues[tenant]
        return item

    def _remove_from_index(self, tenant: int, queue: deque[tuple[int, T]]) -> None:
        del self._by_length[bisect_left(self._by_length, _eviction_key(tenant, queue))]


def _eviction_key(tenant: int, queue: deque[tuple[int, T]]) -> tuple[int, int, int]:
    return len(queue), -queue[0][0], tenant


AuditFields = dict[str, str | int]
NO_FILTER: Final = AuditFilter()
_AND_MORE: Final = re.compile(r" and [0-9]+ more$")


class AuditEntry(msgspec.Struct, frozen=True):
    record: AuditRecord
    number: int
    """The record's number in its tenant's own sequence, which other tenants' activity does not advance. At level 1 it
    equals the record's global sequence number."""


class Audit:
    """The most recent audit records.

    At level 1 all tenants share one size limit. From level 2 on, a tenant's actions displace only its own records.
    """

    def __init__(
        self, level: int, seq: int = 0, entries: Iterable[AuditEntry] = (), tenant_seqs: dict[int, int] | None = None
    ) -> None:
        self._level = level
        self.seq = seq
        """The sequence number of the latest record."""
        self.tenant_seqs = tenant_seqs or {}
        """The number of the latest audit record about each existing tenant, in that tenant's own sequence (level 2 and
        later)."""
        self.tail: list[AuditEntry] = []
        """The retained audit records, ordered by sequence number. From level 2 on, the numbers can have gaps."""
        self._by_tenant: dict[int, list[AuditEntry]] = {}
        """The records of ``tail``, grouped by the tenant that they are about."""
        self._retention: Retention[AuditEntry] = Retention(AUDIT_TAIL_MAX, AUDIT_ALL_MAX)
        for entry in entries:
            self.store(entry)

    def append(self, record: AuditRecord) -> None:
        """Append a record and assign it the next sequence number."""
        tenant_seq = self.seq = self.seq + 1
        tenant = record.tenant
        if self._level >= SEPARATE_TENANTS_LEVEL:
            tenant_seq = self.tenant_seqs.get(tenant, 0) + 1
            if tenant in self.tenant_seqs:
                self.tenant_seqs[tenant] = tenant_seq
        self.store(AuditEntry(msgspec.structs.replace(record, seq=self.seq), tenant_seq))

    def store(self, entry: AuditEntry) -> None:
        """Add a record that already has its numbers."""
        self.tail.append(entry)
        self._by_tenant.setdefault(entry.record.tenant, []).append(entry)
        dropped = self._retention.add(self._charged_tenant(entry.record), entry)
        if dropped is not None:
            tenant = dropped.record.tenant
            _remove(self.tail, dropped)
            _remove(self._by_tenant[tenant], dropped)
            if not self._by_tenant[tenant]:
                del self._by_tenant[tenant]

    def _charged_tenant(self, record: AuditRecord) -> int:
        """Return the tenant whose retention limit the record counts against.

        This is the actor's tenant or, if the actor's key no longer exists, the tenant that the record is about.
        """
        if self._level < SEPARATE_TENANTS_LEVEL:
            return 0
        return record.actor_tenant if record.actor_tenant >= 0 else record.tenant

    def since(self, seq: int) -> list[AuditRecord]:
        """Return the retained records after ``seq``, oldest first."""
        return [entry.record for entry in self.tail[bisect_right(self.tail, seq, key=_global_seq) :]]

    def page(self, tenant: int, below: int, limit: int, query: AuditFilter = NO_FILTER) -> AuditPage:
        """Return a page of records that match ``query``, newest first.

        The page starts below the number ``below``, or at the newest record if that is 0. The operator sees all records.
        Any other tenant sees only the records about itself, numbered in its own sequence.
        """
        limit = min(limit, AUDIT_PAGE_MAX) if limit > 0 else AUDIT_PAGE_MAX
        is_operator = tenant == OPERATOR
        tenants = self._matching_tenants(query) if query.tenant and is_operator else None
        tail, seq_of = (self.tail, _global_seq) if is_operator else (self._by_tenant.get(tenant, []), _tenant_seq)
        end = bisect_left(tail, below, key=seq_of) if below else len(tail)
        start = max(end - AUDIT_SCANNED_MAX, 0)
        records: list[AuditRecord] = []
        for entry in reversed(tail[start:end]):
            record = entry.record
            if tenants is not None and tenants.isdisjoint((record.tenant, record.actor_tenant)):
                continue
            visible = record if is_operator else _redact(entry, tenant)
            if _matches_filter(visible, query):
                if len(records) == limit:
                    return AuditPage(records, records[-1].seq)
                records.append(visible)
        return AuditPage(records, seq_of(tail[start]) if start else 0)

    def _matching_tenants(self, query: AuditFilter) -> frozenset[int]:
        """Return the numbers of all tenants that have ever had the requested tenant id, including the tenant that has
        it now."""
        target = f"tenant {query.tenant}"
        records = (entry.record for entry in self.tail)
        matches = (each for each in records if each.target == target and each.action.startswith("tenant."))
        numbers = frozenset(each.tenant for each in matches)
        return numbers if query.number is None else numbers | {query.number}


def _global_seq(entry: AuditEntry) -> int:
    return entry.record.seq


def _tenant_seq(entry: AuditEntry) -> int:
    return entry.number


def _remove(tail: list[AuditEntry], entry: AuditEntry) -> None:
    del tail[bisect_left(tail, entry.record.seq, key=_global_seq)]


def _redact(entry: AuditEntry, tenant: int) -> AuditRecord:
    """Return the record as ``tenant`` may see it, without another tenant's key and address."""
    record = entry.record
    if record.actor_tenant == tenant:
        return msgspec.structs.replace(record, seq=entry.number)
    return msgspec.structs.replace(record, seq=entry.number, key="", key_name="", address="")


def _matches_filter(record: AuditRecord, query: AuditFilter) -> bool:
    """Return whether the record matches the filter. Pass the redacted record, so that a filter cannot reveal a hidden
    key."""
    return (
        (not query.key or query.key in (record.key, BY_KEY_NAME + record.key_name))
        and record.when_ms >= query.since_ms
        and (not query.until_ms or record.when_ms < query.until_ms)
        and (not query.action or _matches_action(record.action, query.action))
        and (not query.target or _matches_target(record.target, query.target) or _is_about_key(record, query.target))
    )


def _is_about_key(record: AuditRecord, query: str) -> bool:
    """Return whether the record changes a key with this id or name. The target of a rotation is only the old id."""
    return record.action.startswith("key.") and any(
        name in (key.get("id"), key.get("name"))
        for key in (record.before, record.after)
        for name in (query, query.removeprefix("key "))
    )


def _matches_action(actions: str, query: str) -> bool:
    """Return whether an action in ``actions`` matches ``query``. ``actions`` may join several actions with "+"."""
    return any(each == query or each.startswith(f"{query}.") for each in actions.split("+"))


def _matches_target(target: str, query: str) -> bool:
    """Return whether ``target``, which may list several targets, includes ``query``. A bare tenant or key id also
    matches."""
    targets = _AND_MORE.sub("", target).split(", ")
    return target == query or any(name in targets for name in (query, f"tenant {query}", f"key {query}"))


def describe_tenant(tenant: Tenant) -> AuditFields:
    """Return the tenant's fields for an audit record, without its keys."""
    quotas = {f"quotas.{name}": value for name, value in msgspec.structs.asdict(tenant.quotas).items()}
    head = {"display": tenant.display, "state": str(tenant.state), "plan": tenant.plan, "weight": tenant.weight}
    return {**head, **quotas}


def describe_key(key: ApiKey) -> AuditFields:
    """Return the key's fields for an audit record, without its salt and hash."""
    return {"id": key.id, "name": key.name, "role": str(key.role), "prefix": key.prefix}
