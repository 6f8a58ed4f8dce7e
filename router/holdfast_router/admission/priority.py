"""The budget of priority operations (``docs/internals/overload.md``).

A router does not know what a tenant holds, so it learns that from the responses. An operation is *needed* if it renews
a lease that is due, or ends something that existed. Needed operations are free, so a tenant may send as many as its
leases need. All others are *excess*, which is paid from one token bucket per tenant.

A request pays in advance and is refunded what turns out to be needed. It waits while the bucket is too low. How far it
may overdraw the bucket depends on its sender's own recent excess, so a sender that floods does not delay the others.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import Final

from holdfast.protocol.errors import Overloaded
from holdfast.protocol.limits import OPERATIONS_PER_BATCH_MAX, TTL_MS_MIN
from holdfast.protocol.tenants import Quotas

from .limiter import TokenBucket

EXCESS_PER_RATE: Final = 5
"""Excess operations per second for each unit of the tenant's rate. It is also the least that a request costs, because
a request of its own costs the service more than another operation in a batch."""
RATE_MIN: Final = 100
"""A lower rate counts as this one, so that a full batch is paid for within the SDK's default timeout."""
DUE_PART: Final = 4
"""A lease is due after this part of its TTL. Clients renew after a third."""
RESERVE_BATCHES: Final = 4
"""Senders without excess may overdraw the bucket by twice the tenant's quotas and this many full batches."""
FORGIVEN_PART: Final = 10
"""A sender's excess is forgiven at this part of the bucket's rate."""
TURNOVER_PER_RATE: Final = 3
"""Operations that one acquire can make needed: the first renewal, a withdrawal and the release."""

WAITING_MAX: Final = 256
WAITING_BYTES_MAX: Final = 4 << 20
"""Requests of one tenant that may wait, and their size."""
ALL_WAITING_BYTES_MAX: Final = 64 << 20
RETRY_MS: Final = 100
CHECK_EVERY_S: Final = 0.01
"""How often waiting requests are checked."""
FORGET_EVERY_S: Final = 1.0
FORGOTTEN_MAX: Final = 4096
"""Expired leases that are forgotten at a time."""
OUTAGE_S: Final = 0.5
"""A request that was in flight for so long without a response is refunded: an outage is not its sender's fault."""

NO_LEASE: Final = 0
"""The key of an operation that renews nothing."""
FAILED: Final = 0
ENDED: Final = -1
"""Results of an operation: it achieved nothing, or it ended something. A positive result is the TTL in milliseconds for
which it renewed its lease."""

_Lease = tuple[float, float]
"""When a lease is due, and the seconds between two needed renewals."""


@dataclass(eq=False, slots=True)
class PriorityRequest:
    """A batch or a call with nothing but priority operations."""

    tenant: int
    sender: Hashable
    leases: Sequence[int]
    """For each operation, a hash that identifies the lease that it renews, or ``NO_LEASE``."""
    size_bytes: int
    deadline: float
    """When it is refused if it still waits."""
    decided: Callable[[Overloaded | None], None]
    """Called once after a wait: with None when the request may go on, or with its refusal."""
    is_vital: bool = False
    """Whether a lease may depend on it although it renews none."""
    # The budget sets the rest.
    arrived: float = 0.0
    admitted: float = 0.0
    cost: int = 0
    has_renewal: bool = False
    """Whether it has a renewal that is due, or of a lease that the router does not know."""
    only_repeats: bool = False
    """Whether all its operations renew leases that are not due."""
    changes_at: float = inf
    """When the next of its leases becomes due."""
    due: dict[int, _Lease] | None = None
    """The due leases that it was admitted for, as they were known before. None until it is admitted."""


class _Sender:
    __slots__ = ("clean_at", "paid")

    def __init__(self) -> None:
        self.paid = 0
        """The cost of its requests in flight."""
        self.clean_at = -inf
        """When all its excess is forgiven."""


class _Budget:
    """The budget of one tenant."""

    def __init__(self, now: float) -> None:
        self.quotas: Quotas | None = None
        self.bucket = TokenBucket(1.0, inf, now)
        self._turnover = TokenBucket(1.0, inf, now)
        """Limits refunds for leases that begin or end, because a success can be repeated: with the same sequence
        number, for example."""
        self._leases_max = 0
        self._leases: OrderedDict[int, _Lease] = OrderedDict()
        """Least recently renewed first."""
        self._senders: dict[Hashable, _Sender] = {}
        self.waiting: dict[PriorityRequest, None] = {}
        self.waiting_bytes = 0
        self.forget_at = now + FORGET_EVERY_S
        self.least_needed = inf
        """The tokens that the next waiting request needed at the last check."""

    def follow(self, quotas: Quotas, groups: int, now: float) -> None:
        self.quotas = quotas
        # A lower quota takes nothing away, so the tenant may still have what the higher one allowed.
        self._leases_max = max(self._leases_max, quotas.held + quotas.waiters + quotas.sessions * groups, 1)
        rate = max(quotas.rate, RATE_MIN)
        self.bucket.resize(EXCESS_PER_RATE * rate, OPERATIONS_PER_BATCH_MAX + quotas.burst, now)
        self._turnover.resize(TURNOVER_PER_RATE * rate, 2 * self._leases_max + quotas.burst, now)

    def assess(self, request: PriorityRequest, now: float) -> None:
        """Compute what the request costs now."""
        due = unknown = 0
        request.changes_at = inf
        for key in set(request.leases) - {NO_LEASE}:
            lease = self._leases.get(key)
            if lease is None:
                unknown += 1
            elif lease[0] <= now:
                due += 1
            elif lease[0] < request.changes_at:
                request.changes_at = lease[0]
        request.cost = _cost_of(len(request.leases) - due)
        request.has_renewal = bool(due or unknown)
        request.only_repeats = not request.has_renewal and NO_LEASE not in request.leases

    def tokens_needed(self, request: PriorityRequest, now: float) -> float:
        """Return the level of the bucket at which the request is admitted. It is negative if it may overdraw."""
        if not request.cost:
            return -inf
        excess = paid = 0.0
        if (sender := self._senders.get(request.sender)) is not None:
            excess, paid = max(sender.clean_at - now, 0.0) * self._forgiven_per_s, sender.paid
        if request.only_repeats and (excess or paid):
            return request.cost
        # What is in flight counts half: an honest sender may have all its leases in flight to a group without a leader.
        trust = max(1.0 - (excess + paid / 2) / self._leases_max, 0.0) ** 2
        overdraft = trust * (2 * self._leases_max + RESERVE_BATCHES * OPERATIONS_PER_BATCH_MAX)
        if request.has_renewal or request.is_vital:
            # One connection can carry a flood and the renewals of others, as that of an agent does.
            overdraft += self._leases_max / 2
        return request.cost - overdraft

    @property
    def _forgiven_per_s(self) -> float:
        return self.bucket.rate / FORGIVEN_PART

    def admit(self, request: PriorityRequest, now: float) -> None:
        """Take the request's cost. Its leases are no longer due, so that a second renewal is not free."""
        request.admitted, request.due = now, {}
        for key in request.leases:
            lease = self._leases.get(key)
            if lease is not None and lease[0] <= now and key not in request.due:
                request.due[key] = lease
                self._leases[key] = max(request.arrived, lease[0]) + lease[1], lease[1]
        request.cost = _cost_of(len(request.leases) - len(request.due))
        self.bucket.tokens -= request.cost
        self._senders.setdefault(request.sender, _Sender()).paid += request.cost

    def count_excess(self, request: PriorityRequest, results: Sequence[int], now: float) -> int:
        """Return how many operations were not needed, and remember the leases that were renewed."""
        assert request.due is not None
        self._turnover.refill(now)
        excess = turnover = 0
        for key, result in zip(request.leases, results, strict=True):
            was_due = request.due.pop(key, None) is not None
            known = self._leases.pop(key, None)
            if key != NO_LEASE and result > 0:
                every_s = max(result, TTL_MS_MIN) / 1000 / DUE_PART
                due = request.arrived + every_s
                if known is not None:
                    # A renewal that came too early does not postpone the next needed one.
                    due = max(due, known[0] - known[1] + every_s) if was_due else min(due, known[0])
                self._leases[key] = due, every_s
                turnover += known is None
                excess += known is not None and not was_due
            elif result == ENDED:
                turnover += 1
            else:
                excess += not was_due
        while len(self._leases) > 2 * self._leases_max:
            self._leases.popitem(last=False)
        refunded = min(turnover, int(self._turnover.tokens))
        self._turnover.tokens -= refunded
        return excess + turnover - refunded

    def settle(self, request: PriorityRequest, cost: int, now: float, *, is_refunded: bool = False) -> None:
        """Replace what the request paid in advance with its real cost."""
        assert request.due is not None
        # Without a response, holders send their renewals again. Those are free only if these cannot have been a flood.
        for key, lease in request.due.items():
            if is_refunded:
                self._leases[key] = lease
            else:
                self._leases.pop(key, None)
        self.bucket.refill(now)
        self.bucket.set(self.bucket.tokens + request.cost - cost, now)
        sender = self._senders.setdefault(request.sender, _Sender())
        sender.paid -= request.cost
        longest_s = 2 * self._leases_max / self._forgiven_per_s
        sender.clean_at = min(max(sender.clean_at, now) + cost / self._forgiven_per_s, now + longest_s)
        if not sender.paid and sender.clean_at <= now:
            del self._senders[request.sender]

    def forget_old(self, now: float) -> None:
        self._senders = {key: sender for key, sender in self._senders.items() if sender.paid or sender.clean_at > now}
        self.forget_at = now + FORGET_EVERY_S
        for _ in range(min(len(self._leases), FORGOTTEN_MAX)):
            due, every_s = next(iter(self._leases.values()))
            if due + DUE_PART * every_s > now:
                break
            self._leases.popitem(last=False)


def _cost_of(excess: int) -> int:
    return excess and max(excess, EXCESS_PER_RATE)


class PriorityBudgets:
    """The budgets of all tenants at one router, for all its interfaces.

    Call :meth:`admit_unseen` first. If that fails, describe the request and call :meth:`admit`, then :meth:`wait`. Call
    :meth:`answered` or :meth:`unanswered` once for every described request. ``groups`` returns the number of groups.
    """

    def __init__(
        self,
        quotas: Mapping[int, Quotas],
        groups: Callable[[], int],
        clock: Callable[[], float],
        later: Callable[[float, Callable[[], None]], asyncio.TimerHandle],
    ) -> None:
        self._quotas = quotas
        self._groups = groups
        self._clock = clock
        self._later = later
        self._budgets: dict[int, _Budget] = {}
        self._with_waiting: dict[_Budget, None] = {}
        self._waiting_bytes = 0
        self._timer: asyncio.TimerHandle | None = None

    def admit_unseen(self, tenant: int, operations: int) -> bool:
        """Admit a request without looking at its operations, if none waits and the bucket stays half full."""
        now, quotas = self._clock(), self._quotas[tenant]
        budget = self._budgets.get(tenant)
        if budget is None:
            budget = self._budgets[tenant] = _Budget(now)
        if budget.quotas is not quotas:
            budget.follow(quotas, self._groups(), now)
        if now >= budget.forget_at:
            budget.forget_old(now)
        bucket = budget.bucket
        bucket.refill(now)
        left = bucket.tokens - (operations if operations > EXCESS_PER_RATE else EXCESS_PER_RATE)
        if 2 * left < bucket.burst or budget.waiting:
            return False
        bucket.tokens = left
        return True

    def admit(self, request: PriorityRequest) -> float:
        """Admit the request and return 0, or return the seconds until the bucket has enough for it."""
        now = request.arrived = self._clock()
        budget = self._budgets[request.tenant]
        budget.assess(request, now)
        needed = budget.tokens_needed(request, now)
        if needed > budget.bucket.tokens:
            return (needed - budget.bucket.tokens) / budget.bucket.rate
        if needed > budget.least_needed - 1:
            return CHECK_EVERY_S  # Requests that wait go first if they need no more.
        budget.admit(request, now)
        return 0.0

    def wait(self, request: PriorityRequest) -> None:
        """Queue a request that was not admitted. A full queue refuses the requests that would wait longest."""
        budget, now = self._budgets[request.tenant], self._clock()
        budget.waiting[request] = None
        budget.waiting_bytes += request.size_bytes
        self._waiting_bytes += request.size_bytes
        self._with_waiting[budget] = None
        if self._timer is None:
            self._timer = self._later(CHECK_EVERY_S, self._check)
        while self._waiting_bytes > ALL_WAITING_BYTES_MAX:
            self._refuse_last(max(self._with_waiting, key=lambda each: each.waiting_bytes), now)
        while len(budget.waiting) > WAITING_MAX or budget.waiting_bytes > WAITING_BYTES_MAX:
            self._refuse_last(budget, now)

    def answered(self, request: PriorityRequest, results: Sequence[int], more_excess: int = 0) -> None:
        """Refund what was needed. ``more_excess``: the cost of the rows that its reads looked at."""
        budget, now = self._budgets.get(request.tenant), self._clock()
        if budget is not None:
            budget.settle(request, _cost_of(budget.count_excess(request, results, now) + more_excess), now)

    def unanswered(self, request: PriorityRequest, *, was_sent: bool) -> None:
        """End a request that was refused or whose caller has gone. ``was_sent``: it may have reached a group."""
        budget = self._budgets.get(request.tenant)
        if budget is None:
            return
        if request.due is not None:
            now = self._clock()
            is_refunded = not was_sent or now - request.admitted >= OUTAGE_S
            budget.settle(request, 0 if is_refunded else request.cost, now, is_refunded=is_refunded)
        elif request in budget.waiting:
            self._dequeue(budget, request)

    def forget(self, tenants: Iterable[int]) -> None:
        """Drop the budgets of deleted tenants."""
        for budget in [self._budgets.pop(tenant) for tenant in tenants if tenant in self._budgets]:
            while budget.waiting:
                self._refuse(budget, next(iter(budget.waiting)))

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _check(self) -> None:
        self._timer = None
        now = self._clock()
        for budget in list(self._with_waiting):
            for request in budget.waiting:
                if request.changes_at <= now:
                    budget.assess(request, now)
            self._serve(budget, now)
            for request in [request for request in budget.waiting if request.deadline <= now]:
                self._refuse(budget, request)
        if self._with_waiting and self._timer is None:
            self._timer = self._later(CHECK_EVERY_S, self._check)

    def _serve(self, budget: _Budget, now: float) -> None:
        """Admit waiting requests, beginning with the one that needs the fewest tokens."""
        budget.bucket.refill(now)
        while budget.waiting:
            request = min(budget.waiting, key=lambda each: budget.tokens_needed(each, now))
            budget.least_needed = budget.tokens_needed(request, now)
            if budget.least_needed > budget.bucket.tokens:
                return
            # Another request may have renewed its leases since it was assessed.
            budget.assess(request, now)
            if budget.tokens_needed(request, now) <= budget.bucket.tokens:
                self._dequeue(budget, request)
                budget.admit(request, now)
                request.decided(None)

    def _refuse_last(self, budget: _Budget, now: float) -> None:
        self._refuse(budget, max(reversed(budget.waiting), key=lambda each: budget.tokens_needed(each, now)))

    def _refuse(self, budget: _Budget, request: PriorityRequest) -> None:
        if request not in budget.waiting:
            return
        self._dequeue(budget, request)
        text = (
            "this tenant sends more renewals and releases than its locks need: renew a lease after a third of its TTL, "
            "and release only what is held"
        )
        request.decided(Overloaded(text, RETRY_MS))

    def _dequeue(self, budget: _Budget, request: PriorityRequest) -> None:
        del budget.waiting[request]
        budget.waiting_bytes -= request.size_bytes
        self._waiting_bytes -= request.size_bytes
        if not budget.waiting:
            budget.least_needed = inf
            del self._with_waiting[budget]
