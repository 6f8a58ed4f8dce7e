"""Sweeps: the regular replacement of a node's snapshots and journal, so that its files lose what its state has lost.

A sweep does not depend on what was deleted, so its cost does not grow with the number of deletions. The name of an
empty file records the period of the last one, so that restarts cannot postpone the next.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Final

from ..raft import Replica
from .engine_loop import POSTPONED_PAUSE_S, EngineLoop
from .environment import NodeEnvironment

log = logging.getLogger("holdfast.node")

PREFIX: Final = "swept-"
PHASE_PER_NODE: Final = 0.618034
"""The part of a period between the sweeps of consecutive nodes. The golden ratio keeps any number of nodes apart."""
CHECK_S: Final = 1.0
CATCH_UP_S: Final = 3.0
"""The time that a node which has been stopped or suspended gets to learn what it has missed, before it sweeps."""


class Sweeps:
    def __init__(self, node: int, engine: EngineLoop, environment: NodeEnvironment) -> None:
        self._node = node
        self._engine = engine
        self._environment = environment

    async def run(self, on_fatal: Callable[[BaseException], None]) -> None:
        """Sweep once in each period, until the task is cancelled."""
        if not self._environment.sweep_period_s:
            return
        disk = self._environment.disk
        try:
            swept = next((name for name in disk.names() if name.startswith(PREFIX)), self._current_name())
            disk.append(swept).close()
            while True:
                while (name := self._current_name()) == swept:  # noqa: ASYNC110 - the wall clock may jump
                    await asyncio.sleep(CHECK_S)
                await asyncio.sleep(CATCH_UP_S)
                await self._sweep()
                disk.rename(swept, name)  # If a crash undoes this, the node only sweeps again.
                swept = name
                log.info("swept the snapshots and the journal")
        except Exception as error:  # noqa: BLE001 - a disk failure is fatal for the node
            on_fatal(error)

    def _current_name(self) -> str:
        periods = self._environment.wall() / self._environment.sweep_period_s + self._node * PHASE_PER_NODE
        return f"{PREFIX}{int(periods)}"

    async def _sweep(self) -> None:
        engine = self._engine
        for replica in list(engine.host.replicas.values()):
            await self._repeat(partial(self._discard_log, replica, replica.log.commit_index))
        # The segments go last, because the journal copies the entries that are still needed into a new one.
        await self._repeat(partial(engine.journal.discard_segments, engine.journal.segment))

    def _discard_log(self, replica: Replica, index: int) -> bool:
        is_deleted = self._engine.host.replicas.get(replica.group) is not replica
        return is_deleted or replica.compaction.discard_log(index)

    async def _repeat(self, step: Callable[[], bool]) -> None:
        """Call ``step`` between the engine's turns until it returns True."""
        while self._engine.postpones_work() or not step():
            self._engine.wake()
            await asyncio.sleep(POSTPONED_PAUSE_S)
