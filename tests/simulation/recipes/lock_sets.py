"""Callers of ``lock_all`` that name their locks in any order. A deadlock shows as a call that never returns."""

from __future__ import annotations

import asyncio

from tests.simulation.plan import CONTENDED, Step
from tests.simulation.recipes.program import Program, Recipe
from tests.simulation.watch import Ask


class LockSets(Recipe):
    async def hold(self, program: Program, step: Step) -> None:
        shared = step.number == 3
        locks = program.client.lock_all(step.names, ttl=step.ttl, wait=step.wait, shared=shared, metadata=program.who)

        async def body(*asks: Ask) -> None:
            held = sorted(ask.lock.name for ask in asks)
            if held != sorted(step.names):
                self.watch.violate("lock_all holds all", f"{program.who} has {held} of {step.names}")
            if len({self.watch.group_of(name) for name in held}) > 1:
                self.reached("locks of several groups held together")
            await program.stay(step)
            if step.number == 2 and locks.held:
                await locks.renew()

        await self.under(program, locks, body, shared=shared)

    async def when_calm(self, program: Program) -> None:
        """Lock the same names in different orders, with no steal, fault or timeout that could break a deadlock."""
        orders = (CONTENDED, CONTENDED[::-1], CONTENDED[1:] + CONTENDED[:1])
        calls = [self.hold(self.another(program), Step("hold", "", ttl=30.0, names=names)) for names in orders]
        for failure in await asyncio.gather(*calls, return_exceptions=True):
            if failure is not None:
                raise failure
