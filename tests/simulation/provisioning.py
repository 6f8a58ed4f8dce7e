"""The operator's commands that create pools and tenants during the faults."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING

from holdfast_common.protocol.security.api_keys import split_key
from holdfast_common.protocol.tenants import DEFAULT_POOL, DEFAULT_POOL_NAME

if TYPE_CHECKING:
    from tests.simulation.logs import Logs
    from tests.simulation.operators import Operator
    from tests.simulation.plan import Pool
    from tests.simulation.processes import RouterMachine
    from tests.simulation.world import World

LOOK_S = 0.05


def pool_name(number: int) -> str:
    return DEFAULT_POOL_NAME if number == DEFAULT_POOL else f"pool{number}"


class Provisioning:
    def __init__(self, world: World, operator: Operator, logs: Logs, routers: Sequence[RouterMachine]) -> None:
        self._world = world
        self._operator = operator
        self._pools = logs.pools
        self._routers = routers

    async def create_pools(self, pools: Sequence[Pool]) -> None:
        """Create each pool when it is due, whether the one before it is ready or not."""
        for number, pool in enumerate(pools, start=1):
            await asyncio.sleep(pool.at - self._world.now)
            request = {"type": "pool.create", "name": pool_name(number), "groups": pool.groups}
            await self._operator.insist(request, unless="conflict")  # An earlier attempt may have succeeded.

    async def await_pool(self, number: int) -> None:
        while number not in self._pools.slots:
            await asyncio.sleep(LOOK_S)

    async def create_tenant(self, tenant: str, pool: int, quotas: dict[str, int]) -> str:
        """Create a tenant as soon as its pool has a table, and return a key that all running routers know."""
        await self.await_pool(pool)
        request = {"type": "tenant.create", "id": tenant, "plan": "unlimited", "quotas": quotas}
        if pool != DEFAULT_POOL:
            request["pool"] = pool_name(pool)
        insist, another_key = self._operator.insist, {"type": "key.create", "tenant": tenant, "role": "admin"}
        # A conflict means that the pool is not ready yet, or that the response with the first key was lost.
        while not (made := await insist(request, unless="conflict") or await insist(another_key, unless="not-found")):
            await asyncio.sleep(LOOK_S)
        key: str = made["api_key"]
        key_id, _ = split_key(key)
        while any(each.running and not (each.router and each.router.directory.key(key_id)) for each in self._routers):
            await asyncio.sleep(LOOK_S)
        self._world.count("state: tenant created" if pool == DEFAULT_POOL else "state: tenant created in a pool")
        return key
