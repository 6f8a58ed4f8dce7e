"""Polls the tenants' use of their quotas, for the operator's gauges."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable
from itertools import islice
from typing import Final

from .meta.directory import Directory
from .status import Amounts, ClusterStatus

CHECK_S: Final = 2.0
POLL_S: Final = 10.0
"""The interval between two polls. A poll starts sooner when a further tenant has called this router."""
ROUTERS_PER_INTERVAL: Final = 10
"""The number of routers above which the intervals grow, so that the load on the nodes does not."""
NAMED_TENANTS_MAX: Final = 512
"""The number of tenants for which replicas are asked while a group has no ready leader to list the tenants in use."""


class QuotaUse:
    """The last known use of the quotas ``held``, ``waiters`` and ``sessions``.

    ``callers`` has the tenants that have called this router.
    """

    def __init__(self, directory: Directory, status: ClusterStatus, callers: Collection[int]) -> None:
        self._directory = directory
        self._status = status
        self._callers = callers
        self._used: dict[int, Amounts] = {}
        self._task = asyncio.create_task(self._run(), name="tenants' usage")

    def of(self, tenant: int) -> Amounts | None:
        """Return a tenant's use, or None while one of its groups does not respond."""
        return self._used.get(tenant)

    def tenants(self) -> Iterable[int]:
        """Return the tenants that use a quota or have called this router. Any thread may call this."""
        return self._used

    async def _run(self) -> None:
        callers, waited_s = 0, POLL_S
        while True:
            await asyncio.sleep(CHECK_S * max(self._directory.routers / ROUTERS_PER_INTERVAL, 1))
            waited_s += CHECK_S
            # An unconfirmed directory may list outdated groups. A new caller's metrics should appear at once.
            if self._directory.is_confirmed and (waited_s >= POLL_S or len(self._callers) > callers):
                waited_s = 0.0
                pools = await asyncio.gather(*(self._poll(pool.number, pool.groups) for pool in self._directory.pools))
                self._used = {tenant: used for pool in pools for tenant, used in pool.items()}
            # Between polls, follow the number down, so that a tenant that comes after another has left is noticed.
            callers = len(self._callers) if not waited_s else min(callers, len(self._callers))

    async def _poll(self, pool: int, groups: Collection[int]) -> dict[int, Amounts]:
        """Query one pool, so that its outage hides only its own tenants."""
        tenants = self._directory.tenants
        callers = [number for number in self._callers if number in tenants and tenants[number].pool == pool]
        in_use = await self._status.usage_of_all(groups)
        if in_use is not None:
            return dict.fromkeys(callers, (0, 0, 0)) | in_use
        named = await self._status.usage(list(islice(callers, NAMED_TENANTS_MAX)), groups) if callers else {}
        return {tenant: (stats.held_quota, *stats.used[1:]) for tenant, stats in named.items()}

    async def close(self) -> None:
        self._task.cancel()
        await asyncio.wait([self._task])
