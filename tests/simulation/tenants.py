"""Runs a plan's pools and further tenants, and checks at the end that all are served and their shares are at rest.

After the faults, usage stays constant. Each tenant must get what it wants, unless three quarters of a total are in use.
All shares must be confirmed, and then no usage report or share may be written to any log.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING

from holdfast_common.protocol.tenants import DEFAULT_POOL
from tests.simulation.failures import NoProgress
from tests.simulation.limited_jobs import JobTenant
from tests.simulation.occupants import Occupant
from tests.simulation.processes import ClientMachine
from tests.simulation.provisioning import Provisioning

if TYPE_CHECKING:
    from tests.simulation.logs import Logs
    from tests.simulation.operators import Operator
    from tests.simulation.plan import Plan
    from tests.simulation.processes import RouterMachine
    from tests.simulation.strays import Stray

RULE = "quota shares come to rest"
PATIENCE_S = 25.0
LOOK_S = 0.1


class Tenants:
    def __init__(self, plan: Plan, operator: Operator, logs: Logs, routers: list[RouterMachine]) -> None:
        world = self._world = operator.machine.world
        self._plan = plan
        self._operator = operator
        self._logs = logs
        self._provisioning = Provisioning(world, operator, logs, routers)
        self._occupants = [
            Occupant(ClientMachine(world, f"occupant{number}", routers, ""), occupancy, logs)
            for number, occupancy in enumerate(plan.occupants, start=1)
        ]
        self._job_tenants = [
            JobTenant(f"jobs{number}", job, operator, routers) for number, job in enumerate(plan.limited_jobs, start=1)
        ]
        self.is_busy = False
        """Whether a pool or a tenant has yet to be created, a quota to be changed, or a limited job to be called."""

    def start(self, own: Sequence[ClientMachine], neighbour: ClientMachine, stray: Stray | None) -> None:
        """Begin to create pools and tenants. ``own`` are the machines that use the key of the applications' tenant."""
        if self._plan.pools or self._occupants or self._job_tenants:
            self.is_busy = True
            self._operator.spawn(self._provision(own, neighbour, stray), "provisioning")

    async def _provision(self, own: Sequence[ClientMachine], neighbour: ClientMachine, stray: Stray | None) -> None:
        plan, provisioning = self._plan, self._provisioning
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(provisioning.create_pools(plan.pools))
            if plan.home != DEFAULT_POOL:  # The cluster was formed without tenants, so these get the usual numbers.
                key = await provisioning.create_tenant("default", plan.home, {"held": plan.total} if plan.total else {})
                for machine in own:
                    machine.key = key
                neighbour.key = await provisioning.create_tenant("neighbour", plan.home, {})
            for occupant in self._occupants:
                tasks.create_task(occupant.administer(self._operator, provisioning))
            for tenant in self._job_tenants:
                tasks.create_task(tenant.run(provisioning, plan.home))
            for pool in range(len(plan.pools) + 1):
                await provisioning.await_pool(pool)
            if stray is not None:
                await stray.visit(self._operator.machine.key)
        self.is_busy = False

    def calm_down(self) -> None:
        for occupant in self._occupants:
            occupant.is_calm = True

    def stop(self) -> None:
        for occupant in self._occupants:
            occupant.machine.kill()

    def restart(self, logs: Logs) -> None:
        """Start the stopped applications in a restored cluster."""
        self._logs = logs
        for occupant in self._occupants:
            occupant.start(logs)

    def check(self) -> None:
        """Wait until every occupant has what it can get, and no report or share is written any more."""
        if not self._occupants:
            return
        world, totals = self._world, self._logs.totals
        deadline = world.now + PATIENCE_S
        while why := "; ".join(filter(None, (*(each.unserved() for each in self._occupants), totals.restless()))):
            if world.now >= deadline:
                raise NoProgress(RULE, f"after {PATIENCE_S:g} s, {why}")
            world.run(world.now + LOOK_S)
        world.count("state: shares at rest")
