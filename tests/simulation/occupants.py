"""Further tenants that keep a part of their tight quotas in use, while the operator changes those quotas.

Only the logs check these tenants. After the faults, each must get what it wants unless a total is nearly used up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import cache, partial
from itertools import count
from typing import TYPE_CHECKING

import holdfast
from holdfast_common.protocol.frames import MEMORY
from holdfast_common.protocol.limits import SLOTS
from holdfast_common.protocol.names import slot_of
from tests.simulation.processes import ClientMachine, forever_connect
from tests.simulation.totals import RESOURCES, REST_S
from tests.simulation.workload import TROUBLE

if TYPE_CHECKING:
    from tests.simulation.logs import Logs
    from tests.simulation.loop import Process
    from tests.simulation.operators import Operator
    from tests.simulation.plan import Occupancy
    from tests.simulation.provisioning import Provisioning

USED_SLOTS = range(0, SLOTS, SLOTS // 8)
"""The slots of all their names. Held locks pin so few that a pool can still grow."""
TTL_S = 10.0
LOOK_S = 0.25
AGAIN_S = 0.5


@cache
def _tag_in(tenant: int, slot: int) -> str:
    return next(tag for number in count() if slot_of(tenant, tag := f"{{{number}}}") == slot)


class Occupant:
    def __init__(self, machine: ClientMachine, occupancy: Occupancy, logs: Logs) -> None:
        self.machine = machine
        self._world = machine.world
        self._occupancy = occupancy
        self._logs = logs
        self._wanted = {name: round(occupancy.use * total) for name, total in self._quotas(1.0).items()}
        self._number = 0
        self._held: dict[int, tuple[int, asyncio.Event]] = {}
        """The slot of each holder's lock, and the event that makes it release the lock."""
        self._resigned: set[int] = set()
        """The holders that have stopped asking, because a total is nearly used up."""
        self._error = 0.0, ""
        """The time and the text of the last error after which a call was repeated."""
        self._is_administered = False
        self.is_calm = False
        """Whether the faults are over, after which the usage stays constant."""

    def _quotas(self, factor: float) -> dict[str, int]:
        return {name: round(factor * total) for name, total in zip(RESOURCES, self._occupancy.totals, strict=True)}

    async def administer(self, operator: Operator, provisioning: Provisioning) -> None:
        """Create the tenant, start its application, and change its quotas."""
        occupancy, tenant = self._occupancy, self.machine.host
        await asyncio.sleep(occupancy.at - self._world.now)
        self.machine.key = await provisioning.create_tenant(tenant, occupancy.pool, self._quotas(1.0))
        self.start(self._logs)
        for after_s, factor in occupancy.quota_changes:
            await asyncio.sleep(after_s)
            await operator.insist({"type": "tenant.set", "tenant": tenant, "quotas": self._quotas(factor)})
            self._world.count("state: quotas changed")
        self._is_administered = True

    def start(self, logs: Logs) -> None:
        """Start the application in the cluster whose entries ``logs`` sees."""
        self._logs, self._held, self._resigned = logs, {}, set()
        process = self.machine.boot()
        process.spawn(self._main(process), "main")

    def unserved(self) -> str:
        """Return what the tenant still waits for, or an empty string."""
        at, error = self._error
        if not self._is_administered:
            return f"{self.machine.host} has not been created, or its quotas not changed"
        if len(self._held) + len(self._resigned) < self._wanted["held"] or self._world.now < at + REST_S:
            return f"{self.machine.host} has {len(self._held)} of {self._wanted['held']} locks, after {error}"
        return ""

    async def _main(self, process: Process) -> None:
        client = await forever_connect(self.machine, process)
        self._number = client._transport.core.tenant
        # Shares come to rest only once refused callers stop asking, so these must see their refusals.
        client._transport.core.waits_out_full_queues = False
        for holder in range(self._wanted["held"]):
            process.spawn(self._keep(client, holder), f"holder {holder}")
        while True:
            await asyncio.sleep(LOOK_S)
            slots, churn = self._open_slots(), 0.0 if self.is_calm else self._occupancy.churn
            for slot, release in self._held.values():
                if slot not in slots or self.machine.chance.random() < churn:
                    release.set()

    def _open_slots(self) -> list[int]:
        """Return the slots in which to hold locks. Unless slots split, a drain needs the holders to leave."""
        pool = self._occupancy.pool
        drained, slots = self._logs.membership.layout.pools[pool].drained_groups, self._logs.pools.slots[pool]
        return [slot for slot in USED_SLOTS if slots.splits or slots.placement.owners[slot] not in drained]

    async def _keep(self, client: holdfast.Client, holder: int) -> None:
        await self._repeat(partial(self._hold, client, holder))
        self._resigned.add(holder)

    async def _repeat(self, work: Callable[[], Awaitable[None]]) -> None:
        """Repeat the work until the faults are over and a total that is nearly used up refuses it."""
        while True:
            try:
                await work()
            except TROUBLE as error:
                if isinstance(error, holdfast.QuotaExceeded):
                    self._world.count(f"state: refused by the quota of {error.which}")
                    is_final = self.is_calm and self._is_administered and error.which != MEMORY
                    if is_final and self._logs.totals.is_nearly_full(self._number, error.which):
                        return
                self._error = self._world.now, repr(error)
                await asyncio.sleep(AGAIN_S * self.machine.chance.uniform(0.5, 1.5))

    async def _hold(self, client: holdfast.Client, holder: int) -> None:
        """Hold a lock until it is to be released. The first holders use a session, and the last ones get a waiter."""
        while not (slots := self._open_slots()):
            await asyncio.sleep(LOOK_S)
        slot, release = self.machine.chance.choice(slots), asyncio.Event()
        name = f"{_tag_in(self._number, slot)} of holder {holder}"
        async with AsyncExitStack() as stack:
            if holder < self._wanted["sessions"]:
                session = await stack.enter_async_context(client.session(ttl=TTL_S))
                await stack.enter_async_context(session.lock(name))
            else:
                await stack.enter_async_context(client.lock(name, ttl=TTL_S))
            if self._wanted["held"] - holder <= self._wanted["waiters"]:
                stack.callback(asyncio.create_task(self._repeat(partial(_wait, client, name))).cancel)
            self._held[holder] = slot, release
            stack.callback(self._held.pop, holder)
            await release.wait()


async def _wait(client: holdfast.Client, name: str) -> None:
    async with client.lock(name, ttl=TTL_S):
        await asyncio.sleep(AGAIN_S)  # Its holder has lost the lock.
