"""Candidates and observers of one election.

A campaign must survive outages, and observers must never see an older value after a newer one. After the faults,
observers must reach the last value, and candidates must lead in order.
"""

from __future__ import annotations

import asyncio

import holdfast
from tests.simulation.loop import Process
from tests.simulation.plan import ELECTION, Plan, Step
from tests.simulation.recipes.program import LOOK_S, Program, Recipe
from tests.simulation.watch import Ask, Watch

CANDIDATES = 3
_OBSERVED = "observers reach the last value"


class Elections(Recipe):
    def __init__(self, watch: Watch, plan: Plan) -> None:
        super().__init__(watch, plan)
        self._seen: dict[Process, holdfast.Leader | None] = {}
        """The leader that each process's observer last saw."""
        self._leaders: list[bytes] = []
        self._candidates = min(CANDIDATES, plan.waiters or CANDIDATES, plan.waiters_per_lock or CANDIDATES)
        """The number of candidates in the last checks. Only those that fit into the queue are listed."""

    async def campaign(self, program: Program, step: Step) -> None:
        """Campaign and lead for a while. With ``flag``, the leader changes its value."""
        election = program.client.election(ELECTION, ttl=step.ttl)
        leadership = election.campaign(program.who, wait=step.wait, handle_sigterm=False)

        async def lead(ask: Ask) -> None:
            self.reached("candidate leads")
            self._leaders.append(program.who.encode())
            if step.flag:
                leader = await self._proclaim(leadership, ask)
                seen = await election.leader()
                if ask.believed and seen != leader:
                    self.watch.unless_excused(ELECTION, leader.token, "what is seen is true", f"{seen}, not {leader}")
            await self.use_checkpoint(program, step, ask)
            await program.stay(step)
            if step.number == 1:
                await leadership.resign()

        try:
            await self.under(program, leadership, lead)
        except (holdfast.Unavailable, holdfast.LockTimeout, holdfast.LockLost) as error:
            if step.wait is None and program.who.encode() not in self._leaders:
                self.watch.violate("a campaign outlasts outages", f"{program.who} got {error!r}")
            raise

    async def _proclaim(self, leadership: holdfast.Leadership, ask: Ask) -> holdfast.Leader:
        value = f"proclaimed by {ask.who}"
        self.watch.asked[ELECTION, value] = ask  # holds are recognised by their metadata
        await leadership.proclaim(value)
        self.reached("value proclaimed")
        return holdfast.Leader(value.encode(), ask.lock.token)

    async def observe(self, program: Program, step: Step) -> None:
        """Start a background observer in this process, unless it already has one."""
        if program.process not in self._seen:
            self._seen[program.process] = None
            program.process.spawn(self._observe(program), "observer")

    async def _observe(self, program: Program) -> None:
        token = 0
        async for leader in program.client.election(ELECTION).observe():
            self._seen[program.process] = leader
            if leader is not None:
                self.reached("leader observed")
                if leader.token < token:
                    self.watch.violate("observers never go back", f"{program.who} saw {leader} after token {token}")
                token = leader.token

    async def _expect_seen(self, leader: holdfast.Leader | None) -> None:
        def all_see_it() -> bool:
            return all(seen == leader for process, seen in self._seen.items() if process.alive)

        await self.expect(all_see_it, _OBSERVED, f"not all see {leader}")

    async def when_calm(self, program: Program) -> None:
        first, election = self.another(program), program.client.election(ELECTION, ttl=30.0)
        leadership = election.campaign(first.who, handle_sigterm=False)
        campaigns: dict[bytes, asyncio.Task[None]] = {}

        async def lead(ask: Ask) -> None:
            await self._expect_seen(holdfast.Leader(first.who.encode(), ask.lock.token))
            await self._expect_seen(await self._proclaim(leadership, ask))
            for _ in range(self._candidates):
                candidate = self.another(program)
                value = candidate.who.encode()
                campaigns[value] = asyncio.create_task(self.campaign(candidate, Step("campaign", "", ttl=30.0)))
                while value not in await election.candidates():
                    if campaigns[value].done():
                        await campaigns[value]
                    await asyncio.sleep(LOOK_S)
            self._check_order(list(campaigns), await election.candidates())

        try:
            await self.under(first, leadership, lead)
        finally:
            failures = await asyncio.gather(*campaigns.values(), return_exceptions=True)
        for failure in filter(None, failures):
            raise failure
        self._check_order(list(campaigns), self._leaders[-self._candidates :])
        await self._expect_seen(None)

    def _check_order(self, came: list[bytes], found: list[bytes]) -> None:
        if found != came:
            self.watch.violate("candidates are in order", f"{found} came as {came}")
