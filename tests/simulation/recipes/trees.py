"""Tree locks on folders and their files.

Conflicting locks must never be held together, and no waiter may be overtaken. After the faults, the root must be free.
"""

from __future__ import annotations

from holdfast_common.protocol.frames import Mode
from holdfast_shard.machine import LockMachine
from holdfast_shard.machine.table.rows import Hold, Waiter
from tests.simulation.entries import Place, row_of
from tests.simulation.plan import TREE, Plan, Step
from tests.simulation.recipes.program import Program, Recipe
from tests.simulation.watch import Ask, Watch


class Trees(Recipe):
    def __init__(self, watch: Watch, plan: Plan) -> None:
        super().__init__(watch, plan)
        self._asks: list[Ask] = []
        self._callers: set[bytes] = set()
        self._arrived: dict[tuple[int, Place], int] = {}
        """The entry after which each request was first seen. Each group numbers its clients and entries itself."""
        watch.on_entry.append(self._check_order)

    async def hold(self, program: Program, step: Step) -> None:
        """Hold a tree lock, which is shared if ``flag`` is set."""
        self._callers.add(program.who.encode())

        async def body(ask: Ask) -> None:
            for other in self._asks:
                if ask.believed and other.believed:
                    self._check_beside(ask, other)
            self._asks.append(ask)
            await self.use_checkpoint(program, step, ask)
            await program.stay(step)

        lock = program.client.lock(
            step.name, tree=True, shared=step.flag, ttl=step.ttl, wait=step.wait, metadata=program.who
        )
        await self.under(program, lock, body, shared=step.flag)

    def _check_beside(self, one: Ask, other: Ask) -> None:
        self.reached("tree locks held side by side")
        if _are_nested(one.lock.name, other.lock.name) and "exclusive" in (one.terms.mode, other.terms.mode):
            older = min(one.lock, other.lock, key=lambda lock: lock.token)
            text = f"{one.who} has {one.lock.name} while {other.who} has {other.lock.name}"
            self.watch.unless_excused(older.name, older.token, "tree locks exclude each other", text)

    def _check_order(self, machine: LockMachine, group: int, index: int) -> None:
        """Check that no waiter is overtaken, which rules out starvation. Only the rows show the order of arrival."""
        rows = [row for name in TREE if (row := row_of(machine, name)) is not None]
        holds = [hold for row in rows for hold in row.holders if hold.metadata in self._callers]
        waiters = [each for row in rows for each in (row.queue or ()) if each.metadata in self._callers]
        arrived: dict[Hold | Waiter, int] = {
            each: self._arrived.setdefault((group, (each.lease.client.number, each.seq)), index)
            for each in (*holds, *waiters)
        }
        for waiter in waiters:
            for hold in holds:
                if _are_nested(waiter.lock.name, hold.lock.name) and Mode.EXCLUSIVE in (waiter.mode, hold.mode):
                    self.reached("tree lock waits for another name")
                    if arrived[waiter] < arrived[hold] and not machine._lock_table.has_wait_ended(waiter):
                        text = f"{hold.lock.name} was granted before {waiter.lock.name}, which came first"
                        self.watch.violate("no tree lock is overtaken", text)

    async def when_calm(self, program: Program) -> None:
        """Lock the root, which fails if any lock was left behind in the tree."""
        await self.hold(self.another(program), Step("hold", TREE[0], ttl=30.0))


def _are_nested(one: str, other: str) -> bool:
    return one.startswith(f"{other}/") or other.startswith(f"{one}/")
