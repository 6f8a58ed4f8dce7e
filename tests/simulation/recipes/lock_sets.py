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

    async def skip(self, program: Program, step: Step) -> list[str]:
        """Hold the names that are free, and return them."""
        shared, wait, held = step.number == 3, 0 if step.flag else None, []
        locks = program.client.lock_all(
            step.names, ttl=step.ttl, wait=wait, shared=shared, skip_held=True, metadata=program.who
        )

        async def body(*asks: Ask) -> None:
            held.extend(ask.lock.name for ask in asks)
            if not set(held) <= set(step.names):
                self.watch.violate("skip_held takes the free names", f"{program.who} has {held} of {step.names}")
            if len(held) < len(step.names):
                self.reached("held name skipped")
            await program.stay(step)

        await self.under(program, locks, body, shared=shared)
        return held

    async def _skip_only_held(self, program: Program) -> None:
        async def skip_beside(ask: Ask) -> None:
            caller = self.another(program)
            free = f"name of {caller.who}"
            held = await self.skip(caller, Step("skip", "", ttl=30.0, names=(ask.lock.name, free)))
            if held != [free] and ask.lock.held:
                self.watch.violate("skip_held takes the free names", f"{caller.who} has {held} instead of {free!r}")

        await self.under(program, program.client.lock_all(CONTENDED[:1], metadata=program.who), skip_beside)

    async def when_calm(self, program: Program) -> None:
        """Lock the same names in different orders, with no steal, fault or timeout that could break a deadlock."""
        orders = (CONTENDED, CONTENDED[::-1], CONTENDED[1:] + CONTENDED[:1])
        calls = [self.hold(self.another(program), Step("hold", "", ttl=30.0, names=names)) for names in orders]
        for failure in await asyncio.gather(*calls, return_exceptions=True):
            if failure is not None:
                raise failure
        await self._skip_only_held(self.another(program))
