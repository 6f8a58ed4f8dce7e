"""The recent request rates and quota usage of each tenant on this router, for the console's live charts.

Rates come from the same counters as the metrics. Quota usage, timeouts and the groups' refusals come from the nodes.
They are queried at every sample for tenants that are being viewed in the console or whose operations fail, and less
often for all other active tenants.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final

from ..admission.limiter import ADMITTED, RateLimiter
from ..meta.directory import Directory
from ..status import Amounts, GroupFigures
from .history import EVERY_S, History

TENANTS_KEPT: Final = 512
"""The maximum number of tenants whose samples are kept. Beyond it, a tenant's samples are kept only while the tenant is
being viewed in the console."""
OTHERS_LOOKED_AT: Final = 500
"""The number of tenants with no stored samples that are checked for new activity each time a sample is taken."""
WATCHED: Final = 15
"""The number of samples for which a tenant counts as being viewed after a console request."""
WATCHED_MAX: Final = 1000
ALL_EVERY: Final = 5
"""The interval, in samples, at which the nodes are queried for the quota usage of all tenants with stored samples."""

Counts = dict[str, int]
"""The number of operations with each outcome."""


class Activity:
    """Samples tenant activity. ``counts`` holds the running totals of operations by tenant and outcome, and ``usage``
    queries the nodes. ``is_new`` returns whether a tenant was created moments ago."""

    def __init__(
        self,
        counts: Mapping[int, Mapping[str, int]],
        usage: Callable[[list[int]], Awaitable[dict[int, GroupFigures]]],
        is_new: Callable[[int], bool],
    ) -> None:
        self._counts = counts
        self._usage = usage
        self._is_new = is_new
        self._loop = asyncio.get_running_loop()
        self.now = 0
        """The sequence number of the latest sample."""
        self.on_sample: Callable[[], None] = lambda: None
        self._before: dict[int, Counts] = {}
        self._others: Iterator[int] = iter(())
        """The tenants that remain to be checked for activity. Some of them are checked each time a sample is taken."""
        self._samples: dict[int, History] = {}
        """The samples of each tenant, starting with the tenant that has been idle the longest."""
        self._dropped_at = 0
        """The latest sample at which the operations of some tenant were discarded for lack of room."""
        self._watched: dict[int, int] = {}
        """The tenants that are being viewed in the console, each with the sample number at which it stops counting as
        viewed. The earliest comes first."""
        self._used: dict[int, Amounts] = {}
        """The quota usage of the tenants that have samples or are being viewed."""
        self._failures: dict[int, Counts] = {}
        """The groups' totals of timeouts and refusals at the last query, for the same tenants."""
        self._failed: dict[int, Counter[str]] = {}
        """The increase of those totals since the last sample."""
        self._asking: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self._timer = self._loop.call_later(EVERY_S, self._sample_on)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._asking is not None:
            self._asking.cancel()

    def watch(self, tenants: Iterable[int]) -> None:
        """Mark these tenants as being viewed."""
        for tenant in islice(tenants, WATCHED_MAX):
            self._watched.pop(tenant, None)
            self._watched[tenant] = self.now + WATCHED
        while len(self._watched) > WATCHED_MAX:
            del self._watched[next(iter(self._watched))]

    async def watch_usage(self, tenants: list[int]) -> None:
        """Mark these tenants as being viewed, and fetch the quota usage of those for which it may not be current."""
        new = [tenant for tenant in tenants[:WATCHED_MAX] if tenant not in self._watched or tenant not in self._used]
        self.watch(tenants)
        if new:
            await self._ask(new)

    def of(self, tenant: int) -> History:
        return self._samples.get(tenant) or History(self._dropped_at)

    def used(self, tenant: int) -> Amounts | None:
        return self._used.get(tenant)

    def _sample_on(self) -> None:
        self._timer = self._loop.call_later(EVERY_S, self._sample_on)
        self.sample()

    def sample(self) -> None:
        self.now += 1
        self.on_sample()
        for tenant in [tenant for tenant, until in self._watched.items() if until <= self.now]:
            del self._watched[tenant]
            if tenant not in self._samples:
                self._forget_usage(tenant)
        known = set(self._samples)
        for tenant, counts in self._changes().items():
            self._note(tenant, counts)
        self._failed.clear()
        if self._asking is None or self._asking.done():
            asked = self._watched.keys() | (
                self._samples.keys() if self.now % ALL_EVERY == 0 else self._samples.keys() - known
            )
            if asked:
                self._asking = asyncio.create_task(self._ask(list(asked)), name="tenants' usage")

    def _changes(self) -> dict[int, Counts]:
        """Return the operation counts since the last sample, for each tenant whose counts or usage have changed."""
        active = set(self._counts)
        self._forget_deleted(active)
        found: dict[int, Counts] = {}
        for tenant in self._samples.keys() | self._watched.keys():
            history = self._samples.get(tenant)
            if history is None or history.used != self._used.get(tenant) or tenant in self._failed:
                found[tenant] = {}
            if asked := self._asked(tenant):
                found[tenant] = asked
        # Checking 10,000 tenants at once would delay requests.
        if len(active) <= OTHERS_LOOKED_AT:
            found |= {tenant: asked for tenant in active if (asked := self._asked(tenant))}
        else:
            others = list(islice(self._others, OTHERS_LOOKED_AT))
            if not others:
                self._others = iter(active)
            # It is unknown when these tenants sent their requests, so record no counts.
            found |= {tenant: {} for tenant in others if self._asked(tenant)}
        return found

    def _asked(self, tenant: int) -> Counts | None:
        """Return the tenant's operation counts since the previous call, or None if there were no operations."""
        counts = self._counts.get(tenant)
        if counts is None:
            return None
        before = self._before.get(tenant, {})
        if counts == before:
            return None
        self._before[tenant] = dict(counts)
        return dict(Counter(counts) - Counter(before))

    def _forget_deleted(self, active: set[int]) -> None:
        for deleted in self._before.keys() - active:
            del self._before[deleted]
            self._samples.pop(deleted, None)
            self._forget_usage(deleted)

    def _forget_usage(self, tenant: int) -> None:
        self._used.pop(tenant, None)
        self._failures.pop(tenant, None)

    def _note(self, tenant: int, counts: Counts) -> None:
        history = self._samples.pop(tenant, None)
        if history is None:
            history = History(self._dropped_at)
            if len(self._samples) >= TENANTS_KEPT:
                self._dropped_at = self.now
                idlest = next(iter(self._samples))
                if self._samples[idlest].last >= self.now - 1 and tenant not in self._watched:
                    return  # All tracked tenants are active, so evicting one would only cause churn.
                del self._samples[idlest]
                if idlest not in self._watched:
                    self._forget_usage(idlest)
        history.add(self.now, counts, self._failed.get(tenant, {}), self._used.get(tenant))
        self._samples[tenant] = history

    async def _ask(self, tenants: list[int]) -> None:
        found = await self._usage(tenants)
        for tenant in tenants:
            if tenant in found:
                self._used[tenant] = found[tenant].used
                self._note_failures(tenant, Counter(found[tenant].failures))
            else:
                self._used.pop(tenant, None)

    def _note_failures(self, tenant: int, totals: Counter[str]) -> None:
        # It is unknown when the failures before the first query occurred, unless the tenant is new.
        before = Counter(self._failures.get(tenant, {} if self._is_new(tenant) else totals))
        self._failures[tenant] = dict(before | totals)  # A lagging replica may report lower totals.
        if added := totals - before:
            self._failed.setdefault(tenant, Counter()).update(added)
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
