"""Applications whose workers take locks through the public SDK, following the steps in ``plan.Step``."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import Context, copy_context
from math import inf
from typing import TYPE_CHECKING, Any, Literal, Protocol

import holdfast
from holdfast.errors import (
    AlreadyHeld,
    CapacityMismatch,
    InvalidArgument,
    LockLost,
    LockTimeout,
    NotHeld,
    OutcomeUnknown,
    Overloaded,
    QuotaExceeded,
    SessionLost,
    Unavailable,
)
from holdfast_common.protocol.limits import SETTLE_MS_MAX
from tests.simulation.checkpoints import SdkUser
from tests.simulation.failures import require
from tests.simulation.hung_holders import outlast
from tests.simulation.plan import LEFT_BEHIND, Step
from tests.simulation.processes import DRIFT, ClientMachine
from tests.simulation.tenures import must_keep, must_succeed
from tests.simulation.watch import TASKS, Terms

if TYPE_CHECKING:
    from tests.simulation.loop import Process
    from tests.simulation.watch import Ask, Watch

POOL_CAPACITY = 3
LAZY_NUMBER = 2
"""The steps with this ``number`` release their locks lazily."""
TROUBLE = (
    AlreadyHeld, LockLost, LockTimeout, NotHeld, OutcomeUnknown, Overloaded, QuotaExceeded, SessionLost, Unavailable,
)  # fmt: skip
"""The errors that a correct application may receive. Any other error fails the run."""

Begin = Callable[["Applier", "Process"], Awaitable[Callable[[str], "Worker"]]]


class Applier:
    """Runs one client's workers across restarts. After a restart, each worker continues with its next step."""

    def __init__(
        self,
        machine: ClientMachine,
        steps: tuple[tuple[Step, ...], ...],
        watch: Watch,
        begin: Begin,
        operations_min: int,
    ) -> None:
        """``begin`` creates the named workers of a newly started process. See ``plan.Plan`` for ``operations_min``."""
        self._begin = begin
        self._operations_min = operations_min
        self.machine = machine
        self.watch = watch
        self.hurry = False
        """Whether the faults are over, after which workers no longer pause between steps."""
        self._steps = steps
        self._next = [0] * len(steps)
        self._over = [False] * len(steps)

    @property
    def over(self) -> bool:
        return all(self._over)

    def where(self) -> str:
        at = ", ".join(
            f"{steps[number - 1].what} {steps[number - 1].name}"
            for steps, number, over in zip(self._steps, self._next, self._over, strict=True)
            if not over and number
        )
        return f"{self.machine.host} in {at}"

    def start(self) -> None:
        process = self.machine.boot()
        self.watch.client_started(process)
        process.spawn(self._main(process), "main")

    def make_up(self, steps: tuple[Step, ...]) -> None:
        """Give the first worker additional steps, because the plan made too few calls."""
        self._steps = (self._steps[0] + steps, *self._steps[1:])
        self._over[0] = False
        process = self.machine.process
        require(process is not None, "the first client must run after the faults")
        process.spawn(self._main(process), "main")

    async def _main(self, process: Process) -> None:
        await self.machine.await_key()
        worker = await self._begin(self, process)
        async with asyncio.TaskGroup() as group:
            for number in range(len(self._steps)):
                group.create_task(self._work(worker(f"{self.machine.host}.{number}"), number))

    async def _work(self, worker: Worker, number: int) -> None:
        steps = self._steps[number]
        while self._next[number] < len(steps) and not self._is_enough():
            step = steps[self._next[number]]
            self._next[number] += 1
            if not self.hurry:
                await asyncio.sleep(step.think)
            elif step.what in LEFT_BEHIND:
                continue
            since = self.watch.world.now
            try:
                await worker.do(step, self._next[number])
            except InvalidArgument:
                if not self.watch.keys.excuses_refusal(step.name, since):
                    raise
            except TROUBLE as error:
                self.watch.world.count(f"outcome: {type(error).__name__}")
        self._over[number] = True

    def _is_enough(self) -> bool:
        """Whether the faults are over and the run has made its minimum number of calls. Further calls would show
        little."""
        return self.hurry and 0 < self._operations_min <= self.watch.world.counts["operations"]


class Worker(Protocol):
    """Carries out steps, one after the other."""

    async def do(self, step: Step, number: int) -> None: ...


class Mine:
    """One task's view of a lock object that several tasks share."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.lock: holdfast.Lock | None = None
        self.context = Context()
        """The context of the task's block, without which a shared object gives the checks no token."""
        self.grant: Any = None
        """The task's own grant. Once that is released by its LockID, a reentrant object shows the checks another's."""

    @property
    def held(self) -> bool:
        return self.lock is not None and self.lock.held and self.grant.remaining_s() > 0

    @property
    def token(self) -> int:
        return self.context.run(getattr, self.lock, "token") if self.lock is not None else 0

    @property
    def id(self) -> str:
        return self.context.run(getattr, self.lock, "id") if self.lock is not None else ""

    def remaining(self) -> float:
        return self.lock.remaining() if self.lock is not None else 0.0


def _nests(step: Step) -> bool:
    return step.number % 2 == 1


def _release_of(step: Step) -> Literal["eager", "lazy"]:
    return "lazy" if step.number == LAZY_NUMBER else "eager"


class SdkWorker:
    def __init__(
        self, application: Applier, client: holdfast.Client, session: holdfast.Session, process: Process, who: str
    ) -> None:
        self._application = application
        self._watch = application.watch
        self._client = client
        self._session = session
        self._process = process
        self._who = who
        self._what = ""

    async def do(self, step: Step, number: int) -> None:
        self._what = f"{self._who}.{number}.{self._process.name}"
        self._watch.world.note(f"{self._what} {step.what} {step.name}")
        await getattr(self, step.what)(step)

    # Parts.

    def _lock(self, step: Step, **more: object) -> holdfast.Lock:
        arguments: dict[str, object] = {"ttl": step.ttl, "wait": step.wait, "metadata": self._what, **more}
        return self._client.lock(step.name, release=_release_of(step), **arguments)  # type: ignore[arg-type]

    def _ask(self, lock: holdfast.Lock, mode: str = "exclusive", permits: int = 1, floor: int | None = None) -> Ask:
        terms = Terms(mode, permits, POOL_CAPACITY if mode == "permits" else 1, lock._hold.wait_ms)
        return self._watch.asks(self._process, lock, terms, self._what, floor)

    async def _acquire(self, lock: holdfast.Lock, mode: str = "exclusive", permits: int = 1) -> Ask:
        ask = self._ask(lock, mode, permits)
        try:
            await lock.acquire()
        except LockTimeout:
            ask.taken_back()
            raise
        except Unavailable:
            ask.unavailable()
            raise
        except (QuotaExceeded, AlreadyHeld, CapacityMismatch) as error:
            if ask.was_cancelled_for(error):
                ask.taken_back()
            else:
                ask.rejected()
            raise
        except SessionLost:
            ask.gone()
            raise
        except LockLost:
            ask.gone()
            raise
        ask.granted()
        ask.expect_report(lock)
        return ask

    async def _stay(self, step: Step) -> None:
        with must_keep(self._application, self._watch.asks_in(step, self._what), step):
            if step.checkpoints:
                ask = self._watch.asked[step.name, self._what]
                is_exclusive = ask.terms.mode == "exclusive"
                user = SdkUser(self._watch, self._application.machine, ask.lock, is_exclusive=is_exclusive)
                await user.act(step.checkpoints)
            await asyncio.sleep(0 if self._application.hurry else step.hold)

    async def _release(self, lock: holdfast.Lock) -> None:
        options = lock._hold.options
        reentrant = options is not None and options.reentrant
        release = self._watch.releases(lock.name, lock._hold.token, reentrant=reentrant)
        try:
            await lock.release()
        except LockLost:
            self._watch.world.count("state: lost before its release")
            raise
        except (OutcomeUnknown, Unavailable):
            self._watch.world.count("state: release without an answer")
            raise
        if lock._grant.is_lazy:  # The service has not acknowledged anything yet.
            self._watch.world.count("state: released lazily")
        else:
            release()

    async def _hold(self, step: Step, lock: holdfast.Lock, mode: str = "exclusive", permits: int = 1) -> None:
        await self._acquire(lock, mode, permits)
        try:
            await self._stay(step)
            if step.number == 0 and lock.held:
                await self._check(lock)
        finally:
            await self._release(lock)

    async def _check(self, lock: holdfast.Lock) -> None:
        token = lock.token
        self._watch.call()
        still = await self._client.check(lock.name, token)
        if lock.held and not still:
            self._watch.unless_excused(
                lock.name, token, "an acknowledged grant is kept", f"{lock!r} is believed, not held"
            )

    # Steps.

    async def hold(self, step: Step) -> None:
        await self._hold(step, self._lock(step))

    async def hold_long(self, step: Step) -> None:
        lock = self._lock(step)
        ask = await self._acquire(lock)
        await self._stay(step)
        self._watch.long_leases.expect_free(ask)
        await self._release(lock)

    async def lend(self, step: Step) -> None:
        """Acquire a lock that another client renews by its LockID."""
        await self._watch.long_leases.lend(await self._acquire(self._lock(step, renew=False)), step)

    async def cycle(self, step: Step) -> None:
        """Acquire and release a name that no other step uses."""
        with must_succeed(self._application, step, self._what):
            lock = self._lock(step)
            await self._acquire(lock)
            await self._release(lock)

    async def hold_shared(self, step: Step) -> None:
        await self._hold(step, self._lock(step, shared=True), "shared")

    async def permits(self, step: Step) -> None:
        permits = 1 + step.number % POOL_CAPACITY
        semaphore = self._client.semaphore(
            step.name, POOL_CAPACITY, permits, ttl=step.ttl, wait=step.wait, metadata=self._what,
            release=_release_of(step),
        )  # fmt: skip
        await self._hold(step, semaphore, "permits", permits)

    async def attempt(self, step: Step) -> None:
        await self._hold(step, self._lock(step, wait=0))

    async def block(self, step: Step) -> None:
        """Hold a lock with ``async with``, as most applications do."""
        lock = self._lock(step)
        ask = self._ask(lock)
        try:
            async with lock:
                ask.granted()
                ask.expect_report(lock)
                await self._stay(step)
        except (LockTimeout, Unavailable):
            ask.taken_back()
            raise
        except LockLost:
            self._watch.world.count("state: body cancelled by a loss")
            ask.gone()
            raise

    async def together(self, step: Step) -> None:
        """Share one lock object between several tasks, one of which may be cancelled at any moment."""
        lock = self._lock(step, reentrant=_nests(step))
        tasks = [asyncio.ensure_future(self._turn(step, lock, number)) for number in range(TASKS)]
        if step.flag:
            await asyncio.sleep(step.hold * 1.5)
            tasks[step.number % TASKS].cancel()
        for failed in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(failed, Exception):
                raise failed

    async def _turn(self, step: Step, lock: holdfast.Lock, number: int) -> None:
        mine = Mine(lock.name)
        terms = Terms(wait_ms=lock._hold.wait_ms)
        ask = self._watch.asks(self._process, mine, terms, f"{self._what} task {number}")
        try:
            async with lock as mine.lock:
                mine.context, mine.grant = copy_context(), mine.lock._caller_grant()
                ask.granted()
                self._watch.world.count("state: held by one of several tasks")
                try:
                    await self._stay_in_turn(step, lock)
                finally:
                    mine.lock = None  # While the block releases, the object may already show the next task's grant.
        except (LockTimeout, Unavailable):
            ask.taken_back()
            raise
        except LockLost:
            ask.gone()
            raise

    async def _stay_in_turn(self, step: Step, lock: holdfast.Lock) -> None:
        if _nests(step):
            async with lock, self._lock(step, reentrant=True):
                self._watch.world.count("state: nested by its task")
                await self._stay(step)
            await asyncio.sleep(0)
        else:
            await self._stay(step)

    async def renew(self, step: Step) -> None:
        """Hold a lock and renew its lease manually."""
        lock = self._lock(step, renew=False)
        await self._acquire(lock)
        try:
            for _ in range(step.number):
                await asyncio.sleep(min(step.ttl * 0.3, 0.6))
                self._watch.call()
                await lock.renew()
        finally:
            # Also when it is lost: whoever took it away waits for that.
            await self._release(lock)

    async def overstay(self, step: Step) -> None:
        """Keep a lock past its TTL without renewing it, then release it."""
        lock = self._lock(step, renew=False)
        await self._acquire(lock)
        await asyncio.sleep(step.ttl * 1.2)
        await self._release(lock)

    async def hang(self, step: Step) -> None:
        lock = self._lock(step, max_duration=step.hold)
        await self._acquire(lock)
        if not await outlast(self._watch, lock, step):
            await self._release(lock)

    async def abandon(self, step: Step) -> None:
        """Acquire a lock and let it expire."""
        await self._acquire(self._lock(step, renew=False))

    async def cancel(self, step: Step) -> None:
        """Cancel a pending acquire, which must leave nothing behind."""
        lock = self._lock(step, wait=None)
        ask = self._ask(lock)
        task = asyncio.ensure_future(lock.acquire())
        await asyncio.sleep(step.hold)
        task.cancel()
        try:
            await task
        except asyncio.CancelledError:
            self._watch.world.count("state: acquire cancelled")
            ask.taken_back()
            return
        except Unavailable:
            ask.taken_back()
            raise
        except LockLost:
            ask.gone()
            raise
        try:
            ask.granted()
        finally:
            await self._release(lock)

    async def session(self, step: Step) -> None:
        """Hold several locks under one lease."""
        taken: list[holdfast.Lock] = []
        async with self._client.session(ttl=step.ttl) as session:
            for name in step.session_names:
                lock = session.lock(name, wait=step.wait, metadata=self._what, release=_release_of(step))
                await self._acquire(lock)
                taken.append(lock)
            await self._stay(step)
            if step.flag:
                await self._release(taken[0])
        self._watch.world.count("state: session ended by its owner")

    async def reentrant(self, step: Step) -> None:
        session = self._session
        outer = session.lock(step.name, wait=step.wait, reentrant=True, metadata=self._what)
        inner = session.lock(step.name, wait=step.wait, reentrant=True, metadata=self._what, release=_release_of(step))
        try:
            await self._acquire(outer, "reentrant")
            try:
                await self._acquire(inner, "reentrant")
                self._watch.world.count("state: held twice by its session")
                await self._release(inner)
            finally:
                if outer.held:
                    await self._release(outer)
        except SessionLost:
            if self._session is session:
                self._session = self._client.session(ttl=2.0)
            raise

    async def steal(self, step: Step) -> None:
        await self._steal(step, now=False)

    async def steal_now(self, step: Step) -> None:
        await self._steal(step, now=True)

    async def _steal(self, step: Step, *, now: bool) -> None:
        watch = self._watch
        watch.call()
        floor = watch.top(step.name)
        try:
            lock = await self._client.steal(
                step.name, ttl=step.ttl, wait=step.wait or 2.0, metadata=self._what, reason="drill", now=now
            )
        except holdfast.HoldfastError as error:
            if error.definite:
                watch.changed_nothing(self._what)
            raise
        ask = self._ask(lock, floor=floor)
        if lock.held:
            ask.granted()
            watch.world.count("state: stolen now" if now else "state: stolen")
            ask.expect_report(lock)
        await self._stay(step)
        await self._release(lock)

    async def force(self, step: Step) -> None:
        self._watch.call()
        await self._client.force_release(step.name, reason="drill")
        self._watch.world.count("state: released by force")

    async def force_now(self, step: Step) -> None:
        """Free the name without waiting for its holder, and acquire it as any client would."""
        self._watch.breaks_at_once(step.name, self._process)
        await self._client.force_release(step.name, reason="drill", now=True)
        self._watch.world.count("state: released by force at once")
        await self.hold(step)

    async def end_session(self, step: Step) -> None:
        """Hold a lock in a session, then end the session by its id."""
        session = self._client.session(ttl=step.ttl)
        lock = session.lock(step.name, wait=step.wait, metadata=self._what)
        await self._acquire(lock)
        self._watch.call()
        try:
            await self._client.end_session(session.id, reason="drill")
        except (OutcomeUnknown, Unavailable):
            # In some groups it may go on, with locks that nobody has, until its lease is over.
            await self._end_everywhere(session.id)
            raise
        self._watch.world.count("state: session ended by another")
        if lock.held and step.flag:
            await self._release(lock)

    async def _end_everywhere(self, session: str) -> None:
        while True:
            try:
                await self._client.end_session(session, reason="drill", now=True)
                break
            except NotHeld:
                break
            except (OutcomeUnknown, Unavailable):
                await asyncio.sleep(0.1)

    async def delayed(self, step: Step) -> None:
        """Acquire a lock with a lock delay and let it expire."""
        lock = self._lock(step, renew=False, lock_delay=0.2)
        await self._acquire(lock)

    async def release_elsewhere(self, step: Step) -> None:
        """Release a lock by its LockID, and check that the lock object no longer reports it as held."""
        lock = self._lock(step)
        await self._acquire(lock)
        release = self._watch.releases(lock.name, lock.token)
        await self._client.release(lock.id)
        release()
        if lock.held:
            self._watch.violate("one holder", f"{self._what} released {lock!r} by its LockID and goes on believing")

    async def dismiss(self, step: Step) -> None:
        """Release a lock that another client holds."""
        dismissal = self._watch.dismisses(step.name)
        if dismissal is not None and not dismissal.terms.is_key:  # A key has no LockID.
            await self._client.release(dismissal.lock.id)
            dismissal.dismissed()

    async def look(self, step: Step) -> None:
        info = await self._get(step, cache=False)
        self._watch.world.count("state: seen held" if info.holders else "state: seen free")
        if step.number == 0:
            self._watch.call()
            async for _ in self._client.list("name-", page=2):
                pass

    async def absent(self, step: Step) -> None:
        for _ in range(3):
            info = await self._get(step, cache=True)
            if not info.holders:
                self._watch.world.count("state: known absent")
            await asyncio.sleep(0 if self._application.hurry else 0.05)

    async def _get(self, step: Step, *, cache: bool) -> holdfast.LockInfo:
        return await judged_get(self._watch, step.name, self._client.get(step.name, cache=cache))


async def judged_get(watch: Watch, name: str, getting: Awaitable[holdfast.LockInfo]) -> holdfast.LockInfo:
    """Await a ``get``, and check that it shows the checkpoint and all who held the lock throughout the call."""
    watch.call()
    before = watch.surely_held(name)
    gone = watch.released.copy()
    delegated = watch.delegated.setdefault(name, [None])
    since = len(delegated) - 1
    version = watch.checkpoints.begin_read(name)
    info = await getting
    watch.checkpoints.check_state(version, info)
    if info.holders and info.holders[0].delegated:
        # The agent did not answer the recall, and the answer says that the holder is unknown.
        watch.world.count("state: seen as delegated")
        if info.holders[0].token not in delegated[since:]:
            watch.violate("what is seen is true", f"{name} was seen as delegated after that had ended")
        silent_s = watch.world.now - watch.recalled.get((name, info.holders[0].token), inf)
        if silent_s * 1000 * (1 + DRIFT) < SETTLE_MS_MAX - 1:
            watch.violate("what is seen is true", f"{name} was seen as delegated before its agent had time to answer")
        return info
    for holder in info.holders:
        if (name, holder.token) in gone:
            text = f"{name} was seen held with token {holder.token}, which had been released"
            watch.violate("what is seen is true", text)
    if before is not None and before.believed:
        token = before.lock.token
        if all(holder.token != token for holder in info.holders):
            text = f"{name} is held by {before.who} with token {token}, and was seen with {info.holders}"
            watch.unless_excused(name, token, "what is seen is true", text)
    return info
