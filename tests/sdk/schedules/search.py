"""Runs the programs of one mode."""

from __future__ import annotations

import gc
from collections.abc import Collection
from contextlib import ExitStack
from typing import Self

from .checks import Record
from .places import Places
from .plan import Plan
from .real import RealTasks, RealThreads
from .servers import Servers
from .simulated import SimulatedTasks, SimulatedThreads
from .stage import Stage

BATCH = 50
"""The number of consecutive seeds that share a stage, because creating one costs more than a program."""


class Search:
    def __init__(self, mode: str, servers: Servers | None = None, without: Collection[str] = ()) -> None:
        self._callers, _, self._path = mode.partition("-")
        self._servers, self._without, self._places = servers, without, Places()
        self._cleanup, self._stage_cleanup = ExitStack(), ExitStack()
        self._stage: Stage | None = None
        self._next_seed = 0

    def __enter__(self) -> Self:
        # Garbage is collected only where the seed says so, and without a visit to all the modules.
        gc.collect()
        gc.freeze()
        gc.disable()
        self._cleanup.callback(gc.enable)
        if self._callers == "threads":
            self._cleanup.enter_context(self._places.installed())
        self._cleanup.callback(self._close_stage)
        return self

    def __exit__(self, *error: object) -> None:
        self._cleanup.close()

    def run(self, seed: int) -> Record:
        """Run the program of a seed. To replay exactly, a simulated one follows the earlier seeds of its batch."""
        if not self._path and seed != self._next_seed:
            self._close_stage()
            for earlier in range(seed - seed % BATCH, seed):
                self._run_next(earlier)
        return self._run_next(seed)

    def _run_next(self, seed: int) -> Record:
        if self._stage is None:
            while gc.collect():
                pass  # Nothing of another batch may affect this one, and a finalizer can leave new garbage.
            self._stage = self._create_stage(seed)
        plan = Plan(seed, has_tasks=self._callers == "tasks", is_simulated=not self._path, without=self._without)
        record, self._next_seed = Record(plan, self._stage), seed + 1
        with record.watching_background():
            self._stage.run(record)
            record.end()
            if record.faults or self._next_seed % BATCH == 0:
                gc.collect(1)
                self._close_stage()
        return record

    def _create_stage(self, seed: int) -> Stage:
        cleanup = self._stage_cleanup
        match self._callers, self._path:
            case "threads", "":
                return SimulatedThreads(cleanup, self._places, seed)
            case "tasks", "":
                return SimulatedTasks(cleanup, seed)
            case "threads", path:
                return RealThreads(cleanup, self._places, self._servers, path)
            case "tasks", path:
                return RealTasks(cleanup, self._servers, path)
        from .greenlets import RealGreenlets  # noqa: PLC0415 - the other modes do not need gevent

        return RealGreenlets(cleanup, self._servers, self._path)

    def _close_stage(self) -> None:
        self._stage = None
        self._stage_cleanup.close()
