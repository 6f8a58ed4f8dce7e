"""The recent request rates and quota usage of each tenant on this router, for the console's live charts.

Rates come from the same counters as the metrics. Quota usage, timeouts and the groups' refusals come from the nodes.
They are queried at every sample for tenants that are being viewed in the console or whose operations fail, and less
often for all other active tenants, whose usage the metrics and a later visitor need. In a large cluster, the tenants
take turns in these queries, and a console request fetches what it shows.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final

from ..admission.limiter import ADMITTED, RateLimiter
from ..meta.directory import Directory
from ..status import Amounts, GroupStats
from .history import SAMPLE_EVERY_S, History

TENANTS_KEPT: Final = 512
"""The maximum number of tenants whose samples are kept. Beyond it, a tenant's samples are kept only while the tenant is
being viewed in the console."""
UNTRACKED_PER_SAMPLE: Final = 500
"""The number of tenants with no stored samples that are checked for new activity each time a sample is taken."""
VIEWED_FOR_SAMPLES: Final = 15
"""The number of samples for which a tenant counts as being viewed after a console request."""
VIEWED_TENANTS_MAX: Final = 1000
FULL_QUERY_EVERY: Final = 5
"""The interval, in samples, at which the nodes are queried for the quota usage of all tenants with stored samples."""
ROWS_PER_SAMPLE: Final = 10_000
"""The rows that the routers together ask of an average node in one sample. A row is one tenant in one replica."""

Counts = dict[str, int]
"""The number of operations with each outcome."""


def tenants_per_query(*, routers: int, nodes: int, replicas: int, pool_groups: int) -> int:
    """Return how many tenants a router may query in one sample. ``replicas`` counts those of all groups.

    A query goes to the leaders of a tenant's groups, and each of those nodes returns a row for each of its replicas.
    """
    rows_per_tenant = min(pool_groups, nodes) * replicas / nodes
    return max(int(ROWS_PER_SAMPLE * nodes / (routers * rows_per_tenant)), 1)


class Activity:
    """Samples tenant activity. ``counts`` holds the running totals of operations by tenant and outcome, and ``usage``
    queries the nodes. ``is_new`` returns whether a tenant was created moments ago. ``query_limit`` returns the
    number of tenants that may be queried in one sample."""

    def __init__(
        self,
        counts: Mapping[int, Mapping[str, int]],
        usage: Callable[[list[int]], Awaitable[dict[int, GroupStats]]],
        is_new: Callable[[int], bool],
        query_limit: Callable[[], int] = lambda: TENANTS_KEPT + VIEWED_TENANTS_MAX,
    ) -> None:
        self._counts = counts
        self._fetch_usage = usage
        self._is_new = is_new
        self._query_limit = query_limit
        self._loop = asyncio.get_running_loop()
        self.sample_number = 0
        """The sequence number of the latest sample."""
        self.on_sample: Callable[[], None] = lambda: None
        self._previous_counts: dict[int, Counts] = {}
        self._unchecked_tenants: Iterator[int] = iter(())
        """The tenants that remain to be checked for activity. Some of them are checked each time a sample is taken."""
        self._histories: dict[int, History] = {}
        """The samples of each tenant, starting with the tenant that has been idle the longest."""
        self._last_dropped_sample = 0
        """The latest sample at which the operations of some tenant were discarded for lack of room."""
        self._viewed_until: dict[int, int] = {}
        """The tenants that are being viewed in the console, each with the sample number at which it stops counting as
        viewed. The earliest comes first."""
        self._quota_usage: dict[int, GroupStats] = {}
        """The quota usage of the tenants that have samples or are being viewed."""
        self._failure_totals: dict[int, Counts] = {}
        """The groups' totals of timeouts and refusals at the last query, for the same tenants."""
        self._new_failures: dict[int, Counter[str]] = {}
        """The increase of those totals since the last sample."""
        self._due_tenants: dict[int, None] = {}
        """The tenants that wait for their turn in a query, starting with the one that has waited longest."""
        self._queried_tenants: set[int] = set()
        """The tenants that have been queried since the last sample."""
        self._usage_task: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self._timer = self._loop.call_later(SAMPLE_EVERY_S, self._on_timer)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._usage_task is not None:
            self._usage_task.cancel()

    def watch(self, tenants: Iterable[int]) -> None:
        """Mark these tenants as being viewed."""
        for tenant in islice(tenants, VIEWED_TENANTS_MAX):
            self._viewed_until.pop(tenant, None)
            self._viewed_until[tenant] = self.sample_number + VIEWED_FOR_SAMPLES
        while len(self._viewed_until) > VIEWED_TENANTS_MAX:
            del self._viewed_until[next(iter(self._viewed_until))]

    async def view_usage(self, tenants: list[int]) -> None:
        """Mark these tenants as being viewed, and fetch the quota usage of those for which it may not be current."""
        new = [
            tenant
            for tenant in tenants[:VIEWED_TENANTS_MAX]
            if tenant not in self._queried_tenants or tenant not in self._quota_usage
        ]
        self.watch(tenants)
        if new:
            self._queried_tenants.update(new)
            await self._refresh_usage(new)

    def history(self, tenant: int) -> History:
        return self._histories.get(tenant) or History(self._last_dropped_sample)

    def used(self, tenant: int) -> Amounts | None:
        """Return the tenant's last known numbers of holds, waiters and sessions, or None if they are unknown."""
        stats = self._quota_usage.get(tenant)
        return None if stats is None else stats.used

    def held_quota(self, tenant: int) -> int | None:
        """Return the tenant's last known use of the quota ``held``, or None if it is unknown."""
        stats = self._quota_usage.get(tenant)
        return None if stats is None else stats.held_quota

    def _on_timer(self) -> None:
        self._timer = self._loop.call_later(SAMPLE_EVERY_S, self._on_timer)
        self.sample()

    def sample(self) -> None:
        """Add a sample to the charts of active tenants, and start fetching their quota usage from the nodes."""
        self.sample_number += 1
        self.on_sample()
        for tenant in [tenant for tenant, until in self._viewed_until.items() if until <= self.sample_number]:
            del self._viewed_until[tenant]
            if tenant not in self._histories:
                self._forget_usage(tenant)
        tracked = set(self._histories)
        for tenant, counts in self._changes().items():
            self._record_sample(tenant, counts)
        self._new_failures.clear()
        self._queried_tenants.clear()
        is_full_query = self.sample_number % FULL_QUERY_EVERY == 0
        self._due_tenants |= dict.fromkeys(self._viewed_until)
        self._due_tenants |= dict.fromkeys(self._histories if is_full_query else self._histories.keys() - tracked)
        if self._due_tenants and (self._usage_task is None or self._usage_task.done()):
            self._start_query()

    def _start_query(self) -> None:
        tenants = list(islice(self._due_tenants, self._query_limit()))
        for tenant in tenants:
            del self._due_tenants[tenant]
        self._queried_tenants.update(tenants)
        self._usage_task = asyncio.create_task(self._refresh_usage(tenants), name="tenants' usage")

    def _changes(self) -> dict[int, Counts]:
        """Return the operation counts since the last sample, for each tenant whose counts or usage have changed."""
        active = set(self._counts)
        self._forget_deleted(active)
        changes: dict[int, Counts] = {}
        for tenant in self._histories.keys() | self._viewed_until.keys():
            history = self._histories.get(tenant)
            if history is None or history.used != self.used(tenant) or tenant in self._new_failures:
                changes[tenant] = {}
            if counts := self._take_counts(tenant):
                changes[tenant] = counts
        # Checking 10,000 tenants at once would delay requests.
        if len(active) <= UNTRACKED_PER_SAMPLE:
            changes |= {tenant: counts for tenant in active if (counts := self._take_counts(tenant))}
        else:
            others = list(islice(self._unchecked_tenants, UNTRACKED_PER_SAMPLE))
            if not others:
                self._unchecked_tenants = iter(active)
            # It is unknown when these tenants sent their requests, so record no counts.
            changes |= {tenant: {} for tenant in others if self._take_counts(tenant)}
        return changes

    def _take_counts(self, tenant: int) -> Counts | None:
        """Return the tenant's operation counts since the previous call, or None if there were no operations."""
        counts = self._counts.get(tenant)
        if counts is None:
            return None
        before = self._previous_counts.get(tenant, {})
        if counts == before:
            return None
        self._previous_counts[tenant] = dict(counts)
        return dict(Counter(counts) - Counter(before))

    def _forget_deleted(self, active: set[int]) -> None:
        for deleted in self._previous_counts.keys() - active:
            del self._previous_counts[deleted]
            self._histories.pop(deleted, None)
            self._forget_usage(deleted)

    def _forget_usage(self, tenant: int) -> None:
        self._quota_usage.pop(tenant, None)
        self._failure_totals.pop(tenant, None)
        self._due_tenants.pop(tenant, None)

    def _record_sample(self, tenant: int, counts: Counts) -> None:
        history = self._histories.pop(tenant, None)
        if history is None:
            history = History(self._last_dropped_sample)
            if len(self._histories) >= TENANTS_KEPT:
                self._last_dropped_sample = self.sample_number
                idlest = next(iter(self._histories))
                if self._histories[idlest].last_sample >= self.sample_number - 1 and tenant not in self._viewed_until:
                    return  # All tracked tenants are active, so evicting one would only cause churn.
                del self._histories[idlest]
                if idlest not in self._viewed_until:
                    self._forget_usage(idlest)
        history.add(self.sample_number, counts, self._new_failures.get(tenant, {}), self.used(tenant))
        self._histories[tenant] = history

    async def _refresh_usage(self, tenants: list[int]) -> None:
        stats = await self._fetch_usage(tenants)
        for tenant in tenants:
            if tenant in stats:
                self._quota_usage[tenant] = stats[tenant]
                self._record_failures(tenant, Counter(stats[tenant].failures))
            else:
                self._quota_usage.pop(tenant, None)

    def _record_failures(self, tenant: int, totals: Counter[str]) -> None:
        """Keep the increase in the tenant's failure counts for the next sample, and poll it more often if they rose."""
        # It is unknown when the failures before the first query occurred, unless the tenant is new.
        before = Counter(self._failure_totals.get(tenant, {} if self._is_new(tenant) else totals))
        self._failure_totals[tenant] = dict(before | totals)  # A lagging replica may report lower totals.
        if added := totals - before:
            self._new_failures.setdefault(tenant, Counter()).update(added)
            self.watch([tenant])


class RouterCounts(Mapping[int, Mapping[str, int]]):
    """This router's running totals of admitted and refused operations, by tenant."""

    def __init__(self, limiter: RateLimiter, directory: Directory) -> None:
        self._limiter = limiter
        self._directory = directory

    def __getitem__(self, tenant: int) -> Counts:
        if tenant not in self._limiter.counts and tenant not in self._directory.meters.tenants:
            raise KeyError(tenant)
        admitted = self._limiter.counts.get(tenant, {}).get(ADMITTED, 0)
        return {ADMITTED: admitted, **self._directory.meters.refusals(tenant)}

    def __iter__(self) -> Iterator[int]:
        return iter(self._limiter.counts.keys() | self._directory.meters.tenants.keys())

    def __len__(self) -> int:
        return sum(1 for _ in self)
