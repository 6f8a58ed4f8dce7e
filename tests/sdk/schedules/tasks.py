"""The calls of asyncio tasks."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, nullcontext
from contextvars import Context

import holdfast

from .checks import Call, Record
from .plan import DETACHED_FORMS, Step
from .program import LONG_TTL_S, Program
from .stage import Condition


async def _acquired(call: Call, work: Coroutine):
    """Await an acquire through the step's asyncio function, and record when it starts and ends."""

    async def run():
        call.requested_by = call.record.position
        try:
            return await work
        finally:
            call.failed_from = call.record.position

    return await _wrapped(call, run())


async def _wrapped(call: Call, work: Coroutine):
    """Await an explicit call through the step's asyncio function."""
    match call.step.wrapper:
        case "":
            return await work
        case "gather":
            return (await asyncio.gather(work))[0]
        case "wait_for":
            return await asyncio.wait_for(work, LONG_TTL_S)
        case name:
            return await getattr(asyncio, name)(work)


class TaskProgram(Program):
    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._is_over = asyncio.Event()
        self._tasks: list[asyncio.Task] = []
        self._waiters: dict[asyncio.Event, Condition] = {}
        record.on_note = self._wake_waiters

    def _wake_waiters(self) -> None:
        for event, condition in self._waiters.items():
            if condition():
                event.set()

    async def until(self, condition: Condition, seconds: float) -> None:
        # Many short timers, because a stall of the machine uses up only one of them.
        step_s = min(seconds, 0.5)
        for _ in range(round(seconds / step_s)):
            if condition():
                return
            self._waiters[event := asyncio.Event()] = condition
            timer = asyncio.get_running_loop().call_later(step_s, event.set)
            try:
                await event.wait()
            finally:
                timer.cancel()
                del self._waiters[event]

    async def sleep(self, ticks: float, turns: int = 0) -> None:
        if ticks:
            await asyncio.sleep(ticks * self.stage.tick_s)
        for _ in range(turns):
            await asyncio.sleep(0)

    async def wait_for_loss(self, lock) -> None:
        await lock.lost

    def start_helper(self, context: Context, check: Callable[[], None]) -> None:
        async def read() -> None:
            check()

        context.run(self._spawn, "reader", read())
        thread = threading.Thread(target=context.run, args=[check], name="reader")
        thread.start()
        thread.join()  # The thread reads while the loop is running the task of the latest holder.

    def stacks(self) -> str:
        lines = []
        for task in sorted(asyncio.all_tasks(), key=asyncio.Task.get_name):
            work = task.get_coro()
            while frame := getattr(work, "cr_frame", None):
                lines.append(f"\n  {task.get_name()}: {frame.f_code.co_qualname}:{frame.f_lineno}")
                work = work.cr_await
        return "".join(lines)

    async def run(self) -> None:
        await self.prepare()
        for caller in range(len(self.plan.scripts)):
            self._spawn(f"caller {caller}", self._run_script(caller))
        await self.direct()
        self._is_over.set()
        for task in self._tasks:
            if task.done() and not task.cancelled() and task.exception():
                self.record.unexpected(task.exception(), "a task")
            task.cancel()
        await asyncio.wait(self._tasks, timeout=self.stage.patience_s)

    def _spawn(self, name: str, work: Coroutine) -> asyncio.Task:
        self._tasks.append(task := asyncio.create_task(work, name=name))
        return task

    def _finish(self, part: object) -> None:
        self.unfinished.remove(part)
        self._wake_waiters()

    async def _run_script(self, caller: int) -> None:
        script = self.plan.scripts[caller]
        for number, step in enumerate(script):
            if self._is_over.is_set():
                return
            if not (number and script[number - 1].interruption):  # A retry follows at once.
                await self.sleep(step.pause, step.turns)
            work = self._run_step(caller, step)
            if self.plan.has_jobs:
                work = asyncio.create_task(work, name=f"job {caller}.{number}")
            if self.plan.has_jobs and step.form in DETACHED_FORMS:
                # A task that awaited the job would inherit its grant.
                work.add_done_callback(lambda _: self._wake_waiters())
                await self.until(work.done, 2 * self.stage.patience_s)
            await work
        self._finish(caller)
        await self._is_over.wait()  # A failed caller may use the grants of a task that has ended.

    async def _run_step(self, caller: int, step: Step) -> None:
        if (lock := self.lock_of(caller)) is None:
            return
        call, task = self.begin(caller, step), asyncio.current_task()
        limit = asyncio.timeout(None)

        async def interrupt() -> None:
            if "late" in step.habits:
                await self.until(lambda: call.has_left, 2 * self.stage.patience_s)
            await self.reach(step.moment)
            call.is_interrupted = True
            self.record.note(f"{step.interruption} of {task.get_name()}")
            self.record.counts[f"event {step.interruption}"] += 1
            if step.interruption == "cancel":
                task.cancel()
            else:
                limit.reschedule(0)

        interrupter = step.interruption and self._spawn("interrupter", interrupt())
        with call.checked(is_last_part=step.form not in DETACHED_FORMS):
            async with limit:
                await getattr(self, step.form)(call, lock)
            if call.is_interrupted and step.interruption == "cancel":
                self.record.fault("a cancellation was swallowed")
        if interrupter:
            interrupter.cancel()
        if call.is_interrupted and step.interruption == "cancel":
            task.uncancel()
        if task.cancelling():
            self.record.fault("a task still counts as cancelled")
        await self.check_failed_caller(caller, call, lock)

    async def _body(self, call: Call, lock) -> None:
        call.enter(lock)
        try:
            async with lock if "nests" in call.step.habits else nullcontext():
                await self.work(call, lock)
        finally:
            call.leave()

    async def _detach(self, call: Call, rest: Callable[..., Awaitable], lock) -> None:
        """Finish the call in a new task."""

        async def finish() -> None:
            await self.sleep(call.step.timeout, call.step.turns)
            with call.checked():
                await rest(call, lock)
            self._finish(call)

        call.was_granted = True
        self.unfinished.append(call)
        helper = self._spawn(f"helper of {asyncio.current_task().get_name()}", finish())
        if not self.plan.has_jobs and call.step.form != "hand_over":
            await helper  # This task is still the holder.

    # The forms of a call.

    async def block(self, call: Call, lock) -> None:
        async with lock:
            await self._body(call, lock)

    async def decorator(self, call: Call, lock) -> None:
        await lock(self._body)(call, lock)

    async def name_function(self, call: Call, lock) -> None:
        decorator = self.create(lambda: call.name)

        @decorator
        async def work() -> None:
            await self._body(call, decorator.current)

        await work()

    async def stack(self, call: Call, lock) -> None:
        async with AsyncExitStack() as stack:
            await self._body(call, await stack.enter_async_context(lock))

    async def explicit(self, call: Call, lock) -> None:
        grant = await _acquired(call, lock.acquire())
        try:
            await self._body(call, lock)
        finally:
            # A helper task does not inherit the grant of a recipe.
            await _wrapped(call, (grant if self.plan.kind.is_recipe and call.step.wrapper else lock).release())

    async def timed(self, call: Call, lock) -> None:
        call.has_failed = not await _acquired(call, lock.acquire(timeout=call.wait_s))
        if not call.has_failed:
            try:
                await self._body(call, lock)
            finally:
                await lock.release()

    async def acquire_and_enter(self, call: Call, lock) -> None:
        result = await _acquired(call, lock.acquire())
        if "enters-anyway" in call.step.habits and not (self.plan.kind.has_levels or self.plan.kind.is_recipe):
            with self.expecting_refusal(call):
                async with lock:
                    self.check_second_acquire(call)
                    await self._body(call, lock)
                    return
        try:
            grant = self.grant_for_block(lock, result)
        except holdfast.LockLost:
            await lock.release()
            raise
        try:
            await self.block(call, grant)
        finally:
            if self.plan.kind.has_levels:
                await lock.release()

    async def try_then_wait(self, call: Call, lock) -> None:
        async def wait() -> None:
            await lock.acquire()

        await self.announce_leaving(call)
        if not await lock.acquire(timeout=0):
            self.record.counts["waits in a helper"] += 1
            call.restart_wait()
            await asyncio.create_task(wait(), name="waiter")
        try:
            await self._body(call, lock)
        finally:
            await lock.release()

    async def drop(self, call: Call, lock) -> None:
        async def start() -> None:
            call.enter(await self.create(call.name).acquire())

        call.is_spared = False
        # The SDK would count a task that awaits the starter directly as the owner.
        starter = asyncio.create_task(start(), name="starter")
        starter.add_done_callback(lambda _: self._wake_waiters())
        await self.until(starter.done, 2 * self.stage.patience_s)
        await starter
        await self.outlive_helper(call)

    async def attempt(self, call: Call, lock) -> None:
        if (grant := await _wrapped(call, self.try_lock(call.name))) is not None:
            await self.block(call, grant)

    async def early_release(self, call: Call, lock) -> None:
        async with lock:
            await self._body(call, lock)
            await getattr(lock, self.plan.kind.ending)()
            await self.sleep(call.step.timeout)

    async def observe(self, call: Call, lock) -> None:
        await self.look_at(call, lock)

    async def hand_over(self, call: Call, lock, rest: Callable[..., Awaitable] | None = None) -> None:
        await _acquired(call, lock.acquire())
        try:
            grant = lock.hand_over()
        except holdfast.LockLost:
            await lock.release()
            raise
        await self._detach(call, rest or self.block, grant)

    async def release_elsewhere(self, call: Call, lock) -> None:
        async def release(call: Call, lock) -> None:
            call.leave()
            await _wrapped(call, lock.release())

        if self.plan.has_jobs:
            await self.announce_leaving(call)
        await _acquired(call, lock.acquire())
        call.enter(lock)
        await self._detach(call, release, lock)

    async def end_elsewhere(self, call: Call, lock) -> None:
        """Pass the grant to a task that releases it without a block, after this one has ended."""

        async def finish(call: Call, grant) -> None:
            try:
                await self._body(call, grant)
            finally:
                await grant.release()

        await self.hand_over(call, lock, finish)
