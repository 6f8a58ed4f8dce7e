"""An asyncio event loop on simulated time and connections. Each process has one, and the world steps them all.

The production code runs on it unchanged. As in asyncio's own loops, one iteration runs the callbacks that were ready
when it started, so every interleaving that is possible between two iterations is possible here.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections import deque
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from tests.simulation.fibers import Fiber

if TYPE_CHECKING:
    from tests.simulation.world import World

TIMER_SLACK_S = 1e-6
"""The tolerance for rounding between a process's clock and the world's, so that a timer never fires early."""
WALL_S = 1.85e9
"""The Unix time at which runs start."""
TURN_COST_S = 40e-6
"""The maximum duration of one loop iteration."""


class Process:
    """A simulated process on a machine, with an event loop and a clock that has its own rate and offset."""

    def __init__(self, world: World, name: str, host: str, *, rate: float = 1.0, offset_s: float = 0.0) -> None:
        self.world = world
        self.name = name
        self.host = host
        self.alive = True
        self.paused_until = 0.0
        self._rate = rate
        self._since = world.now
        """The time at which the clock was last adjusted. It has run at ``rate`` since then."""
        self._shown_s = offset_s + world.now * rate
        """The clock's reading at the last adjustment."""
        self._asleep_s = 0.0
        """The total time for which the machine was suspended, by its own clock."""
        self.asleep_until = 0.0
        self._frozen_until = self._frozen_s = 0.0
        """The end and total length of the virtual machine's freezes, which stop all clocks except the wall clock."""
        self.wall_offset_s = 0.0
        """The error of the wall clock."""
        self._ready: deque[asyncio.Handle] = deque()
        self._scheduled = False
        self._chance = world.stream(f"turns of {name}")
        self.loop = SimLoop(self)  # type: ignore[abstract]
        self.on_turn: Callable[[], None] | None = None
        """A hook that is called after each loop iteration, and before the process waits for its disk."""
        self.may_block: Callable[[], bool] = bool
        """Returns whether the process may have to wait for its disk."""

    def clock_s(self) -> float:
        """Return CLOCK_MONOTONIC, which stops while the machine is suspended."""
        return self._shown_s + (self.world.now - self._since) * self._rate - self._frozen_s - self._asleep_s

    def boottime_s(self) -> float:
        """Return CLOCK_BOOTTIME."""
        return self._shown_s + (self.world.now - self._since) * self._rate - self._frozen_s

    def boottime_ms(self) -> float:
        return self.boottime_s() * 1000

    def wall_s(self) -> float:
        return WALL_S + self.world.now + self.wall_offset_s

    def wall_ms(self) -> float:
        return self.wall_s() * 1000

    def slew(self, rate: float) -> None:
        self._shown_s, self._since, self._rate = self.boottime_s() + self._frozen_s, self.world.now, rate

    def until(self, clock_s: float) -> float:
        """Return the real seconds until CLOCK_MONOTONIC reaches ``clock_s``, assuming that no fault intervenes."""
        return (clock_s - self.clock_s()) / self._rate

    def post(self, handle: asyncio.Handle) -> None:
        """Schedule a callback for the next loop iteration."""
        if self.alive:
            self._ready.append(handle)
            if not self._scheduled:
                self._scheduled = True
                self.world.at(self.world.now, self._turn)

    def call(self, callback: Callable[..., object], *arguments: object) -> None:
        self.post(asyncio.Handle(callback, arguments, self.loop))

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Start a task in this process from outside. The task is not awaited, so any exception counts as unhandled."""

        async def watched() -> None:
            del self.world.unstarted[work]
            try:
                await work
            except Exception as error:  # noqa: BLE001 - whatever it is, the run has found it
                self.loop.call_exception_handler({"message": f"{name} failed", "exception": error})

        self.world.unstarted[work] = None
        self.call(lambda: self.loop.create_task(watched(), name=name))

    def pause(self, seconds: float) -> None:
        """Pause the process, as SIGSTOP or a long garbage collection would. Incoming data is processed afterwards."""
        self.paused_until = max(self.paused_until, self.world.now + seconds)

    def suspend(self, seconds: float) -> None:
        """Suspend the machine, which stops CLOCK_MONOTONIC but not CLOCK_BOOTTIME."""
        until = self.world.now + seconds
        self._asleep_s += max(until - max(self.world.now, self.asleep_until, self._frozen_until), 0.0) * self._rate
        self.asleep_until = max(self.asleep_until, until)
        self.pause(seconds)

    @property
    def is_frozen(self) -> bool:
        return self.world.now < self._frozen_until

    def freeze(self, seconds: float) -> None:
        """Freeze the virtual machine on which the process runs."""
        since, until = max(self.world.now, self._frozen_until), self.world.now + seconds
        self._frozen_s += max(until - since, 0.0) * self._rate
        # CLOCK_MONOTONIC would run backwards if both faults stopped it.
        self._asleep_s -= max(min(until, self.asleep_until) - since, 0.0) * self._rate
        self._frozen_until = max(self._frozen_until, until)
        self.pause(seconds)

    def die(self) -> None:
        self.alive = False
        self._ready.clear()

    def _wake(self, at: float) -> None:
        self._scheduled = True
        self.world.at(at, self._turn)

    def _turn(self) -> None:
        if not self.alive:
            return
        if self.world.now < self.paused_until:
            self._wake(self.paused_until)
            return
        self.run_blocking(self._run_ready)

    def run_blocking(self, work: Callable[[], None]) -> None:
        """Start work in the middle of which time may pass."""
        if self.may_block():
            Fiber(self, work).resume()
        else:
            work()

    def _run_ready(self) -> None:
        ready = self._ready
        self.world.running = self
        asyncio._set_running_loop(self.loop)
        try:
            for _ in range(len(ready)):
                handle = ready.popleft()
                if not handle._cancelled:
                    handle._run()
                if not self.alive:  # what has just run may have ended it
                    return
        finally:
            asyncio._set_running_loop(None)
        self._scheduled = False
        if ready:
            self._wake(self.world.now + self._chance.random() * TURN_COST_S)
        if self.on_turn is not None:
            self.on_turn()


class SimLoop(asyncio.AbstractEventLoop):
    """The subset of the event loop interface that the production code uses."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self.signals: dict[int, Callable[[], object]] = {}
        self.time = process.clock_s

    get_debug = bool
    """Returns False without creating a Python frame, because every handle and future calls it."""

    def get_task_factory(self) -> None:
        """Return None. anyio calls this when Starlette streams a response."""

    def is_running(self) -> bool:
        return self._process.alive

    def is_closed(self) -> bool:
        return not self._process.alive

    def call_soon(
        self, callback: Callable[..., object], *args: object, context: contextvars.Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._process.post(handle)
        return handle

    call_soon_threadsafe = call_soon

    def call_later(
        self, delay: float, callback: Callable[..., object], *args: object, context: contextvars.Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[..., object], *args: object, context: contextvars.Context | None = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        self._wait(handle)
        return handle

    def _wait(self, handle: asyncio.TimerHandle) -> None:
        world = self._process.world
        world.at(world.now + max(self._process.until(handle.when()) + TIMER_SLACK_S, 0.0), self._due, handle)

    def _due(self, handle: asyncio.TimerHandle) -> None:
        if handle.cancelled() or not self._process.alive:
            return
        if self._process.clock_s() < handle.when():
            self._wait(handle)  # the clock stood still meanwhile, or was slowed down
        else:
            self._process.post(handle)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        pass

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(  # type: ignore[override]
        self, coro: Coroutine[Any, Any, Any], *, name: str | None = None, context: contextvars.Context | None = None
    ) -> asyncio.Task[Any]:
        task = asyncio.Task(coro, loop=self, name=name, context=context)
        task._log_destroy_pending = False  # type: ignore[attr-defined]
        self._process.world.keep(task)
        return task

    async def create_connection(  # type: ignore[override]
        self,
        protocol_factory: Callable[[], asyncio.Protocol],
        host: str,
        port: int,
        *,
        ssl: None = None,
        server_hostname: None = None,
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        return await self._process.world.network.connect(self._process, protocol_factory, host, port)

    async def create_server(  # type: ignore[override]
        self,
        protocol_factory: Callable[[], asyncio.Protocol],
        host: str,
        port: int,
        *,
        backlog: int = 100,
        ssl: None = None,
    ) -> object:
        return self._process.world.network.listen(self._process, protocol_factory, host, port)

    async def getaddrinfo(self, host: str, port: int, **_: int) -> list[tuple[tuple[str, int]]]:  # type: ignore[override]  # returns only the part that callers read
        return [((each, port),) for each in self._process.world.network.resolve(host)]

    def add_signal_handler(self, sig: int, callback: Callable[..., object], *args: object) -> None:
        self.signals[sig] = lambda: callback(*args)

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        self.call_exception_handler(context)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if self._process.alive:
            self._process.world.unhandled(self._process, context)
