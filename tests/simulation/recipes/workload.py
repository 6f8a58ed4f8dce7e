"""Dispatches each step to its recipe, and runs the recipes' final checks after the faults."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import holdfast
from tests.simulation.failures import NoProgress
from tests.simulation.loop import Process
from tests.simulation.plan import Plan, Step
from tests.simulation.processes import forever_connect
from tests.simulation.recipes.billing import Billing
from tests.simulation.recipes.claims import Claims
from tests.simulation.recipes.elections import Elections
from tests.simulation.recipes.gates import Gates
from tests.simulation.recipes.lock_sets import LockSets
from tests.simulation.recipes.once import Jobs
from tests.simulation.recipes.program import Program, Recipe
from tests.simulation.recipes.trees import Trees
from tests.simulation.recipes.watches import Watches
from tests.simulation.tunnels import TunnelMachine
from tests.simulation.watch import Watch
from tests.simulation.workload import TROUBLE, Applier, SdkWorker, Worker

RECIPES: dict[str, type[Recipe]] = {
    "claims": Claims, "lock_all": LockSets, "election": Elections, "tree": Trees, "gate": Gates, "once": Jobs,
    "usage": Billing, "watches": Watches,
}  # fmt: skip
AGAIN_S = 0.2


class Recipes:
    def __init__(self, watch: Watch, plan: Plan) -> None:
        self._world = watch.world
        self._recipes = {name: kind(watch, plan) for name, kind in RECIPES.items() if name in plan.recipes}
        self._programs: list[Program] = []
        self._unchecked = ""
        """The recipe whose last checks are under way, with their last error."""

    async def with_sdk(self, application: Applier, process: Process) -> Callable[[str], Worker]:
        client = await forever_connect(application.machine, process)
        session, program = client.session(ttl=2.0), Program(application, process, client)
        self._programs.append(program)
        return lambda who: _Worker(self._recipes, program, who, SdkWorker(application, client, session, process, who))

    def check_when_calm(self, limit_s: float) -> None:
        """Run the final checks in the oldest running program, which has experienced the most faults."""
        world = self._world
        program = next((each for each in self._programs if each.is_running), None)
        if program is None:
            return
        for name in self._recipes:
            self._unchecked = name
            program.process.spawn(self._check(name, program), name)
            if not world.run(world.now + limit_s, lambda: not self._unchecked):
                raise NoProgress(
                    f"the last checks of {name} finish", f"still waiting after {limit_s:g} s: {self._unchecked}"
                )

    async def _check(self, name: str, program: Program) -> None:
        recipe = self._recipes[name]
        self._world.note(f"{program.process.name} makes the last checks of {name}")
        while True:
            try:
                await recipe.when_calm(program)
                recipe.reached(f"{name} checked after the faults")
                break
            except TROUBLE as error:
                if isinstance(error, holdfast.QuotaExceeded) and recipe.plan.total:
                    recipe.reached("no quota for the last checks")  # marks may fill it for good
                    break
                self._unchecked = f"{name}, after {error!r}"
                await asyncio.sleep(AGAIN_S)
        self._unchecked = ""


class _Worker:
    def __init__(self, recipes: dict[str, Recipe], program: Program, who: str, ordinary: Worker) -> None:
        self._recipes = recipes
        self._program = program
        self._who = who
        self._ordinary = ordinary

    async def do(self, step: Step, number: int) -> None:
        if not step.recipe:
            await self._ordinary.do(step, number)
            return
        recipe, program = self._recipes[step.recipe], self._program.named(f"{self._who}.{number}")
        recipe.world.note(f"{program.who} {step}")
        recipe.watch.call()
        if isinstance(program.application.machine, TunnelMachine):
            recipe.reached("recipe through an agent")
        patience = asyncio.timeout(step.patience)
        try:
            async with patience:
                await getattr(recipe, step.what)(program, step)
        except TROUBLE as error:
            recipe.world.note(f"{program.who} gets {error!r}")
            recipe.world.count(f"outcome: {type(error).__name__}")
        except TimeoutError:
            if not patience.expired():
                raise
            recipe.world.note(f"{program.who} is cancelled")
            recipe.reached("recipe cancelled")
