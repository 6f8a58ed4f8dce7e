"""The stages with a real node. A seed fixes the program, but not its timing.

Throughout, the client also holds a bystander's lock, which no program may affect.
"""

from __future__ import annotations

import asyncio
import itertools
import signal
import threading
import time
from collections import Counter
from contextlib import ExitStack, suppress
from math import ceil, inf
from types import FrameType

import holdfast
import holdfast.sync

from .checks import Record
from .hold_ups import HoldUps
from .places import Places
from .program import LONG_TTL_S
from .servers import Servers
from .stage import Condition, Handler, result_of, run_blocking
from .tasks import TaskProgram
from .threads import ThreadProgram

TIMEOUT_S = 60
_numbers = itertools.count()


class _Real:
    is_simulated = False
    # A busy machine can delay any call, so only a hang counts as late.
    tick_s, lateness_s, patience_s = 0.003, inf, 20.0

    def __init__(self, servers: Servers, path: str) -> None:
        self._servers, self._path = servers, path
        self.has_agent = path == "agent"

    def now_s(self) -> float:
        return time.monotonic() - self._started_s

    def cut_off(self) -> None:
        self._servers.reset_connections(self._path)

    def heal(self) -> None:
        """Do nothing, because the proxy accepts new connections at once."""

    async def _connect(self, connect, **options) -> None:
        urls, key = self._servers.urls, self._servers.api_key
        self.client = await result_of(connect(urls[self._path], key, timeout=TIMEOUT_S, **options))
        self.rival = await result_of(connect(urls["rival"], key, timeout=TIMEOUT_S))
        self._bystander = self.client.lock(f"{next(_numbers)}/bystander", ttl=LONG_TTL_S)
        await result_of(self._bystander.acquire())
        self._bystander_lost = self._bystander.lost

    def _begin(self) -> None:
        self._started_s, self.prefix = time.monotonic(), f"{next(_numbers)}/lock"

    async def _end(self, record: Record) -> None:
        if record.shutdown == "close":
            with suppress(holdfast.LockLost):  # The client stays connected for as long as this lock is spared.
                await result_of(self._bystander.release())
        elif self._bystander_lost.is_set() or not self._bystander.held:
            record.fault("a bystander has lost its lock")
        elif record.was_disconnected:
            await result_of(self._bystander.renew())  # The next program expects a connection.

    async def _disconnect(self) -> None:
        await result_of(self.client.close())
        await result_of(self.rival.close())


class RealTasks(_Real):
    def __init__(self, cleanup: ExitStack, servers: Servers, path: str) -> None:
        super().__init__(servers, path)
        self._runner = cleanup.enter_context(asyncio.Runner(loop_factory=asyncio.SelectorEventLoop))
        self._runner.run(self._connect(holdfast.connect, held_by="agent" if self.has_agent else None))
        cleanup.callback(lambda: self._runner.run(self._disconnect()))

    def run(self, record: Record) -> None:
        self._runner.run(self._run(record))

    async def _run(self, record: Record) -> None:
        self._begin()
        await asyncio.create_task(TaskProgram(record).run(), name="director")
        await self._end(record)


class RealBlocking(_Real):
    """The base of the stages for threads and for greenlets."""

    def __init__(self, cleanup: ExitStack, servers: Servers, path: str) -> None:
        super().__init__(servers, path)
        run_blocking(self._connect(holdfast.sync.connect))
        cleanup.callback(lambda: run_blocking(self._disconnect()))

    def run(self, record: Record) -> None:
        self._begin()
        program = ThreadProgram(record)
        run_blocking(program.prepare())
        with suppress(SystemExit):
            self._run_program(program)
        run_blocking(self._end(record))

    def _run_program(self, program: ThreadProgram) -> None:
        program.run()

    def wait(self, condition: Condition, seconds: float) -> None:
        # Count the pauses, because a stall of the machine uses up only one of them.
        for _ in range(ceil(seconds / self.tick_s)):
            if condition():
                return
            time.sleep(self.tick_s)  # the polling interval


class RealThreads(RealBlocking):
    def __init__(self, cleanup: ExitStack, places: Places, servers: Servers, path: str) -> None:
        super().__init__(cleanup, servers, path)
        self._places, self._popularity = places, Counter()
        self._place: FrameType | None = None
        """The frame at whose start the main thread is sending itself a signal."""
        previous = signal.signal(signal.SIGUSR1, lambda _, frame: self._handler(self._place or frame))
        cleanup.callback(signal.signal, signal.SIGUSR1, previous)

    def _run_program(self, program: ThreadProgram) -> None:
        self._program = program
        self._places.report_to(HoldUps(program, self._popularity))
        try:
            program.run()
        finally:
            self._handler = lambda frame: None
            self._places.report_to(None)

    def hold_up(self, condition: Condition, seconds: float) -> None:
        self.wait(condition, 2 * seconds)  # Round trips take time here.

    def may_hold_up(self) -> bool:
        return threading.get_ident() != self._program.director_id  # That thread only uses the rival.

    def may_signal(self) -> bool:
        return threading.current_thread() is threading.main_thread()

    def signal_self(self, handler: Handler, frame: FrameType) -> None:
        self._handler, self._place = handler, frame
        try:
            signal.raise_signal(signal.SIGUSR1)
        finally:
            self._place = None

    def signal_waiter(self, handler: Handler, ident: int) -> None:
        self._handler = handler
        signal.pthread_kill(ident, signal.SIGUSR1)

    def abandon(self) -> None:
        def leave(frame: FrameType | None) -> None:
            raise SystemExit

        self.signal_waiter(leave, threading.main_thread().ident)
