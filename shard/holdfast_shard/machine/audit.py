"""The audit log's tail: who changed what, when, from where, before and after; and whose records are kept."""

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
    """A queue for each tenant, with a bound for each and one for all together.

    Beyond the latter the longest queue makes room; of several the one whose oldest item is the oldest. Which items are
    kept follows from those that are there and their order alone, so a replica restored from a snapshot decides alike.
    """

    def __init__(self, each_max: int, all_max: int) -> None:
        self._each_max = each_max
        self._all_max = all_max
        self._queues: dict[int, deque[tuple[int, T]]] = {}
        """Items with the order in which they came, oldest first."""
        self._by_length: list[tuple[int, int, int]] = []
        """(length, minus the order of the oldest item, tenant) of each queue, ascending."""
        self._added = 0
        self._kept = 0

    def add(self, tenant: int, item: T) -> T | None:
        """Returns the item that is dropped for it, if one has to be."""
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
        """The tenant's oldest."""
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
    """As the tenant counts that it is about: what others do does not move it. At level 1 the record's seq."""


class Audit:
    """At level 1 all tenants share one tail; from level 2 on each displaces only what it did itself."""

    def __init__(
        self, level: int, seq: int = 0, kept: Iterable[Kept] = (), counted: dict[int, int] | None = None
    ) -> None:
        self._level = level
        self.seq = seq
        """Of the last record."""
        self.counted = counted or {}
        """From level 2 on, of each tenant that exists: the number of the last record about it."""
        self.tail: list[Kept] = []
        """By seq; from level 2 on some between may be missing."""
        self._about: dict[int, list[Kept]] = {}
        """The same by tenant."""
        self._retention: Retention[Kept] = Retention(AUDIT_TAIL_MAX, AUDIT_ALL_MAX)
        for each in kept:
            self._keep(each)

    def append(self, record: AuditRecord) -> None:
        """Under the next seq."""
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
        """Whose memory it takes: the actor's tenant, or whom it is about when the actor's key is gone."""
        if self._level < REVOKING:
            return 0
        return record.actor_tenant if record.actor_tenant >= 0 else record.tenant

    def since(self, seq: int) -> list[AuditRecord]:
        """Those after ``seq``, oldest first, as far as they are still there."""
        return [kept.record for kept in self.tail[bisect_right(self.tail, seq, key=_seq_of) :]]

    def page(self, tenant: int, below: int, limit: int, wanted: AuditFilter = ALL) -> AuditPage:
        """Newest first, from ``below`` down, 0 for the newest: of all when ``tenant`` is the operator, else of what is
        about this tenant, under its own numbers; of these, what is wanted."""
        limit = min(limit, AUDIT_PAGE_MAX) if limit > 0 else AUDIT_PAGE_MAX
        rules = tenant == OPERATOR
        numbers = self._numbers_of(wanted) if wanted.tenant and rules else None
        tail, number_of = (self.tail, _seq_of) if rules else (self._about.get(tenant, []), _number_of)
        end = bisect_left(tail, below, key=number_of) if below else len(tail)
        start = max(end - AUDIT_LOOKED_MAX, 0)
        found: list[AuditRecord] = []
        for kept in reversed(tail[start:end]):
            record = kept.record
            if numbers is not None and numbers.isdisjoint((record.tenant, record.actor_tenant)):
                continue
            seen = record if rules else _seen(kept, tenant)
            if _is_wanted(seen, wanted):
                if len(found) == limit:
                    return AuditPage(found, found[-1].seq)
                found.append(seen)
        return AuditPage(found, number_of(tail[start]) if start else 0)

    def _numbers_of(self, wanted: AuditFilter) -> frozenset[int]:
        """All tenants that the records know by this id, one after the other, and the one that has it now."""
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
    """By the tenant that it is about, with nothing of another's keys and addresses."""
    record = kept.record
    if record.actor_tenant == tenant:
        return msgspec.structs.replace(record, seq=kept.number)
    return msgspec.structs.replace(record, seq=kept.number, key="", key_name="", address="")


def _is_wanted(seen: AuditRecord, wanted: AuditFilter) -> bool:
    """Asked of what is seen: who may not see a key does not learn either whether it was this one."""
    return (
        (not wanted.key or seen.key == wanted.key)
        and seen.when_ms >= wanted.since_ms
        and (not wanted.until_ms or seen.when_ms < wanted.until_ms)
        and (not wanted.action or _is_action(seen.action, wanted.action))
        and (not wanted.target or _is_target(seen.target, wanted.target))
    )


def _is_action(done: str, wanted: str) -> bool:
    """``done`` may be several."""
    return any(each == wanted or each.startswith(f"{wanted}.") for each in done.split("+"))


def _is_target(target: str, wanted: str) -> bool:
    """``target`` may be several; a tenant or key is found by its id alone, too."""
    several = _AND_MORE.sub("", target).split(", ")
    return target == wanted or any(name in several for name in (wanted, f"tenant {wanted}", f"key {wanted}"))


def view_of(tenant: Tenant) -> View:
    """A tenant as the log shows it, without its keys."""
    quotas = {f"quotas.{name}": value for name, value in msgspec.structs.asdict(tenant.quotas).items()}
    head = {"display": tenant.display, "state": str(tenant.state), "plan": tenant.plan, "weight": tenant.weight}
    return {**head, **quotas}


def view_of_key(key: ApiKey) -> View:
    """Without salt and hash."""
    return {"id": key.id, "name": key.name, "role": str(key.role), "prefix": key.prefix}
