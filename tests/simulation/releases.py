"""Checks that a lock with a long lease ends when its holder releases it, and no sooner.

- A released lock becomes free, even if the release has raised an error.
- A client that has renewed a lock by its LockID relies on it as any holder does, until a program releases it.
- After the first client's deadline, that client hands the lock over. A release by LockID then frees it at once.
- A reclaim from a new agent does not renew a lock that has ``renew=False``.

The first and third rules do not apply if the first client has died, or if its agent was killed, was replaced while it
was suspended, or could not reach the service as it shut down (``Ask.runs_out``). A lock is not handed over if it is
broken, or renewed after its agent has stopped.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

import holdfast
from holdfast.errors import LockLost, LockTimeout, NotHeld
from holdfast_agent.core import SWEEP_MS
from holdfast_common.protocol.frames import SDK_HELD
from holdfast_common.protocol.limits import TTL_MS_MIN
from holdfast_shard.machine.table.rows import DelegatedHold, Hold
from tests.simulation.callers import Grant, clocks
from tests.simulation.failures import NoProgress
from tests.simulation.processes import ClientMachine, forever_connect
from tests.simulation.release_plans import PREFIX, Ending
from tests.simulation.watch import Ask, Terms, Watch
from tests.simulation.workload import TROUBLE

if TYPE_CHECKING:
    from tests.simulation.logs import Logs
    from tests.simulation.plan import Plan, Step

FREED = "a released lock becomes free"
FREED_AT_ONCE = "a release by LockID frees a lock that was handed over"
NOT_RENEWED = "a reclaim does not renew a lock that must expire"
DELIVERED_S = 20.0
"""The time without faults within which a release or a hand-over must reach the group."""
RENEWED_TTL_S = 3600.0
SWEPT_S = 1.2 * SWEEP_MS / 1000
"""The time after a deadline within which clients and agents have cleaned up."""
POLL_S = 0.1
RECLAIM_SLACK_MS = 3 * TTL_MS_MIN
"""The time that reclaims may add to a lease, because an agent reads a deadline with the shortest renewal."""


class Releases:
    """The checks, and the clients that use the LockIDs. They run only in plans that have steps for them."""

    def __init__(self, watch: Watch, logs: Logs, plan: Plan, machine: ClientMachine) -> None:
        self._watch = watch
        self._world = watch.world
        self._logs = logs
        self._plan = plan
        self._machine = machine
        self._client: holdfast.Client | None = None
        self._renewer: holdfast.Client
        """A client of its own, because a release by the last renewer frees a lock even without a hand-over."""
        self._pending = 0

    def start(self) -> None:
        if any(step.name.startswith(PREFIX) for each in self._plan.clients for steps in each.workers for step in steps):
            self._watch.client_started(self._machine.boot())
            self._machine.process.spawn(self._connect(), "connect")

    async def _connect(self) -> None:
        machine = self._machine
        self._renewer = await forever_connect(machine, machine.process)
        self._client = await forever_connect(machine, machine.process, "second sdk")

    def finish(self) -> None:
        """Run the world until every check has its result."""
        if self._pending and not self._world.run(self._world.now + 3 * DELIVERED_S, lambda: not self._pending):
            raise NoProgress("every call returns", "a call with a LockID still fails")

    def _spawn(self, check: Callable[[], Coroutine[Any, Any, None]]) -> None:
        async def run() -> None:
            while self._client is None:
                await asyncio.sleep(POLL_S)
            await check()
            self._pending -= 1

        self._pending += 1
        self._machine.process.spawn(run(), "check of a release")

    def _hold(self, name: str, token: int) -> Hold | None:
        row = self._logs.row(name)
        return None if row is None else row.find_hold(token)

    async def _await_hold(self, first: Ask, token: int, is_done: Callable[[Hold | None], bool]) -> bool:
        """Wait until the group's hold meets a condition. Return False if it is too late, or the client is excused."""
        name, watch = first.lock.name, self._watch
        deadline = max(self._world.now, self._plan.faults_end) + DELIVERED_S
        while self._world.now < deadline and not _is_excused(first):
            hold = self._hold(name, token)
            if not watch.is_in(name, watch.group_of(name)):
                deadline += POLL_S
            elif is_done(hold):
                return True
            await asyncio.sleep(POLL_S)
            if isinstance(hold, DelegatedHold) and self._world.now > self._plan.faults_end:
                with contextlib.suppress(*TROUBLE):
                    await self._client.get(name)  # An agent may keep a released lock until it is recalled.
        return False

    def expect_free(self, ask: Ask) -> None:
        """Check that a lock becomes free. Call this just before its release."""
        token = ask.lock._hold.token

        async def check() -> None:
            if await self._await_hold(ask, token, lambda hold: hold is None):
                self._world.count("state: long lease freed by its release")
            elif not _is_excused(ask):
                text = f"{ask.who} has released {ask.lock.name} (token {token}), which is still held"
                self._watch.violate(FREED, text)

        self._spawn(check)

    async def lend(self, first: Ask, step: Step) -> None:
        """Pass the LockID of a new grant on, and end as the step says. This runs in the first client."""
        lock, grant = first.lock, Grant(step.name, self._machine.process)
        grant.token, grant.id = lock.token, lock.id
        is_over = asyncio.Event()
        self._spawn(lambda: self._borrow(first, grant, step, is_over))
        try:
            await asyncio.sleep(step.ttl + (SWEPT_S if step.flag else 0.0))
            # A reclaim from a new agent may have extended the first client's own deadline.
            if step.number == Ending.RELEASE or lock.held:
                grant.lost = True
                self.expect_free(first)
                self._world.count("state: renewed lock released by its first client")
                await lock.release()
            elif step.number == Ending.REUSE and grant.held:
                await self._reuse(first)
        finally:
            is_over.set()

    def deadline_ms(self, name: str, token: int) -> int:
        """Return the end of a lease on its group's clock, or 0 if the group has no such hold."""
        hold = self._hold(name, token)
        return 0 if hold is None else hold.lease.deadline

    def check_not_renewed(self, ask: Ask, granted_ms: int, reclaimed_ms: int) -> None:
        """Compare the deadlines of a lock with ``renew=False`` after its grant and after its reclaims."""
        if granted_ms and reclaimed_ms > granted_ms + RECLAIM_SLACK_MS:
            text = f"the lease of {ask.lock.name} of {ask.who} has grown by {reclaimed_ms - granted_ms} ms"
            self._watch.violate(NOT_RENEWED, text)

    def recall(self, name: str) -> None:
        """Read a lock through another client, which ends its delegation."""

        async def read() -> None:
            with contextlib.suppress(*TROUBLE):
                await self._client.get(name)

        self._spawn(read)

    def take_over(self, first: Ask, lock_id: str) -> None:
        """Release a lock by its token and acquire it, as a script does that cleans up after an outage."""
        name, who, watch = first.lock.name, f"successor of {first.who}", self._watch

        async def take() -> None:
            if watch.dismisses(name) is None:
                return
            with contextlib.suppress(*TROUBLE):
                await self._client.release(lock_id)
                lock = self._client.lock(name, ttl=1.0, wait=1.0, metadata=who)
                ask = watch.asks(self._machine.process, lock, Terms(), who)
                try:
                    await lock.acquire()
                finally:
                    ask.gone()
                ask.granted()
                await asyncio.sleep(POLL_S)
                await lock.release()

        self._spawn(take)

    async def _reuse(self, first: Ask) -> None:
        self._world.count("state: object of a renewed lock reused")
        with contextlib.suppress(LockTimeout):
            await first.lock.acquire()

    async def _borrow(self, first: Ask, grant: Grant, step: Step, is_over: asyncio.Event) -> None:
        if not await self._renew(grant, f"renewer of {first.who}"):
            return
        hands_over = not first.has_left_agent
        if step.number == Ending.BREAK:
            first.is_told = False  # The first client must not confirm the break, because the renewer is not notified.
            with contextlib.suppress(*TROUBLE):
                await self._client.force_release(grant.name, token=grant.token, reason="drill")
                self._world.count("state: renewed lock broken")
        while first.process.alive and not is_over.is_set():
            await asyncio.sleep(POLL_S)
        await asyncio.sleep(SWEPT_S)
        if grant.lost or step.number == Ending.BREAK or not hands_over:
            return
        self._world.count("state: renewal outlasted the first deadline")
        is_handed_over = await self._await_hold(first, grant.token, lambda hold: not (hold and hold.flags & SDK_HELD))
        if is_handed_over or not _is_excused(first):
            await self._release(first, grant)

    async def _renew(self, grant: Grant, who: str) -> bool:
        """Renew a lock by its LockID, rely on it from then on, and return whether that has succeeded."""
        process = self._machine.process
        try:
            remaining_s = await self._renewer.renew(grant.id, RENEWED_TTL_S)
        except TROUBLE:
            return False
        grant.lease.extend(clocks(process), {"expires_in_ms": remaining_s * 1000})
        self._watch.asks(process, grant, Terms(confirms=False), who).gone()
        self._world.note(f"{who} relies on {grant.name} with token {grant.token}")
        return True

    async def _release(self, first: Ask, grant: Grant) -> None:
        grant.lost = True
        while True:
            try:
                with contextlib.suppress(NotHeld, LockLost):  # An earlier attempt may have taken effect.
                    await self._client.release(grant.id)
                break
            except TROUBLE:
                await asyncio.sleep(POLL_S)
        if self._hold(grant.name, grant.token) is not None:
            self._watch.violate(FREED_AT_ONCE, f"{grant.name} (token {grant.token}) of {first.who} is still held")
        self._world.count("state: freed at once by its LockID")


def _is_excused(ask: Ask) -> bool:
    # After a restart of the agent, only the program can deliver a release or a hand-over.
    return ask.runs_out or not ask.process.alive or (ask.has_died and ask.has_left_agent)
