"""The parts of a program that threads and tasks have in common: its locks, bodies, events and final checks."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context, copy_context
from functools import partial

import holdfast

from .checks import BodyError, Call, Record
from .kinds import sibling_of
from .plan import OWN_OBJECT_FORMS, SHUTDOWNS, Moment, Step
from .stage import Condition, result_of

POLLS_MAX = 50
LONG_TTL_S = 300
SHORT_TTL_S = 0.1
OUTAGE_TTL_S = 0.2


class Program(ABC):
    def __init__(self, record: Record) -> None:
        self.record, self.plan, self.stage = record, record.plan, record.stage
        self._helpers: list[tuple[Context, Callable[[], None]]] = []
        """The checks that blocks have left behind. Each later body runs them in a new task or thread."""
        self._first_failures: dict[int, int] = {}
        """The position of each caller's first failure since its latest grant."""
        self._leaving: list[Call] = []
        """The calls whose grant outlives the thread, job or task that acquires it, on a shared object."""
        self._stray_callers: list[Call] = []
        """The failed calls that are trying to use a grant."""
        self.is_running = False
        self.unfinished: list[object] = list(range(len(self.plan.scripts)))
        """The numbers of the scripts, and the calls that helpers have taken over."""
        callers = range(len(self.plan.scripts))
        self.names = [f"{self.stage.prefix}{number if self.plan.sharing == 'own names' else 0}" for number in callers]
        if self.plan.kind_name == "tree" or self.plan.seed % 2:  # A tag also keeps a sibling in the same shard group.
            self.names = [f"{{{name}}}" for name in self.names]
        self._wait_s = None if self.plan.wait is None else self.plan.wait * self.stage.tick_s
        self._expires = not {"max_duration", "no-renewal"}.isdisjoint(self.plan.events)

    @abstractmethod
    async def until(self, condition: Condition, seconds: float) -> None:
        """Wait until the condition is true or the time has passed."""

    @abstractmethod
    async def sleep(self, ticks: float, turns: int = 0) -> None:
        """Wait for a time, and then for some iterations of the event loop."""

    @abstractmethod
    async def wait_for_loss(self, lock) -> None:
        """Wait for ``lock.lost``."""

    @abstractmethod
    def start_helper(self, context: Context, check: Callable[[], None]) -> None:
        """Run the check in another task or thread."""

    @abstractmethod
    def stacks(self) -> str:
        """Describe where the callers are."""

    # Lock objects.

    async def prepare(self) -> None:
        plan, client = self.plan, self.stage.client
        self.options = {"ttl": OUTAGE_TTL_S if "outage" in plan.events else LONG_TTL_S, **plan.kind.options}
        if plan.kind.has_session:
            self.options["session"] = client.session(ttl=self.options.pop("ttl"))
        if "max_duration" in plan.events:
            self.options["max_duration"] = SHORT_TTL_S
        if "no-renewal" in plan.events:
            self.options |= {"ttl": SHORT_TTL_S, "renew": False}
        if self._expires:
            self.record.threaten()
        count = {"one object": 1, "two objects": 2, "new objects": 0, "own names": len(self.names)}[plan.sharing]
        self._locks = [self._create_lock(name) for name in self.names[:count]]
        self.is_running = True

    def create(self, name):
        return self.plan.kind.create(self.stage.client, name, wait=self._wait_s, **self.options)

    def _create_lock(self, name: str):
        lock = self.create(name)
        if self.plan.listens:
            lock.on_lost(self.record.on_lost)
        return lock

    def lock_of(self, caller: int):
        """Return the caller's lock object, or None if a shutdown prevents its creation."""
        try:
            return self._locks[caller % len(self._locks)] if self._locks else self._create_lock(self.names[caller])
        except (holdfast.ClientClosed, holdfast.SessionLost):
            if not self.record.shutdown:
                raise
            return None

    def try_lock(self, name: str):
        if self.plan.kind.is_plain:
            return self.stage.client.try_lock(name, **self.options)
        return self.stage.client.try_any([name, sibling_of(name)], **self.options)

    # Calls.

    def begin(self, caller: int, step: Step) -> Call:
        wait_s = {"timed": step.timeout * self.stage.tick_s, "attempt": 0}.get(step.form, self._wait_s)
        return Call(self.record, step, self.names[caller], wait_s)

    async def work(self, call: Call, lock) -> None:
        """Do what a body does between entering and leaving."""
        habits, rival, is_doomed = call.step.habits, self.stage.rival, self._expires or bool(self.record.shutdown)
        if "leaves-helper" in habits:
            self._helpers.append((copy_context(), partial(call.check_helper, lock)))
        if "leaves-job" in habits:  # A pool passes no context to its jobs.
            self._helpers.append((Context(), partial(call.check_helper, lock, has_context=False)))
        for context, check in self._helpers[-3:]:
            self.start_helper(context.copy(), check)
        if "renews" in habits:
            await result_of(lock.renew())
        if "breaks" in habits and call.name in call.tokens:
            is_doomed |= await self._break(call.name, call.tokens[call.name])
        if "awaits-loss" in habits and is_doomed and not self.record.was_disconnected:
            self.record.note("waits for the loss")
            await self.wait_for_loss(lock)
        elif "polls" in habits and is_doomed:
            self.record.note("polls for the loss")
            for _ in range(POLLS_MAX):
                if not lock.held:
                    break
                await self.sleep(1)
        await self.sleep(call.step.work, call.step.turns)
        for name, token in call.tokens.items() if "verifies" in habits else ():
            if not await result_of(rival.check(name, token)):
                call.note_replaced("the service does not know the grant")
        call.check_grant(lock)
        if "raises" in habits:
            raise BodyError

    async def look_at(self, call: Call, lock) -> None:
        """Read the object as a caller without a grant."""
        call.wait_s = None
        for _ in range(2):
            repr(lock), lock.held, lock.remaining()
            await self.sleep(call.step.timeout, call.step.turns)

    def grant_for_block(self, lock, result):
        """Return the object whose block continues under the grant of ``result = lock.acquire()``."""
        return lock if self.plan.kind.has_levels else result if self.plan.kind.is_recipe else lock.hand_over()

    @contextmanager
    def expecting_refusal(self, call: Call) -> Iterator[None]:
        """Check that a block after the caller's own acquire raises at once, unless that grant may be lost."""
        call.restart_wait()
        self.record.counts["blocks after an acquire"] += 1
        try:
            yield
        except holdfast.AlreadyHeld as error:
            if "hand_over()" not in str(error):
                raise
        except holdfast.ClientClosed:  # The caller has yet to release the grant of its acquire.
            if call.was_granted or self.record.shutdown != "close":
                raise
        except holdfast.LockTimeout:
            self.check_second_acquire(call)
            raise

    def check_second_acquire(self, call: Call) -> None:
        if not call.may_lose():
            self.record.fault("a block is not refused after its caller's acquire")

    async def outlive_helper(self, call: Call) -> None:
        """Check that a grant stays after its object was dropped and its acquirer has ended. Then break it."""
        try:
            self.record.collect_garbage()
            await self.sleep(call.step.work + 1, call.step.turns)
            for name, token in call.tokens.items():
                if not (await result_of(self.stage.rival.check(name, token)) or call.may_be_replaced()):
                    self.record.fault("a dropped lock was released")
        finally:
            call.leave()
        await self._break(call.name, call.tokens.get(call.name, 0))

    async def announce_leaving(self, call: Call) -> None:
        """Register a call whose acquirer will return, so that no failed caller ends its grant within the rules."""
        self._leaving.append(call)
        await self.until(lambda: not self._stray_callers, self.stage.patience_s)
        call.restart_wait()

    async def check_failed_caller(self, caller: int, call: Call, lock) -> None:
        """Check that a failed caller can use no grant, unless a helper has requested it since and has returned."""
        if self.plan.has_jobs or (call.was_granted and call.step.form in ("block", "explicit", "timed")):
            self._first_failures.pop(caller, None)
        if call.step.form in (*OWN_OBJECT_FORMS, "observe"):
            return
        if not call.has_failed:
            if call.step.form == "try_then_wait":
                self._first_failures.setdefault(caller, call.failed_from)
            return
        failed_from = self._first_failures.setdefault(caller, call.failed_from)
        self._stray_callers.append(call)
        try:
            others = [each for each in self._leaving.copy() if not (each.has_failed or each.has_ended)]
            if all(each.requested_by < failed_from for each in others):
                with suppress(*[holdfast.ClientClosed] * ("close" in self.plan.events)):
                    await self._use_after_failure(call, lock)
        finally:
            self._stray_callers.remove(call)
            self.record.on_note()

    async def _use_after_failure(self, call: Call, lock) -> None:
        habits = call.step.habits
        if "checks-ownership" in habits and (lock.held or await result_of(lock.owned())):
            self.record.fault("a caller whose acquire has failed owns the lock")
        for method in dict.fromkeys(["release", self.plan.kind.ending, "hand_over"]) if "ends-anyway" in habits else ():
            self.record.counts["endings after a failure"] += 1
            with suppress(holdfast.NotHeld, holdfast.LockLost):
                ending = getattr(lock, method)()
                await result_of(asyncio.shield(ending) if "shields" in habits and method != "hand_over" else ending)
                self.record.fault("a caller whose acquire has failed ends a grant", method)

    # Events.

    async def reach(self, moment: Moment) -> None:
        goal = self.record.position + moment.notes
        await self.until(lambda: self.record.position >= goal or not self.unfinished, 10 * self.stage.tick_s)
        await self.sleep(0, moment.turns)

    async def _inject(self, event: str, name: str, ticks: int) -> None:
        record, stage = self.record, self.stage
        match event:
            case "compete":
                lock = stage.rival.lock(name, ttl=LONG_TTL_S, wait=3 * stage.tick_s)
                await self._hold_as_rival(await result_of(lock.acquire()), ticks)
            case "steal" | "steal-now":
                threat = record.threaten()
                record.note(event)
                steal = stage.rival.steal(name, ttl=LONG_TTL_S, now=event == "steal-now", wait=stage.patience_s)
                lock = await result_of(steal)
                threat.token = lock.token
                await self._hold_as_rival(lock, ticks)
            case "break":
                await self._break(name)
            case "close" | "end-session":
                await self._shut_down(event)
                lock = stage.rival.lock(name, ttl=LONG_TTL_S, wait=stage.patience_s / 2)
                await self._hold_as_rival(await result_of(lock.acquire()), ticks)
            case "expire":
                record.threaten()
                record.note(event)
                await result_of(stage.expire(name))
            case "reconnect" | "outage":
                if event == "outage":
                    record.threaten()
                    ticks += OUTAGE_TTL_S / stage.tick_s
                record.was_disconnected = True
                record.delay_s += ticks * stage.tick_s
                record.note("cuts the connection")
                await result_of(stage.cut_off())
                await self.sleep(ticks)
                await result_of(stage.heal())
                record.note("has restored the connection")

    async def _shut_down(self, event: str) -> None:
        record = self.record
        record.threaten(spares_work=True)
        record.shutdown = event
        record.note(event)
        record.counts["shutdowns during a body"] += bool(record.inside)
        await result_of(self.stage.client.close() if event == "close" else self.options["session"].end())
        for call in record.inside.copy():
            if call.is_spared:
                call.expect_loss()
        record.note("has shut down")

    def _check_overlap_with_rival(self, name: str, token: int) -> None:
        for call in self.record.inside.copy():
            if call.tokens.get(name, token) < token or (name in call.tokens and not self.record.threats):
                call.note_replaced("overlap with another client")

    async def _hold_as_rival(self, lock, ticks: int) -> None:
        try:
            name, token = lock.name, lock.token
            self.record.note(f"rival holds {token}")
            self._check_overlap_with_rival(name, token)
            await self.sleep(ticks)
            self._check_overlap_with_rival(name, token)
        finally:
            self.record.note("rival releases")
            await result_of(lock.release())

    async def _break(self, name: str, token: int = 0) -> bool:
        """Take the lock from one holder or from all, and return whether it had such a holder."""
        threat = self.record.threaten()
        self.record.note(f"breaks {token or name}")
        try:
            await result_of(self.stage.rival.force_release(name, token=token, now=True))
        except holdfast.NotHeld:
            return False
        # Until it learns of the loss, an agent or a session may pass the grant to a later call.
        if not self.stage.has_agent and not self.plan.kind.has_session:
            threat.position = self.record.position
            threat.token = token or threat.token
        return True

    # The whole program.

    async def direct(self) -> None:
        """Inject the events, wait for the callers, and check that nothing stays held while they are still alive."""
        refusals = holdfast.LockTimeout, holdfast.NotHeld, holdfast.CapacityMismatch, holdfast.Unavailable
        for event, moment in self.plan.events.items():
            await self.reach(moment)
            self.record.counts[f"event {event}"] += 1
            with suppress(*refusals, holdfast.LockLost):
                await self._inject(event, self.names[0], moment.turns)
        await self.until(lambda: not self.unfinished, self.stage.patience_s)
        self.is_running = False
        if self.unfinished:
            self.record.fault("a call hangs", self.stacks())
            return
        for name in dict.fromkeys(self.names):
            await self._check_free(name)
            if self.plan.kind.has_sibling:
                await self._check_free(sibling_of(name))
        if any(lock.held for lock in self._locks):
            self.record.fault("held is true after the last release")
        self._check_records()
        if (session := self.options.get("session")) and self.plan.events.keys().isdisjoint(SHUTDOWNS):
            self.record.threaten()
            with suppress(holdfast.SessionLost):
                await result_of(session.end())

    def _check_records(self) -> None:
        """Check that the records grow with the callers, not with their calls. No public member shows them."""
        limit = 2 * len(self.plan.scripts) + 1
        for lock in self._locks:
            records = lock._ownership.all()
            owners = Counter(record.holder.running_owner for record in records[1:])
            if len(records) > limit or any(count > 2 for owner, count in owners.items() if owner is not None):
                self.record.fault("ended grants pile up", len(records))

    async def _check_free(self, name: str) -> None:
        waited = 0
        while (info := await result_of(self.stage.rival.get(name))).held or info.waiters:
            if waited * self.stage.tick_s > self.stage.patience_s:
                self.record.fault("a lock stays held", f"{name}: {[holder.token for holder in info.holders]}")
                return
            await self.sleep(ticks := 1 + waited // 2)
            waited += ticks
