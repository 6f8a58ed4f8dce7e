"""The stages on the test kit's clock. The same seeds in the same order give the same traces."""

from __future__ import annotations

import asyncio
import sys
import traceback
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from datetime import timedelta
from functools import cache
from types import FrameType

import holdfast
import holdfast.sync
from holdfast.testing import Simulation, SyncSimulation
from holdfast.testing.world import World

from .baton import Baton, Deadlocked
from .checks import Record
from .hold_ups import HoldUps
from .places import Places, global_tables, module_of
from .stage import Condition, Handler, run_blocking
from .tasks import TaskProgram
from .threads import ThreadProgram, spawn

CORE_INTERVAL = 7
"""One program in this many holds threads up inside the client's core too."""
STALL_S = 3600
"""A limit in real time that no busy machine reaches. Hangs are found on the simulated clock."""


class _Simulated:
    is_simulated, has_agent = True, False
    tick_s, lateness_s, patience_s = 0.01, 0.11, 10.0

    def __init__(self, cleanup: ExitStack) -> None:
        cleanup.callback(self._drop_clients)

    def _drop_clients(self) -> None:
        """Let the clients be collected, or the test kit would move them into the next simulation."""
        self.client = self.rival = self._simulation = self._loop = self._baton = None

    def _begin(self, record: Record) -> None:
        self._start, self.prefix = self._simulation.now, f"{record.plan.seed}/lock"

    def now_s(self) -> float:
        return (self._simulation.now - self._start).total_seconds() if self._simulation else 0

    def _step_s(self, record: Record) -> float:
        """Return the clock's next step, which grows while nothing happens."""
        return self.tick_s * max(1, int((self.now_s() - record.traced_s) / self.tick_s / 3))

    def cut_off(self):
        return self._simulation.cut_off(self.client)

    def heal(self):
        return self._simulation.heal(self.client)

    def expire(self, name: str):
        return self._simulation.expire(name)


@cache
def _start_test_kit() -> None:
    """Let the test kit wrap ``Thread.start`` for good, which it must not do while the baton has replaced that."""
    with SyncSimulation():
        pass


def _is_in_test_kit(frame: FrameType) -> bool:
    return any(module_of(each).startswith("holdfast.testing") for each, _ in traceback.walk_stack(frame))


class SimulatedThreads(_Simulated):
    def __init__(self, cleanup: ExitStack, places: Places, seed: int) -> None:
        super().__init__(cleanup)
        _start_test_kit()
        for table in global_tables():
            if not table:  # It may be a cache, whose entries would add places to the next batch.
                cleanup.callback(table.clear)
        self._places, self._baton, self._is_abandoned = places, Baton(seed), False
        cleanup.enter_context(self._baton.installed())
        self._popularity = Counter()
        cleanup.push(lambda kind, *_: kind is Deadlocked and self._is_abandoned)
        self._simulation = cleanup.enter_context(SyncSimulation(seed=seed, stall_after=STALL_S))
        self.client, self.rival = holdfast.sync.connect(), holdfast.sync.connect()

    @contextmanager
    def _skipping_core(self) -> Iterator[None]:
        """Skip the places under the test kit's mutex, which cause most of the cost and admit few races."""
        enter, leave, places = World.__enter__, World.__exit__, self._places

        def mute_and_enter(world: World) -> None:
            places.mute_thread()
            enter(world)

        def leave_and_unmute(world: World, *error: object) -> None:
            leave(world, *error)
            places.unmute_thread()

        World.__enter__, World.__exit__ = mute_and_enter, leave_and_unmute
        places.mute_thread()
        try:
            yield
        finally:
            World.__enter__, World.__exit__ = enter, leave

    def run(self, record: Record) -> None:
        self._begin(record)
        program = ThreadProgram(record)
        run_blocking(program.prepare())
        self._places.report_to(HoldUps(program, self._popularity))
        try:
            with self._skipping_core() if record.plan.seed % CORE_INTERVAL else nullcontext():
                self._run_clock(program)
        except Deadlocked:
            self.abandon()
            record.fault("threads wait for each other's mutexes", program.stacks())
        finally:
            self._places.report_to(None)

    def _run_clock(self, program: ThreadProgram) -> None:
        baton, record = self._baton, program.record
        first = spawn("caller 0", program.run)
        baton.run_others()
        while first.is_alive() and not self._is_abandoned:
            step_s = self._step_s(record)
            baton.now_s = round(baton.now_s + step_s, 6)
            self._simulation.advance(step_s)
            if record.plan.lags:
                self._simulation.pause(self.client)
            baton.run_others()
            if record.plan.lags:
                self._simulation.resume(self.client)

    def wait(self, condition: Condition, seconds: float) -> None:
        self._baton.wait(condition, seconds)

    def may_hold_up(self) -> bool:
        return self._baton.has_caller

    def hold_up(self, condition: Condition, seconds: float) -> None:
        self._baton.wait(condition, seconds, is_held_up=True)

    def may_signal(self) -> bool:
        return True

    def signal_self(self, handler: Handler, frame: FrameType) -> None:
        # The real transport blocks signals while it works, but the test kit's does not.
        if not _is_in_test_kit(frame):
            handler(frame)

    def signal_waiter(self, handler: Handler, ident: int) -> None:
        def handle_if_waiting_for_event() -> None:
            for frame, _ in traceback.walk_stack(sys._getframe()):
                if frame.f_code.co_qualname == "Event.wait":
                    handler(frame)

        self._baton.signal(ident, handle_if_waiting_for_event)

    def abandon(self) -> None:
        self._is_abandoned = True


class SimulatedTasks(_Simulated):
    def __init__(self, cleanup: ExitStack, seed: int) -> None:
        super().__init__(cleanup)
        self._loop = cleanup.enter_context(asyncio.Runner(loop_factory=asyncio.SelectorEventLoop)).get_loop()
        self._simulation = simulation = cleanup.enter_context(Simulation(seed=seed, stall_after=STALL_S))
        start = simulation.now
        self._loop.time = lambda: (simulation.now - start) / timedelta(seconds=1)
        self._loop.run_until_complete(self._connect())

    async def _connect(self) -> None:
        self.client, self.rival = await holdfast.connect(), await holdfast.connect()

    def run(self, record: Record) -> None:
        self._begin(record)
        self._loop.run_until_complete(self._run_clock(record))

    async def _run_clock(self, record: Record) -> None:
        director = asyncio.create_task(TaskProgram(record).run(), name="director")
        await self._simulation.advance()
        while not director.done():
            if record.plan.lags:
                await self._simulation.pause(self.client)
            await self._simulation.advance(self._step_s(record))
            if record.plan.lags:
                await self._simulation.resume(self.client)
        director.result()
