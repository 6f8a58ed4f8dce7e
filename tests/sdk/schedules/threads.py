"""The calls of threads, pool jobs and greenlets."""

from __future__ import annotations

import sys
import threading
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext, suppress
from contextvars import Context
from types import FrameType

import holdfast

from .checks import Call, Interrupt, Record
from .places import is_sdk_module, module_of
from .plan import DETACHED_FORMS, Step
from .program import LONG_TTL_S, Program
from .stage import Condition, ThreadStage, run_blocking


def spawn(name: str, work: Callable[..., object], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=work, args=arguments, name=name, daemon=True)
    thread.start()
    return thread


class ThreadProgram(Program):
    stage: ThreadStage

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self.is_over = threading.Event()
        self.director_id = 0
        self._threads: list[threading.Thread] = []
        self._interruptible: dict[int, Call] = {}
        """The call of each thread that has yet to get its signal."""

    async def until(self, condition: Condition, seconds: float) -> None:
        self.stage.wait(condition, seconds)

    async def sleep(self, ticks: float, turns: int = 0) -> None:
        if ticks or turns:
            time.sleep(ticks * self.stage.tick_s)  # noqa: ASYNC251 - it runs in a thread

    async def wait_for_loss(self, lock) -> None:
        lock.lost.wait(2 * self.stage.patience_s)

    def start_helper(self, context: Context, check: Callable[[], None]) -> None:
        self._threads.append(spawn("reader", context.run, check))

    def stacks(self) -> str:
        frames = sys._current_frames()
        threads = [thread for thread in threading.enumerate() if thread.ident in frames]
        return "".join(f"\n{each.name}:\n{''.join(traceback.format_stack(frames[each.ident], 14))}" for each in threads)

    def run(self) -> None:
        """Run the program, with the calling thread as its first caller."""
        for caller in range(1, len(self.plan.scripts)):
            self._threads.append(spawn(f"caller {caller}", self._run_script, caller))
        self._threads.append(spawn("director", self._direct))
        self._run_script(0)
        for thread in () if self.record.faults else self._threads:
            thread.join()

    def _direct(self) -> None:
        self.director_id = threading.get_ident()
        try:
            run_blocking(self.direct())
        finally:
            self.is_over.set()
            if self.unfinished:
                self.stage.abandon()

    def _run_script(self, caller: int) -> None:
        script = self.plan.scripts[caller]
        pool = ThreadPoolExecutor(1, f"pool {caller}") if self.plan.has_jobs else None
        for step in script:
            run_blocking(self.sleep(step.pause))
            if pool:
                pool.submit(self._run_step, caller, step).result()
            else:
                self._run_step(caller, step)
        self.unfinished.remove(caller)
        self.is_over.wait()  # A failed caller may use the grants of a thread that has ended.
        if pool:
            pool.shutdown()

    def _run_step(self, caller: int, step: Step) -> None:
        if (lock := self.lock_of(caller)) is None:
            return
        call = self.begin(caller, step)
        with call.checked(is_last_part=step.form not in DETACHED_FORMS):
            try:
                if "late" not in step.habits:
                    self._expect_signal(call)
                getattr(self, step.form)(call, lock)
            finally:
                self._interruptible.pop(threading.get_ident(), None)
        run_blocking(self.check_failed_caller(caller, call, lock))

    def _body(self, call: Call, lock) -> None:
        self._interruptible.pop(threading.get_ident(), None)
        call.enter(lock)
        try:
            with lock if "nests" in call.step.habits else nullcontext():
                run_blocking(self.work(call, lock))
        finally:
            call.leave()
            # An exception at the very start of release() is like one before it, which the SDK cannot see.
            if "late" in call.step.habits and call.step.form not in ("explicit", "timed"):
                self._expect_signal(call)

    def _detach(self, call: Call, rest: Callable[[], object]) -> None:
        """Finish the call in a new thread."""

        def finish() -> None:
            with call.checked():
                rest()
            self.unfinished.remove(call)

        call.was_granted = True
        self.unfinished.append(call)
        self._threads.append(helper := spawn(f"helper of {threading.current_thread().name}", finish))
        if not self.plan.has_jobs and call.step.form != "hand_over":
            helper.join()  # This thread is still the holder.

    # Signals.

    def _expect_signal(self, call: Call) -> None:
        ident = threading.get_ident()

        def send() -> None:
            run_blocking(self.reach(call.step.moment))
            if self._interruptible.get(ident) is call:
                self.stage.signal_waiter(self.handle_signal, ident)

        if call.step.interruption and self.stage.may_signal():
            self._interruptible[ident] = call
            if call.step.interruption == "signal-in-wait" or not self.stage.may_hold_up():
                self._threads.append(spawn("signal", send))

    def awaits_signal(self) -> bool:
        call = self._interruptible.get(threading.get_ident())
        return call is not None and call.step.interruption != "signal-in-wait"

    def handle_signal(self, frame: FrameType | None, ident: int = 0) -> None:
        """Raise an exception or use the client, if ``frame`` belongs to a call of the SDK and not to the checks."""
        while frame and not is_sdk_module(module_of(frame)):
            frame = None if module_of(frame).startswith(__package__) else frame.f_back
        if not frame or not (call := self._interruptible.pop(ident or threading.get_ident(), None)):
            return
        self.record.note(f"gets a signal at {module_of(frame)}:{frame.f_lineno} {frame.f_code.co_qualname}")
        self.record.counts[f"event {call.step.interruption}"] += 1
        if call.step.interruption != "signal-uses-client":
            call.is_interrupted = True
            raise Interrupt
        name = f"{call.name}-handler"
        errors = (holdfast.ClientClosed, holdfast.LockLost) if "close" in self.plan.events else ()
        with suppress(*errors), self.stage.client.lock(name, ttl=LONG_TTL_S, shared=True):
            pass

    # The forms of a call.

    def block(self, call: Call, lock) -> None:
        with lock:
            self._body(call, lock)

    def decorator(self, call: Call, lock) -> None:
        lock(self._body)(call, lock)

    def name_function(self, call: Call, lock) -> None:
        decorator = self.create(lambda: call.name)
        decorator(lambda: self._body(call, decorator.current))()

    def stack(self, call: Call, lock) -> None:
        with ExitStack() as stack:
            self._body(call, stack.enter_context(lock))

    def explicit(self, call: Call, lock) -> None:
        lock.acquire()
        try:
            self._body(call, lock)
        finally:
            lock.release()

    def timed(self, call: Call, lock) -> None:
        call.has_failed = not lock.acquire(timeout=call.wait_s)
        if not call.has_failed:
            try:
                self._body(call, lock)
            finally:
                lock.release()

    def acquire_and_enter(self, call: Call, lock) -> None:
        result = lock.acquire()
        if "enters-anyway" in call.step.habits and not (self.plan.kind.has_levels or self.plan.kind.is_recipe):
            with self.expecting_refusal(call), lock:
                self.check_second_acquire(call)
                self._body(call, lock)
                return
        try:
            grant = self.grant_for_block(lock, result)
        except holdfast.LockLost:
            lock.release()
            raise
        except holdfast.NotHeld:
            if "enters-anyway" in call.step.habits and self.record.shutdown == "close":
                return  # The block has given up the lost grant to acquire anew, and only then met the closed client.
            raise
        try:
            self.block(call, grant)
        finally:
            if self.plan.kind.has_levels:
                lock.release()

    def try_then_wait(self, call: Call, lock) -> None:
        run_blocking(self.announce_leaving(call))
        if not lock.acquire(timeout=0):
            self.record.counts["waits in a helper"] += 1
            call.restart_wait()
            with ThreadPoolExecutor(1, "waiter") as pool:
                call.passed_token = pool.submit(lambda: lock.acquire().token).result()
        try:
            self._body(call, lock)
        finally:
            lock.release()

    def drop(self, call: Call, lock) -> None:
        call.is_spared = False
        with ThreadPoolExecutor(1, "starter") as pool:
            pool.submit(lambda: call.enter(self.create(call.name).acquire())).result()
        run_blocking(self.outlive_helper(call))

    def attempt(self, call: Call, lock) -> None:
        if (grant := self.try_lock(call.name)) is not None:
            self.block(call, grant)

    def early_release(self, call: Call, lock) -> None:
        with lock:
            self._body(call, lock)
            getattr(lock, self.plan.kind.ending)()
            run_blocking(self.sleep(call.step.timeout))

    def observe(self, call: Call, lock) -> None:
        run_blocking(self.look_at(call, lock))

    def hand_over(self, call: Call, lock) -> None:
        lock.acquire()
        try:
            grant = lock.hand_over()
        except holdfast.LockLost:
            lock.release()
            raise
        self._detach(call, lambda: self.block(call, grant))

    def release_elsewhere(self, call: Call, lock) -> None:
        if self.plan.has_jobs:
            run_blocking(self.announce_leaving(call))
        lock.acquire()
        self._end_later(call, lock, lock.release)

    def end_elsewhere(self, call: Call, lock) -> None:
        """Leave a generator's block in another thread, as FastAPI does with a dependency."""

        def dependency():
            with lock:
                yield

        next(generator := dependency())
        self._end_later(call, lock, lambda: next(generator, None))

    def _end_later(self, call: Call, lock, end: Callable[[], object]) -> None:
        def rest() -> None:
            run_blocking(self.sleep(call.step.work))
            call.leave()
            end()

        call.enter(lock)
        self._detach(call, rest)
