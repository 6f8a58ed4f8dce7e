"""The row of each lock name, and its marks: the second layer of the lock table."""

from __future__ import annotations

from collections import deque
from typing import Final, Protocol

from holdfast.protocol.levels import HARDENED
from holdfast.protocol.limits import SLOTS

from .client_table import ClientTable
from .rows import (
    CACHE,
    OFFER,
    POOLS,
    Hold,
    Lock,
    Mark,
    Session,
    Tenant,
)
from .timers import NEVER

Table = dict[int, dict[str, Lock]]
"""Tenant number -> name -> row."""

_SLOT_NUMBERS: Final = tuple(range(POOLS + 1))
"""One object for each, however many rows have it."""


NAMES_PER_STEP: Final = 16
"""So many names of a pool are forgotten for the price of freeing one waiter."""


class Observer(Protocol):
    """Somebody outside who is told of locks that look different now. No part of the state, and none of its business."""

    def touched(self, lock: Lock) -> None: ...


class RowTable(ClientTable):
    def __init__(self, clock: int, level: int, stamp: int) -> None:
        super().__init__(clock, level, stamp)
        self.tables: list[Table] = [{} for _ in _SLOT_NUMBERS]
        self.budget = 0
        """Holds and waiters whose time is over that this entry may still free; the rest waits for the next."""
        self.observer: Observer | None = None
        self.unshown: deque[list[Hold]] = deque()
        """Holds of revoked sessions of which the observer has not been told yet. No part of the state."""

    def show(self, lock: Lock) -> None:
        """The lock looks different now, or is about to. What runs by itself (ages, remaining times) is not told."""
        if self.observer is not None and lock.slot != POOLS:
            self.observer.touched(lock)

    def show_unshown(self, count: int) -> None:
        while self.unshown and count > 0:
            holds = self.unshown[0]
            count -= 1
            self.show(holds.pop().lock)
            if not holds:
                self.unshown.popleft()

    # Rows.

    def find(self, tenant: Tenant, slot: int, name: str) -> Lock | None:
        if slot >= SLOTS:
            return None
        names = self.tables[slot].get(tenant.number)
        return None if names is None else names.get(name)

    def row(self, tenant: Tenant, slot: int, name: str) -> Lock:
        """The name's row, made when there is none. The caller may change it."""
        if self.snapshot_observer is not None:
            self.snapshot_observer.lock(tenant.number, slot, name)
        table = self.tables[slot]
        names = table.get(tenant.number)
        if names is None:
            names = table[tenant.number] = {}
        lock = names.get(name)
        if lock is None:
            lock = names[name] = Lock(tenant, _SLOT_NUMBERS[slot], name)
        return lock

    def pool(self, tenant: Tenant, key: str) -> Lock:
        """The row at which claims wait, made when there is none."""
        pool = self.row(tenant, POOLS, key)
        if key not in tenant.pools:
            tenant.add_pool(pool)
        return pool

    def is_free(self, lock: Lock) -> bool:
        return lock.held is None and lock.queue is None and not lock.is_closed

    def is_claimable(self, lock: Lock) -> bool:
        """Whether the name is offered, or a claim waits for it."""
        return lock.name in lock.tenant.wanted or (lock.marks is not None and OFFER in lock.marks)

    def drop_if_free(self, lock: Lock) -> None:
        """A free lock without marks leaves no row."""
        if not self.is_free(lock):
            return
        if lock.slot == POOLS:
            lock.tenant.remove_pool(lock)
            if self.level >= HARDENED:
                self.budget -= lock.name.count("\n") // NAMES_PER_STEP
        if lock.marks is not None:
            return
        table = self.tables[lock.slot]
        names = table[lock.tenant.number]
        del names[lock.name]
        if not names:
            del table[lock.tenant.number]

    # Marks.

    def add_mark(self, mark: Mark) -> None:
        lock = mark.lock
        if lock.marks is None:
            lock.marks = {}
        lock.marks[mark.kind] = mark
        lock.tenant.held += 1
        lock.tenant.timers.add(mark, mark.until or NEVER)
        self.show(lock)

    def raise_mark(self, mark: Mark, value: int, until: int) -> None:
        """Its life never gets shorter: an earlier caller relies on it."""
        self.touch(mark.lock)
        if value != mark.value:
            self.show(mark.lock)
        mark.value = value
        if mark.until and (until > mark.until or not until):
            mark.until = until
            mark.lock.tenant.timers.postpone(mark, until or NEVER)

    def remove_mark(self, mark: Mark) -> None:
        lock = mark.lock
        assert lock.marks is not None
        self.touch(lock)
        lock.tenant.timers.discard(mark)
        self._unlist(mark)
        del lock.marks[mark.kind]
        lock.marks = lock.marks or None
        lock.tenant.work += 1
        lock.tenant.held -= 1
        # Only a claim's hold relies on its offer, and that is exclusive.
        for hold in lock.holders[:1] if mark.kind == OFFER else []:
            if not hold.counted and hold.mode != CACHE:
                hold.counted = True
                if hold.uses_quota:
                    lock.tenant.held += 1
                    if isinstance(hold.lease, Session):
                        hold.lease.uncounted_holds -= 1
        self.show(lock)
        self.drop_if_free(lock)

    def enlist(self, offer: Mark, order: int) -> None:
        """Claims get the name after those that were free before."""
        self.touch(offer.lock)
        offer.order = order
        offer.lock.tenant.offers[order] = offer
        offer.lock.tenant.offered.add((offer.lock.name, order))

    def _unlist(self, offer: Mark | None) -> None:
        if offer is None or not offer.order:
            return
        self.touch(offer.lock)
        del offer.lock.tenant.offers[offer.order]
        offer.lock.tenant.offered.remove((offer.lock.name, offer.order))
        offer.order = 0
