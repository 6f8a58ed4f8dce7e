"""The budget for priority operations (``docs/internals/overload.md``).

A router does not store what a tenant holds, so it infers a tenant's leases from the responses. An operation is *needed*
if it renews a lease that is due for renewal, or ends something that existed, such as a hold or a session. Needed
operations are free, so a tenant may send as many as its leases require. All other operations are *excess* and are paid
for from one token bucket per tenant.

A request pays in advance and gets a refund for the operations that turn out to be needed. It waits while the bucket is
too low. How far it may overdraw the bucket depends on the recent excess of its own sender, so a sender that floods the
router does not delay other senders.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from operator import attrgetter
from typing import Final

from holdfast_common.protocol.errors import Overloaded
from holdfast_common.protocol.limits import OPERATIONS_PER_BATCH_MAX, TTL_MS_MIN
from holdfast_common.protocol.tenants import Quotas

from .limiter import TokenBucket

EXCESS_PER_RATE: Final = 5
"""The number of excess operations allowed per second for each operation per second in the tenant's rate quota.

This is also the minimum cost of a request, because a separate request costs the service more than one more operation in
a batch.
"""
RATE_MIN: Final = 100
"""The lowest rate that is used to size the budget, so that a full batch is paid for within the SDK's default
timeout."""
RENEWALS_PER_TTL: Final = 4
"""A lease is due for renewal after its TTL divided by this number. Clients renew after a third of the TTL."""
RESERVE_BATCHES: Final = 4
"""The number of full batches by which a sender with no recent excess operations may overdraw the bucket.

This is in addition to twice the number of leases that the tenant's quotas allow.
"""
EXCESS_DECAY_DIVISOR: Final = 10
"""The excess operations recorded for a sender are forgotten at the bucket's refill rate divided by this number."""
REFUNDS_PER_RATE: Final = 3
"""The number of needed (free) operations that one acquire can lead to: the first renewal, a withdrawal and the
release."""

WAITING_MAX: Final = 256
WAITING_BYTES_MAX: Final = 4 << 20
"""The limits on the number and the total size of one tenant's waiting requests."""
ALL_WAITING_BYTES_MAX: Final = 64 << 20
RETRY_MS: Final = 100
CHECK_EVERY_S: Final = 0.01
"""The interval at which waiting requests are checked."""
FORGET_EVERY_S: Final = 1.0
FORGOTTEN_MAX: Final = 4096
"""The maximum number of expired leases that the router forgets in one cleanup pass."""
OUTAGE_S: Final = 0.5
"""The time after which the cost of an unanswered request is refunded, because an outage is not the sender's fault."""

NO_LEASE: Final = 0
"""The lease key of an operation that does not renew a lease."""
FAILED: Final = 0
ENDED: Final = -1
"""The result codes of an operation: ``FAILED`` if it had no effect, and ``ENDED`` if it ended something, such as a
hold.

A positive result means that the operation renewed its lease, and is the TTL in milliseconds.
"""

_Lease = tuple[float, float]
"""The time at which a lease is due for renewal, and the interval in seconds between two needed renewals."""


@dataclass(eq=False, slots=True)
class PriorityRequest:
    """An SDK batch, or an HTTP or gRPC call, that contains only priority operations."""

    tenant: int
    sender: Hashable
    leases: Sequence[int]
    """One entry per operation: a hash that identifies the lease that the operation renews, or ``NO_LEASE``."""
    size_bytes: int
    deadline: float
    """The time at which the request is rejected if it is still waiting."""
    on_decision: Callable[[Overloaded | None], None]
    """The callback that ends a wait. It is called once, with None if the request is admitted or else with the error."""
    is_needed_for_renewal: bool = False
    """Whether keeping a lease may depend on this request, even though the request itself renews none."""
    # The budget sets the remaining fields.
    arrived_at: float = 0.0
    admitted_at: float = 0.0
    cost: int = 0
    has_renewal: bool = False
    """Whether the request renews a lease that is due for renewal or is unknown to the router."""
    only_renews_early: bool = False
    """Whether every operation of the request renews a lease that is not yet due for renewal."""
    cost_changes_at: float = inf
    """The next time at which one of the request's leases becomes due for renewal, which changes the request's cost."""
    due_leases: dict[int, _Lease] | None = None
    """The previous state of the leases that were due for renewal when the request was admitted. None until the request
    is admitted."""
    needed: float = 0.0
    """The number of tokens that the bucket must hold to admit the request, as of the last check."""


class _Sender:
    __slots__ = ("cost_in_flight", "excess_ends_at")

    def __init__(self) -> None:
        self.cost_in_flight = 0
        """The total cost of the sender's requests in flight."""
        self.excess_ends_at = -inf
        """The time at which the sender's recorded excess will have decayed to zero."""


class _Budget:
    """The budget of one tenant."""

    def __init__(self, now: float) -> None:
        self.quotas: Quotas | None = None
        self.bucket = TokenBucket(1.0, inf, now)
        self._refund_bucket = TokenBucket(1.0, inf, now)
        """The bucket that limits refunds for leases that start or end.

        A limit is necessary because a client can repeat a successful operation, for example with the same sequence
        number.
        """
        self._leases_max = 0
        self._leases: OrderedDict[int, _Lease] = OrderedDict()
        """The known leases by key, with the least recently renewed lease first."""
        self._senders: dict[Hashable, _Sender] = {}
        self.waiting: dict[PriorityRequest, None] = {}
        self.waiting_bytes = 0
        self.cleanup_at = now + FORGET_EVERY_S
        self.min_tokens_needed = inf
        """The number of tokens that the bucket must hold to admit the next waiting request, as of the last check."""

    def set_quotas(self, quotas: Quotas, groups: int, now: float) -> None:
        """Size the token buckets for unnecessary priority operations and for refunds from the tenant's quotas."""
        self.quotas = quotas
        # Lowering a quota does not end any lease, so the tenant may still have as many as the higher quota allowed.
        self._leases_max = max(self._leases_max, quotas.held + quotas.waiters + quotas.sessions * groups, 1)
        rate = max(quotas.rate, RATE_MIN)
        self.bucket.set_quota(EXCESS_PER_RATE * rate, OPERATIONS_PER_BATCH_MAX + quotas.burst, now)
        self._refund_bucket.set_quota(REFUNDS_PER_RATE * rate, 2 * self._leases_max + quotas.burst, now)

    def update_cost(self, request: PriorityRequest, now: float) -> None:
        """Compute the current cost of the request, and store it in the request."""
        due_count = unknown_count = 0
        request.cost_changes_at = inf
        for key in set(request.leases) - {NO_LEASE}:
            lease = self._leases.get(key)
            if lease is None:
                unknown_count += 1
            elif lease[0] <= now:
                due_count += 1
            elif lease[0] < request.cost_changes_at:
                request.cost_changes_at = lease[0]
        request.cost = _cost_of(len(request.leases) - due_count)
        request.has_renewal = bool(due_count or unknown_count)
        request.only_renews_early = not request.has_renewal and NO_LEASE not in request.leases

    def tokens_needed(self, request: PriorityRequest, now: float) -> float:
        """Return the number of tokens that the bucket must hold to admit the request. The number is negative if the
        request may overdraw the bucket."""
        if not request.cost:
            return -inf
        excess = prepaid = 0.0
        if (sender := self._senders.get(request.sender)) is not None:
            excess, prepaid = (
                max(sender.excess_ends_at - now, 0.0) * self._excess_decay_per_s,
                float(sender.cost_in_flight),
            )
        if request.only_renews_early and (excess or prepaid):
            return request.cost
        # Requests in flight count half, because a well-behaved sender may have renewals of all its leases in flight to
        # a group that has no leader.
        trust = max(1.0 - (excess + prepaid / 2) / self._leases_max, 0.0) ** 2
        overdraft = trust * (2 * self._leases_max + RESERVE_BATCHES * OPERATIONS_PER_BATCH_MAX)
        if request.has_renewal or request.is_needed_for_renewal:
            # Allow extra overdraft, because an agent's connection can carry one process's flood together with the
            # renewals of other processes.
            overdraft += self._leases_max / 2
        return request.cost - overdraft

    @property
    def _excess_decay_per_s(self) -> float:
        return self.bucket.rate / EXCESS_DECAY_DIVISOR

    def admit(self, request: PriorityRequest, now: float) -> None:
        """Charge the request's cost. Mark its leases as no longer due for renewal, so that renewing them again is not
        free."""
        request.admitted_at, request.due_leases = now, {}
        for key in request.leases:
            lease = self._leases.get(key)
            if lease is not None and lease[0] <= now and key not in request.due_leases:
                request.due_leases[key] = lease
                self._leases[key] = max(request.arrived_at, lease[0]) + lease[1], lease[1]
        request.cost = _cost_of(len(request.leases) - len(request.due_leases))
        self.bucket.tokens -= request.cost
        self._senders.setdefault(request.sender, _Sender()).cost_in_flight += request.cost

    def count_excess(self, request: PriorityRequest, results: Sequence[int], now: float) -> int:
        """Return the number of excess operations in the request, and remember the leases that it renewed."""
        assert request.due_leases is not None
        self._refund_bucket.refill(now)
        excess = started_or_ended = 0
        for key, result in zip(request.leases, results, strict=True):
            was_due = request.due_leases.pop(key, None) is not None
            lease = self._leases.pop(key, None)
            if key != NO_LEASE and result > 0:
                interval_s = max(result, TTL_MS_MIN) / 1000 / RENEWALS_PER_TTL
                due_at = request.arrived_at + interval_s
                if lease is not None:
                    # An early renewal does not postpone the next needed renewal.
                    due_at = max(due_at, lease[0] - lease[1] + interval_s) if was_due else min(due_at, lease[0])
                self._leases[key] = due_at, interval_s
                started_or_ended += lease is None
                excess += lease is not None and not was_due
            elif result == ENDED:
                started_or_ended += 1
            else:
                excess += not was_due
        while len(self._leases) > 2 * self._leases_max:
            self._leases.popitem(last=False)
        refunded = min(started_or_ended, int(self._refund_bucket.tokens))
        self._refund_bucket.tokens -= refunded
        return excess + started_or_ended - refunded

    def charge_actual_cost(self, request: PriorityRequest, cost: int, now: float, *, is_refunded: bool = False) -> None:
        """Replace what the request paid in advance with its real cost."""
        assert request.due_leases is not None
        # Holders resend renewals that got no response. The resent renewals are free only if the original request cannot
        # have been part of a flood.
        for key, lease in request.due_leases.items():
            if is_refunded:
                self._leases[key] = lease
            else:
                self._leases.pop(key, None)
        self.bucket.refill(now)
        self.bucket.set(self.bucket.tokens + request.cost - cost, now)
        sender = self._senders.setdefault(request.sender, _Sender())
        sender.cost_in_flight -= request.cost
        longest_s = 2 * self._leases_max / self._excess_decay_per_s
        sender.excess_ends_at = min(max(sender.excess_ends_at, now) + cost / self._excess_decay_per_s, now + longest_s)
        if not sender.cost_in_flight and sender.excess_ends_at <= now:
            del self._senders[request.sender]

    def drop_expired(self, now: float) -> None:
        """Forget the idle senders whose penalty for unnecessary operations has ended, and the expired leases."""
        self._senders = {
            key: sender for key, sender in self._senders.items() if sender.cost_in_flight or sender.excess_ends_at > now
        }
        self.cleanup_at = now + FORGET_EVERY_S
        for _ in range(min(len(self._leases), FORGOTTEN_MAX)):
            due_at, interval_s = next(iter(self._leases.values()))
            if due_at + RENEWALS_PER_TTL * interval_s > now:
                break
            self._leases.popitem(last=False)


def _cost_of(excess: int) -> int:
    """Return the token cost of a request with ``excess`` unnecessary operations: 0, or at least the minimum cost."""
    return excess and max(excess, EXCESS_PER_RATE)


class PriorityBudgets:
    """The priority budgets of all tenants on one router, shared by all its interfaces.

    Call :meth:`admit_unseen` first. If it returns False, build a :class:`PriorityRequest` and call :meth:`admit`, and
    then :meth:`wait` if the request was not admitted. Call :meth:`on_response` or :meth:`on_no_response` once for every
    :class:`PriorityRequest`. ``groups`` returns the number of groups in the largest pool.
    """

    def __init__(
        self,
        quotas: Mapping[int, Quotas],
        groups: Callable[[], int],
        clock: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], asyncio.TimerHandle],
    ) -> None:
        self._quotas = quotas
        self._group_count = groups
        self._clock = clock
        self._call_later = call_later
        self._budgets: dict[int, _Budget] = {}
        self._backlogged: dict[_Budget, None] = {}
        self._waiting_bytes = 0
        self._timer: asyncio.TimerHandle | None = None

    def admit_unseen(self, tenant: int, operations: int) -> bool:
        """Admit a request without inspecting its operations if no other request is waiting and the bucket would remain
        at least half full.

        Returns whether the request was admitted.
        """
        now, quotas = self._clock(), self._quotas[tenant]
        budget = self._budgets.get(tenant)
        if budget is None:
            budget = self._budgets[tenant] = _Budget(now)
        if budget.quotas is not quotas:
            budget.set_quotas(quotas, self._group_count(), now)
        if now >= budget.cleanup_at:
            budget.drop_expired(now)
        bucket = budget.bucket
        bucket.refill(now)
        tokens_left = bucket.tokens - (operations if operations > EXCESS_PER_RATE else EXCESS_PER_RATE)
        if 2 * tokens_left < bucket.burst or budget.waiting:
            return False
        bucket.tokens = tokens_left
        return True

    def admit(self, request: PriorityRequest) -> float:
        """Admit the request and return 0, or return the seconds until the bucket has enough tokens for it."""
        now = request.arrived_at = self._clock()
        budget = self._budgets[request.tenant]
        budget.update_cost(request, now)
        needed = request.needed = budget.tokens_needed(request, now)
        if needed > budget.bucket.tokens:
            return (needed - budget.bucket.tokens) / budget.bucket.rate
        if needed > budget.min_tokens_needed - 1:
            return CHECK_EVERY_S  # Waiting requests go first unless they need more tokens.
        budget.admit(request, now)
        return 0.0

    def wait(self, request: PriorityRequest) -> None:
        """Queue a request that was not admitted. If the queue is full, reject the requests that would wait longest."""
        budget = self._budgets[request.tenant]
        budget.waiting[request] = None
        budget.waiting_bytes += request.size_bytes
        self._waiting_bytes += request.size_bytes
        self._backlogged[budget] = None
        if self._timer is None:
            self._timer = self._call_later(CHECK_EVERY_S, self._check_waiting)
        while self._waiting_bytes > ALL_WAITING_BYTES_MAX:
            self._refuse_costliest(max(self._backlogged, key=lambda each: each.waiting_bytes))
        while len(budget.waiting) > WAITING_MAX or budget.waiting_bytes > WAITING_BYTES_MAX:
            self._refuse_costliest(budget)

    def on_response(self, request: PriorityRequest, results: Sequence[int], more_excess: int = 0) -> None:
        """Refund the cost of a completed request's needed operations. ``more_excess`` is an extra charge for the rows
        that the request scanned."""
        budget, now = self._budgets.get(request.tenant), self._clock()
        if budget is not None:
            budget.charge_actual_cost(request, _cost_of(budget.count_excess(request, results, now) + more_excess), now)

    def on_no_response(self, request: PriorityRequest, *, was_sent: bool) -> None:
        """End a request that was rejected or whose caller disconnected.

        ``was_sent`` is true if the request may have reached a group.
        """
        budget = self._budgets.get(request.tenant)
        if budget is None:
            return
        if request.due_leases is not None:
            now = self._clock()
            is_refunded = not was_sent or now - request.admitted_at >= OUTAGE_S
            budget.charge_actual_cost(request, 0 if is_refunded else request.cost, now, is_refunded=is_refunded)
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

    def _check_waiting(self) -> None:
        """Admit the queued requests for which there are enough tokens now, and reject those past their deadline."""
        self._timer = None
        now = self._clock()
        for budget in list(self._backlogged):
            for request in budget.waiting:
                if request.cost_changes_at <= now:
                    budget.update_cost(request, now)
                request.needed = budget.tokens_needed(request, now)
            self._admit_waiting(budget, now)
            for request in [request for request in budget.waiting if request.deadline <= now]:
                self._refuse(budget, request)
        if self._backlogged and self._timer is None:
            self._timer = self._call_later(CHECK_EVERY_S, self._check_waiting)

    def _admit_waiting(self, budget: _Budget, now: float) -> None:
        """Admit waiting requests, starting with the request that needs the fewest tokens."""
        budget.bucket.refill(now)
        while budget.waiting:
            request = min(budget.waiting, key=lambda each: budget.tokens_needed(each, now))
            budget.min_tokens_needed = budget.tokens_needed(request, now)
            if budget.min_tokens_needed > budget.bucket.tokens:
                return
            # Another request may have renewed the same leases since this request was assessed.
            budget.update_cost(request, now)
            if budget.tokens_needed(request, now) <= budget.bucket.tokens:
                self._dequeue(budget, request)
                budget.admit(request, now)
                request.on_decision(None)

    def _refuse_costliest(self, budget: _Budget) -> None:
        """Reject the queued request that needs the most tokens, or the newest of several such requests."""
        self._refuse(budget, max(reversed(budget.waiting), key=attrgetter("needed")))

    def _refuse(self, budget: _Budget, request: PriorityRequest) -> None:
        if request not in budget.waiting:
            return
        self._dequeue(budget, request)
        text = (
            "this tenant sends more renewals and releases than its locks need: renew a lease after a third of its TTL, "
            "and release only what is held"
        )
        request.on_decision(Overloaded(text, RETRY_MS))

    def _dequeue(self, budget: _Budget, request: PriorityRequest) -> None:
        del budget.waiting[request]
        budget.waiting_bytes -= request.size_bytes
        self._waiting_bytes -= request.size_bytes
        if not budget.waiting:
            budget.min_tokens_needed = inf
            del self._backlogged[budget]
