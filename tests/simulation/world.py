"""The state of one run: time, random sources, processes and counters. A single seed determines all of it."""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import itertools
import random
import warnings
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

from holdfast.errors import HoldfastError
from tests.simulation.failures import Failure, NoProgress, Violation, unexpected
from tests.simulation.fibers import Fiber
from tests.simulation.loop import Process
from tests.simulation.network import Network

BUSY_S = 1.0
BUSY_EVENTS_MAX = 40_000
"""The number of events per ``BUSY_S`` that indicates a busy loop. A normal busy run has about ten thousand."""


class _RunOver(BaseException):
    pass


class World:
    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.now = 0.0
        """Seconds of real time since the run began."""
        self.counts: Counter[str] = Counter()
        self.trace: list[str] | None = None
        self._events: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._number = itertools.count()
        self._kept: list[asyncio.Task[Any]] = []
        self.running: Process | None = None
        """The process that is running or ran last. Code that reads a clock gets that process's clock."""
        self.unstarted: dict[Coroutine[object, object, None], None] = {}
        """The spawned work that has not begun. A process may die, or the run may end, before it does."""
        self.fiber: Fiber | None = None
        """The fiber that is running."""
        self.fibers: dict[Fiber, None] = {}
        """The fibers that have not ended."""
        self.violation: Failure | None = None
        self.network = Network(self)

    def stream(self, purpose: str) -> random.Random:
        """Return a separate random source for ``purpose``, so that its draws do not affect other sources."""
        return random.Random(f"{self.seed}/{purpose}")

    def at(self, when: float, call: Callable[..., object], *arguments: object) -> None:
        heapq.heappush(self._events, (when, next(self._number), call, arguments))

    def run(self, until: float, done: Callable[[], bool] | None = None) -> bool:
        """Advance time to ``until``. Stop early and return True as soon as ``done`` returns true."""
        events = self._events
        since, events_since = self.now, 0
        while events and events[0][0] <= until:
            if done is not None and done():
                return True
            when, _, call, arguments = heapq.heappop(events)
            if when > since + BUSY_S:
                since, events_since = when, 0
            events_since += 1
            if events_since > BUSY_EVENTS_MAX:
                raise NoProgress("nothing goes round and round", f"{events_since} events since {since:.3f}")
            if when > self.now:  # max() here is a hundredth of a run
                self.now = when
            call(*arguments)
            if self.violation is not None:
                raise self.violation
        self.now = max(self.now, until)
        return done is not None and done()

    def note(self, text: str) -> None:
        """Add a line to the trace."""
        if self.trace is not None:
            self.trace.append(f"{self.now:12.6f} {text}")

    def count(self, what: str, times: int = 1) -> None:
        self.counts[what] += times

    def violate(self, violation: Failure) -> None:
        """Record a failure that ends the run, even if the running code swallows exceptions."""
        if self.violation is None:
            self.violation = violation

    def keep(self, task: asyncio.Task[Any]) -> None:
        """Keep a reference to the task until the run ends, so that a dead process's tasks are not garbage collected."""
        self._kept.append(task)

    def dispose(self) -> None:
        """End the tasks that the run left unfinished. ``close()`` alone would not reach asynchronous generators."""
        for work in self.unstarted:
            work.close()
        for fiber in list(self.fibers):
            fiber.process.die()
            fiber.resume()
        with warnings.catch_warnings():
            # No loop runs any more, so a ``finally`` block that starts a task leaves its coroutine unstarted.
            warnings.filterwarnings("ignore", "coroutine .* was never awaited")
            for task in self._kept:
                if not task.done():
                    # A task group wraps _RunOver in an exception group.
                    with contextlib.suppress(Exception, _RunOver, BaseExceptionGroup):
                        task.get_coro().throw(_RunOver)
                    with contextlib.suppress(Exception, _RunOver, BaseExceptionGroup):
                        task.get_coro().close()
        self._kept.clear()
        self._events.clear()

    def unretrieved(self) -> Iterator[Failure]:
        """Yield the failures of the tasks whose exceptions were never retrieved."""
        for task in self._kept:
            if task.done() and not task.cancelled() and getattr(task, "_log_traceback", False):
                error = task.exception()
                if isinstance(error, HoldfastError) and task.get_loop().is_closed():
                    continue  # an answer, whose process was killed while it waited for others beside it
                if isinstance(error, Exception):  # others end a process, as they are meant to
                    yield unexpected(error, task.get_name())

    def unhandled(self, process: Process, context: dict[str, Any]) -> None:
        error, where = context.get("exception"), f"{process.name}: {context.get('message')}"
        self.violate(Violation("nothing goes unhandled", where) if error is None else unexpected(error, where))
