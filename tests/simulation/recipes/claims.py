"""Producers that offer work, and workers that claim it or any one of some names.

Only work that is offered and not done may be claimed. After the faults, every open offer must be claimable, waiting
workers must get new work, and ``done(wait=False)`` must withdraw the offer.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import partial
from math import inf

import holdfast
from holdfast._client.recipes.claims import BACKOFF_MS_MAX
from holdfast_common.protocol.names import has_tag, slot_of
from tests.simulation.plan import Plan, Step
from tests.simulation.recipes.program import LOOK_S, SOON_S, Program, Recipe
from tests.simulation.watch import TENANT, Ask, Watch
from tests.simulation.workload import TROUBLE

STANDING_MAX = 2
LATE_ORDERS = 4
"""The number of orders that are offered at the end, each to a worker that is already waiting."""
WRONG_GROUP = "the names of a claim belong to the group"
_FINISH = Step("claim", "", ttl=30.0, wait=SOON_S, number=1)


@dataclass(slots=True)
class _Order:
    """The programs' knowledge of one name. A call without a response stays open, because it may take effect at any
    time."""

    offers_open: int = 0
    offer_began: float = -inf
    offer_ended: float = -inf
    """The latest start and end times of the acknowledged offers."""
    withdrawals_open: int = 0
    served: float = -inf
    """The time before which offers may have been consumed, by work that called ``done`` or by a withdrawal."""
    done_called: float = -inf
    done_token: int = 0
    """When the claim with the last acknowledged ``done`` was called, and its token."""

    @property
    def is_owed(self) -> bool:
        return self.offer_began >= max(self.served, 0.0) and not self.withdrawals_open

    def may_be_claimed(self, token: int) -> bool:
        return self.offers_open > 0 or self.offer_ended > self.done_called or token < self.done_token


class Claims(Recipe):
    def __init__(self, watch: Watch, plan: Plan) -> None:
        super().__init__(watch, plan)
        self._orders: defaultdict[str, _Order] = defaultdict(_Order)
        self._standing: list[Program] = []

    async def offer(self, program: Program, step: Step) -> None:
        began, orders = self.world.now, [self._orders[name] for name in step.names]
        for order in orders:
            order.offers_open += 1
        try:
            await program.client.offer(*step.names)
        except holdfast.HoldfastError as error:
            self.reached("offer refused" if error.definite else "offer of unknown outcome")
            for order in orders if error.definite else ():
                order.offers_open -= 1
            raise
        for order in orders:
            order.offers_open -= 1
            order.offer_began, order.offer_ended = max(order.offer_began, began), self.world.now

    async def withdraw(self, program: Program, step: Step) -> None:
        order = self._orders[step.name]
        order.withdrawals_open += 1
        await program.client.withdraw(step.name)
        order.withdrawals_open -= 1
        order.served = self.world.now

    async def claim(self, program: Program, step: Step) -> None:
        """Claim work with a limited wait, because there may never be any."""
        await self._claim(program, replace(step, names=(), wait=1.0 if step.wait is None else step.wait))

    async def choose(self, program: Program, step: Step) -> None:
        await self._claim(program, step)

    async def stand_by(self, program: Program, step: Step) -> None:
        """Start a background worker that waits indefinitely for one order."""

        async def wait() -> None:
            try:
                with contextlib.suppress(*TROUBLE):
                    await self._claim(program, replace(step, names=(), wait=None, number=1))
            finally:
                self._standing.remove(program)

        if self._waiting < STANDING_MAX:
            self._standing.append(program)
            program.process.spawn(wait(), "worker")

    @property
    def _waiting(self) -> int:
        return sum(program.is_running for program in self._standing)

    async def _claim(self, program: Program, step: Step) -> None:
        client, called, exports = program.client, self.world.now, self.watch.placement.exports
        names, prefix = (step.names, None) if step.names else (None, self.plan.orders)
        settled = self._settled_exports(client, step.names)
        try:
            if step.wait == 0:
                claim = await client.try_any(names, prefix=prefix, ttl=step.ttl, metadata=program.who)
            else:
                claim = client.claim_any(names, prefix=prefix, ttl=step.ttl, wait=step.wait, metadata=program.who)
            if claim is None:
                self.reached("nothing to claim")
            else:
                await self.under(program, claim, partial(self._work, program, step, claim, called))
        except holdfast.InvalidArgument as error:
            # A claim that does not follow the slot table is refused once one of its names has moved.
            crossed_move = any(exports[slot_of(TENANT, name)] > settled[name] for name in step.names)
            if not (self.plan.old_claims and crossed_move and WRONG_GROUP in str(error)):
                raise
            self.reached("old claim crossed a move")
        except holdfast.Rejected as error:
            # The group's cancellation of an old claim can reach the client before the new slot table does.
            if not (self.plan.old_claims and exports and "has replaced it in the queue" in str(error)):
                raise
            await self._claim(program, step)
        finally:
            self.watch.ended[program.who] = program.process

    def _settled_exports(self, client: holdfast.Client, names: Iterable[str]) -> Counter[str]:
        """Count the exports of each name's slot. The count is 0 unless the client knows which group has the slot."""
        core, placement = client._transport.core, self.watch.placement
        settled: Counter[str] = Counter()
        for name in names if core.ready else ():
            slot = slot_of(TENANT, name)
            if slot not in placement.in_transit.slots and core.group_of(name).number == placement.owners[slot]:
                settled[name] = placement.exports[slot]
        return settled

    async def _work(self, program: Program, step: Step, claim: holdfast.Claim, called: float, ask: Ask) -> None:
        """Process a claim. ``number`` 0 leaves the work undone, 2 calls ``done`` without waiting, and 3 offers it
        again."""
        name, token, began = ask.lock.name, ask.lock.token, self.world.now
        order = self._orders[name]
        self.reached("claimed from a list" if step.names else "claimed by a prefix")
        if self.watch.is_straggler(name):
            self.reached("straggler claimed")
        if not step.names and has_tag(name) and self.watch.placement.exports[slot_of(TENANT, name)]:
            self.reached("claimed under a tag whose slot has moved")
        if not (name in step.names if step.names else order.may_be_claimed(token)):
            self.watch.violate("only open work is claimed", f"{program.who} got {name}: {order}")
        await self.use_checkpoint(program, step, ask)
        await program.stay(step)
        if not step.number or not name.startswith(self.plan.orders):
            return
        if step.number == 3 and step.flag:
            await self.offer(program, replace(step, names=(name,)))
            self.reached("offered again while claimed")
        order.served = max(order.served, began)
        if step.number == 2:
            await claim.done(wait=False)
            self.reached("work done without waiting")
            return
        await claim.done()
        self.reached("work done")
        if token > order.done_token:
            order.done_called, order.done_token = called, token

    async def when_calm(self, program: Program) -> None:
        await asyncio.sleep(BACKOFF_MS_MAX / 1000)  # for so long a client may keep work that it has left undone
        while self._waiting:
            await self._feed(program)
            self.reached("worker served after the faults")
        while owed := [name for name, order in self._orders.items() if order.is_owed]:
            try:
                await self.claim(self.another(program), _FINISH)
            except holdfast.LockTimeout:
                self.watch.violate("no offer is lost", f"{owed} cannot be claimed")
        for _ in range(LATE_ORDERS):
            await self.stand_by(self.another(program), _FINISH)
            await asyncio.sleep(LOOK_S)
            if self._waiting:
                await self._feed(program)
        await self._finish_without_waiting(program)

    async def _finish_without_waiting(self, program: Program) -> None:
        """Check that without faults ``done(wait=False)`` withdraws the offer and frees the name."""
        client, program = program.client, self.another(program)
        prefix = f"unawaited {program.who}/"
        await client.offer(name := f"{prefix}order")
        async with client.claim_any(prefix=prefix, wait=SOON_S, metadata=program.who) as claim:
            await claim.done(wait=False)
        deadline = self.world.now + SOON_S
        while (info := await client.get(name)).holders or info.marks:
            if self.world.now > deadline:
                self.watch.violate("work that is done stays done", f"after done(wait=False) there is {info}")
            await asyncio.sleep(10 * LOOK_S)

    async def _feed(self, program: Program) -> None:
        before, name = self._waiting, f"{self.plan.orders}{self.another(program).who}"
        await self.offer(program, replace(_FINISH, names=(name,)))
        await self.expect(lambda: self._waiting < before, "no worker waits beside free work", f"nobody has {name}")
