"""Runs the programs of one mode."""

from __future__ import annotations

import faulthandler
import gc
import itertools
import multiprocessing
import sys
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from multiprocessing.connection import Connection

from .checks import Record
from .places import Places
from .plan import Plan
from .real import RealTasks, RealThreads
from .servers import Servers
from .simulated import SimulatedTasks, SimulatedThreads
from .stage import Stage

BATCH = 100
"""The number of consecutive seeds that share a stage, because creating one costs more than a program."""
STUCK_S = 180
"""The real time after which one program ends the search with the stacks of all threads."""


@dataclass(frozen=True)
class Result:
    seed: int
    kind: str
    faults: list[str]
    counts: Counter[str]
    trace: str


class Search:
    def __init__(self, mode: str, servers: Servers | None = None, without: Collection[str] = ()) -> None:
        self._callers, _, self._path = mode.partition("-")
        self._servers, self._without = servers, without

    def run(self, seeds: range) -> Iterator[Result]:
        """Yield the result of each seed.

        Each simulated batch runs from its first seed and in a new process, because the SDK's global state also
        decides which places a thread passes.
        """
        if self._path:
            yield from self._run_here(seeds)
            return
        for first in range(seeds.start - seeds.start % BATCH, seeds.stop, BATCH):
            for result in self._run_in_fork(range(first, min(first + BATCH, seeds.stop))):
                if result.seed in seeds:
                    yield result

    def repeat(self, seed: int) -> Iterator[Result]:
        """Yield the results of one seed for as long as they can differ."""
        return self._run_here(itertools.repeat(seed)) if self._path else self.run(range(seed, seed + 1))

    def _run_in_fork(self, seeds: range) -> Iterator[Result]:
        def run(sender: Connection) -> None:
            for result in self._run_here(seeds):
                sender.send(result)

        receiver, sender = multiprocessing.Pipe(duplex=False)
        child = multiprocessing.get_context("fork").Process(target=run, args=[sender], daemon=True)
        child.start()
        sender.close()
        try:
            for _ in seeds:
                yield receiver.recv()
        except EOFError:
            raise RuntimeError(f"the process for the seeds in {seeds} has ended early") from None
        finally:
            child.kill()
            child.join()
            receiver.close()

    def _run_here(self, seeds: Iterable[int]) -> Iterator[Result]:
        with ExitStack() as cleanup, ExitStack() as stage_cleanup:
            # Garbage is collected only where the seed says so, and without a visit to all the modules.
            gc.freeze()
            gc.disable()
            cleanup.callback(gc.enable)
            cleanup.callback(faulthandler.cancel_dump_traceback_later)
            places, stage = Places(), None
            if self._callers == "threads":
                cleanup.enter_context(places.installed())
            for number, seed in enumerate(seeds, 1):
                faulthandler.dump_traceback_later(STUCK_S, exit=True, file=sys.__stderr__)
                stage = stage or self._create_stage(stage_cleanup, places, seed)
                plan = Plan(
                    seed, has_tasks=self._callers == "tasks", is_simulated=not self._path, without=self._without
                )
                record = Record(plan, stage)
                with record.watching_background():
                    stage.run(record)
                    record.end()
                    if record.faults or record.shutdown == "close" or number % BATCH == 0:
                        stage_cleanup.close()
                        stage = None
                        gc.collect()
                yield Result(seed, plan.kind_name, record.faults, record.counts, str(record))

    def _create_stage(self, cleanup: ExitStack, places: Places, seed: int) -> Stage:
        match self._callers, self._path:
            case "threads", "":
                return SimulatedThreads(cleanup, places, seed)
            case "tasks", "":
                return SimulatedTasks(cleanup, seed)
            case "threads", path:
                return RealThreads(cleanup, places, self._servers, path)
            case "tasks", path:
                return RealTasks(cleanup, self._servers, path)
        from .greenlets import RealGreenlets  # noqa: PLC0415 - the other modes do not need gevent

        return RealGreenlets(cleanup, self._servers, self._path)
