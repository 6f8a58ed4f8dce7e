"""The recent request rates and quota usage of each tenant on this router, for the console's live charts.

Rates come from the same counters as the metrics. Quota usage comes from the nodes. They are queried at every sample for
tenants that are being viewed in the console, and less often for all other active tenants.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final

from msgspec import Struct

from ..admission.limiter import OUTCOMES
from ..status import Amounts

EVERY_S: Final = 2.0
KEPT: Final = 150
"""The number of samples kept per tenant, which covers five minutes."""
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

Counts = tuple[int, ...]
"""The number of operations with each outcome, in the order of ``OUTCOMES``."""
_NONE: Final = (0,) * len(OUTCOMES)


class Sample(Struct, frozen=True, array_like=True):
    at: int
    """The sequence number of the sample. Samples without requests or changes in usage are omitted."""
    counts: Counts
    used: Amounts | None
    """The quota usage, or None if it is unknown because a group is not responding."""


class Activity:
    """Samples tenant activity. ``counts`` holds the running totals of operations by tenant and outcome, and ``usage``
    queries the nodes for quota usage."""

    def __init__(
        self,
        counts: Mapping[int, Mapping[str, int]],
        usage: Callable[[list[int]], Awaitable[dict[int, Amounts]]],
    ) -> None:
        self._counts = counts
        self._usage = usage
        self._loop = asyncio.get_running_loop()
        self.now = 0
        """The sequence number of the latest sample."""
        self._before: dict[int, Counts] = {}
        self._others: Iterator[int] = iter(())
        """The tenants that remain to be checked for activity. Some of them are checked each time a sample is taken."""
        self._samples: dict[int, deque[Sample]] = {}
        """The samples of each tenant, starting with the tenant that has been idle the longest."""
        self._watched: dict[int, int] = {}
        """The tenants that are being viewed in the console, each with the sample number at which it stops counting as
        viewed. The earliest comes first."""
        self._used: dict[int, Amounts] = {}
        """The quota usage of the tenants that have samples or are being viewed."""
        self._asking: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self._timer = self._loop.call_later(EVERY_S, self._sample_on)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._asking is not None:
            self._asking.cancel()

    async def watch(self, tenants: Iterable[int]) -> None:
        """Mark these tenants as being viewed, and fetch the quota usage of those that were not marked already."""
        new = []
        for tenant in islice(tenants, WATCHED_MAX):
            if self._watched.pop(tenant, None) is None:
                new.append(tenant)
            self._watched[tenant] = self.now + WATCHED
        while len(self._watched) > WATCHED_MAX:
            del self._watched[next(iter(self._watched))]
        if new:
            await self._ask(new)

    def of(self, tenant: int) -> list[Sample]:
        return list(self._samples.get(tenant, ()))

    def used(self, tenant: int) -> Amounts | None:
        return self._used.get(tenant)

    def _sample_on(self) -> None:
        self._timer = self._loop.call_later(EVERY_S, self._sample_on)
        self.sample()

    def sample(self) -> None:
        self.now += 1
        for tenant in [tenant for tenant, until in self._watched.items() if until <= self.now]:
            del self._watched[tenant]
            if tenant not in self._samples:
                self._used.pop(tenant, None)
        for tenant, counts in self._changes().items():
            self._note(tenant, counts)
        if self._asking is None or self._asking.done():
            asked = self._watched.keys() | (self._samples.keys() if self.now % ALL_EVERY == 0 else ())
            if asked:
                self._asking = asyncio.create_task(self._ask(list(asked)), name="tenants' usage")

    def _changes(self) -> dict[int, Counts]:
        """Return the operation counts since the last sample, for each tenant whose counts or usage have changed."""
        if len(self._before) > len(self._counts):
            self._forget_deleted()
        found = {}
        for tenant in self._samples.keys() | self._watched.keys():
            samples = self._samples.get(tenant)
            if samples is None or samples[-1].used != self._used.get(tenant):
                found[tenant] = _NONE
            if asked := self._asked(tenant):
                found[tenant] = asked
        # Checking 10,000 tenants at once would delay requests.
        if len(self._counts) <= OTHERS_LOOKED_AT:
            found |= {tenant: asked for tenant in self._counts if (asked := self._asked(tenant))}
        else:
            others = list(islice(self._others, OTHERS_LOOKED_AT))
            if not others:
                self._others = iter(list(self._counts))
            # It is unknown when these tenants sent their requests, so record no counts.
            found |= {tenant: _NONE for tenant in others if self._asked(tenant)}
        return found

    def _asked(self, tenant: int) -> Counts | None:
        """Return the tenant's operation counts since the previous call, or None if there were no operations."""
        counts = self._counts.get(tenant)
        if counts is None:
            return None
        now, before = tuple(counts.values()), self._before.get(tenant, _NONE)
        if now == before:
            return None
        self._before[tenant] = now
        return tuple(new - old for new, old in zip(now, before, strict=True))

    def _forget_deleted(self) -> None:
        for deleted in self._before.keys() - self._counts.keys():
            del self._before[deleted]
            self._samples.pop(deleted, None)
            self._used.pop(deleted, None)

    def _note(self, tenant: int, counts: Counts) -> None:
        samples = self._samples.pop(tenant, None)
        if samples is None:
            samples = deque(maxlen=KEPT)
            if len(self._samples) >= TENANTS_KEPT:
                idlest = next(iter(self._samples))
                if self._samples[idlest][-1].at >= self.now - 1 and tenant not in self._watched:
                    return  # All tracked tenants are active, so evicting one would only cause churn.
                del self._samples[idlest]
                if idlest not in self._watched:
                    self._used.pop(idlest, None)
        samples.append(Sample(self.now, counts, self._used.get(tenant)))
        self._samples[tenant] = samples

    async def _ask(self, tenants: list[int]) -> None:
        found = await self._usage(tenants)
        for tenant in tenants:
            if tenant in found:
                self._used[tenant] = found[tenant]
            else:
                self._used.pop(tenant, None)
