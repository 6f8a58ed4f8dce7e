"""Helpers for the steps of all recipes, which apply the checks of ordinary locks and wait for conditions."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace

import holdfast
from holdfast_common.protocol.limits import WAIT_MS_MAX
from holdfast_common.protocol.security.lockid import LockID
from tests.simulation.checkpoints import SdkUser
from tests.simulation.failures import NoProgress
from tests.simulation.loop import Process
from tests.simulation.plan import Plan, Step
from tests.simulation.processes import TIMEOUT_S
from tests.simulation.watch import LATE_S, TENANT, Ask, Terms, Watch
from tests.simulation.workload import Applier

LOOK_S = 0.05
SOON_S = 12.0
"""The time within which an expected event must happen without faults. It allows for breaking dead clients' locks."""
OVERDUE_S = LATE_S + 2 * TIMEOUT_S
"""The time that a recipe may take beyond its wait, for one request before the acquire and one after it."""


@dataclass(frozen=True, slots=True)
class Part:
    """One of the locks that a recipe holds."""

    lock: holdfast.Lock
    name: str
    token: int

    @property
    def held(self) -> bool:
        return self.lock.held

    @property
    def id(self) -> str:
        return LockID(TENANT, self.name, self.token).text(self.lock._grant.transport.core.signing_key)

    def remaining(self) -> float:
        return self.lock.remaining()


@dataclass(frozen=True, slots=True)
class Program:
    """A client in its process. ``who`` names one call, and is the metadata of its locks."""

    application: Applier
    process: Process
    client: holdfast.Client
    who: str = ""

    @property
    def is_running(self) -> bool:
        return self.process.alive and not self.client._transport.core.closing

    def named(self, what: str) -> Program:
        return replace(self, who=f"{what}.{self.process.name}")

    async def stay(self, step: Step) -> None:
        await asyncio.sleep(0 if self.application.hurry else step.hold)


class Recipe:
    """A recipe's steps and checks, shared by all programs of a run. A step is a method that takes a program and a
    ``plan.Step``."""

    def __init__(self, watch: Watch, plan: Plan) -> None:
        self.watch = watch
        self.world = watch.world
        self.plan = plan
        self._calls = 0

    async def when_calm(self, program: Program) -> None:
        """Run the final checks after all faults and steps. They are restarted after an error from the service."""

    def another(self, program: Program) -> Program:
        """Return the program under a new name, for a call that is not a step of the plan."""
        self._calls += 1
        return program.named(f"{type(self).__name__}.{self._calls}")

    def reached(self, state: str) -> None:
        self.world.count(f"state: {state}")

    async def use_checkpoint(self, program: Program, step: Step, ask: Ask) -> None:
        if step.checkpoints:
            lock, is_exclusive = ask.lock.lock, ask.terms.mode == "exclusive"
            user = SdkUser(self.watch, program.application.machine, lock, is_exclusive=is_exclusive)
            await user.act(step.checkpoints)
            self.reached(f"checkpoint used by {step.recipe}")

    async def expect(self, condition: Callable[[], object], rule: str, text: str | Callable[[], str]) -> None:
        deadline = self.world.now + SOON_S
        while not condition():
            if self.world.now > deadline:
                why = text() if callable(text) else text
                self.world.violate(NoProgress(rule, f"after {SOON_S:g} s without faults {why}"))
            await asyncio.sleep(LOOK_S)

    async def under(
        self, program: Program, lock: holdfast.Lock, body: Callable[..., Awaitable[None]], *, shared: bool = False
    ) -> None:
        """Run ``body`` in the block of ``lock``, with an ``Ask`` for each name. Nothing may be left afterwards."""
        watch, began, wait_ms = self.watch, self.world.now, lock._hold.wait_ms
        floors = watch.tops.copy() if lock._caller_grant().idle else {}
        asks: list[Ask] = []
        try:
            async with lock as grant:
                tokens = lock.tokens if isinstance(lock, holdfast.LockSet) else {lock.name: lock.token}
                for name, token in tokens.items():
                    part = Part(grant, name, token)
                    terms = Terms("shared" if shared else "exclusive")
                    asks.append(watch.asks(program.process, part, terms, program.who, floors.get(name, 0)))
                    asks[-1].granted()
                asks[0].expect_report(grant)
                await body(*asks)
        except holdfast.HoldfastError as error:
            took_s = self.world.now - began
            is_timed = not asks and wait_ms < WAIT_MS_MAX and program.process.paused_until < began
            if is_timed and took_s > wait_ms / 1000 + OVERDUE_S:
                watch.violate("a call ends in time", f"{program.who} took {took_s:.1f} s with a wait of {wait_ms} ms")
            if asks and isinstance(error, holdfast.LockLost):
                self.reached(f"{type(lock).__name__} lost in its block")
            raise
        finally:
            watch.ended[program.who] = program.process
