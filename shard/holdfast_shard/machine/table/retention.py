"""The memory that the tenants of a group share for their history and their contention.

When a budget is exceeded, the tenant that uses the most gives up records first, so a busy tenant cannot
evict the records of a quiet one. Records are evicted in bulk, which keeps the search for that tenant off each release.
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import heapify, heapreplace
from typing import Final

from holdfast_common.protocol import limits

from .account import Account
from .rows import Tenant

HEADROOM_DIVISOR: Final = 16
"""An eviction leaves ``1 / HEADROOM_DIVISOR`` of its budget free."""
SHRINK_BYTES_PER_ENTRY_MAX: Final = 1 << 20
"""The most by which one log entry shrinks the history. An earlier level may have left far more than the budget."""


class Retention:
    __slots__ = ("_history_floor", "_tenants", "contention_bytes", "history_bytes")

    def __init__(self, tenants: dict[int, Tenant]) -> None:
        self._tenants = tenants
        self.history_bytes = self.contention_bytes = 0
        """The sums over all accounts. The code that adds a record to an account adds its growth here."""
        self._history_floor = 0
        """The size below which the current log entry does not shrink the history."""

    def count_loaded_history(self) -> None:
        """Compute the size of the history that a snapshot has put in the accounts."""
        self.history_bytes = sum(tenant.stats.history_bytes for tenant in self._tenants.values())

    def begin_entry(self) -> None:
        self._history_floor = self.history_bytes - SHRINK_BYTES_PER_ENTRY_MAX

    def forget(self, account: Account) -> None:
        """Return the memory of a tenant that is being removed."""
        self.history_bytes -= account.history_bytes
        self.contention_bytes -= account.contention_bytes

    def erase_history(self, account: Account) -> None:
        self.history_bytes -= account.history_bytes
        account.history, account.history_bytes = {}, 0

    @property
    def has_excess_history(self) -> bool:
        return self.history_bytes > limits.HISTORY_BYTES_MAX

    def trim_history(self) -> None:
        """Evict ended holds if they exceed the budget. Which ones depends only on the replicated state."""
        if self.has_excess_history:
            excess = self.history_bytes - max(_size_after_eviction(limits.HISTORY_BYTES_MAX), self._history_floor)
            users = [
                (-tenant.stats.history_bytes, number, tenant.stats)
                for number, tenant in self._tenants.items()
                if tenant.stats.history_bytes
            ]
            self.history_bytes -= _evict_largest_first(users, Account.evict_ended_hold, excess)

    def trim_contention(self, clock: int) -> None:
        """Evict contention if it exceeds the budget, beginning with the steps that are too old to be shown."""
        if self.contention_bytes <= limits.CONTENTION_BYTES_MAX:
            return
        users: list[tuple[int, int, Account]] = []
        for number, tenant in self._tenants.items():
            account = tenant.stats
            self.contention_bytes -= account.expire_contention(clock)
            if account.contention:
                users.append((-account.contention_bytes, number, account))
        excess = self.contention_bytes - _size_after_eviction(limits.CONTENTION_BYTES_MAX)
        self.contention_bytes -= _evict_largest_first(users, Account.evict_contention, excess)


def _size_after_eviction(budget: int) -> int:
    return budget - budget // HEADROOM_DIVISOR


def _evict_largest_first(users: list[tuple[int, int, Account]], evict: Callable[[Account], int], excess: int) -> int:
    """Evict records of at least ``excess`` bytes, and return their size.

    Each user is (its bytes negated, its tenant number, its account). ``evict`` removes records and returns their size.
    """
    heapify(users)
    evicted = 0
    while evicted < excess:
        negated_bytes, number, account = users[0]
        size = evict(account)
        evicted += size
        heapreplace(users, (negated_bytes + size, number, account))
    return evicted
