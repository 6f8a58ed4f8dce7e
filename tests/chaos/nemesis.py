"""Injects a sequence of faults chosen by a seed, until the requested number is reached or time runs out."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence

import msgspec

from loadtests.floods.line import Tally

from .cluster import ChaosCluster
from .events import now
from .faults import Fault, Lane
from .scene import READY_S, Scene
from .steady import OUTAGE_S, SPACING_S
from .workers import Workers

PAUSES_S = {
    Lane.NODES: (0.5, 4.0),
    Lane.ROUTERS: (2.0, 8.0),
    Lane.CLIENTS: (1.0, 6.0),
    Lane.AGENTS: (1.0, 6.0),
    Lane.SLOTS: (2.0, 30.0),
    Lane.TENANTS: (10.0, 40.0),
}
HURRIED = 0.3
"""The factor by which pauses are shortened when a run is limited by its number of faults rather than by time."""


class Span(msgspec.Struct):
    """The period from the start of a fault until recovery. The end is 0 while the fault is active."""

    lane: str
    fault: str
    began: float
    ended: float = 0.0
    chose: str = ""
    trouble: str = ""
    is_tolerated: bool = False
    lasts_s: float = 0.0
    """A lower bound of the time from the fault to its repair."""
    sync_s: float = 0.0


class Nemesis:
    """The fault injector. The same seed makes the same choices in each lane, as long as the cluster offers the same
    options."""

    def __init__(
        self, cluster: ChaosCluster, workers: Workers, faults: Sequence[Fault], seed: str, enough: int = 0
    ) -> None:
        self._cluster = cluster
        self._workers = workers
        self._faults = faults
        self._seed = seed
        self._enough = enough
        self.spans: list[Span] = []
        self.flooded: dict[str, list[Tally]] = {}

    async def _run_spaced(self, count: int) -> None:
        """Inject faults that guarantee 8 covers, one at a time. Each lasts long enough for a lease to expire.

        No kind of fault comes twice before all have come once. As in the guarantee, the time between two faults starts
        when the nodes have caught up. A restarted node already responds while it replays its log.
        """
        chance = random.Random(f"{self._seed}/spaced")
        faults = [fault for fault in self._faults if fault.is_tolerated]
        for number in range(count if faults else 0):
            await asyncio.sleep(SPACING_S if number else 0)
            seen = {span.fault for span in self.spans}
            await self._do([fault for fault in faults if fault.name not in seen] or faults, chance, OUTAGE_S)
            await asyncio.to_thread(self._cluster.await_caught_up, READY_S)

    async def run(self, until: float, spaced: int) -> None:
        """Inject ``spaced`` single faults, then overlapping ones until ``until``, and wait until all are repaired.

        Floods come from the start, because guarantee 8 also covers a fault during a flood.
        """
        async with asyncio.TaskGroup() as lanes:
            lanes.create_task(self._run_lane(Lane.TENANTS, until))
            await self._run_spaced(spaced)
            for lane in Lane:
                if lane != Lane.TENANTS:
                    lanes.create_task(self._run_lane(lane, until))

    async def _run_lane(self, lane: Lane, until: float) -> None:
        chance = random.Random(f"{self._seed}/{lane.value}")
        faults = [fault for fault in self._faults if fault.lane == lane]
        while faults:
            pause_s = chance.uniform(*PAUSES_S[lane]) * (HURRIED if self._enough else 1.0)
            await asyncio.sleep(min(pause_s, until - now()))
            if now() >= until or 0 < self._enough <= len(self.spans):
                return
            await self._do(faults, chance)

    async def _do(self, faults: Sequence[Fault], chance: random.Random, lasts_s: float = 0.0) -> None:
        (fault,) = chance.choices(faults, [fault.weight for fault in faults])
        span = Span(
            fault.lane.value, fault.name, now(), is_tolerated=fault.is_tolerated, lasts_s=lasts_s, sync_s=fault.sync_s
        )
        self.spans.append(span)

        def say(what: str) -> None:
            span.chose = f"{span.chose}, {what}" if span.chose else what

        # Its own chance, so that what one fault uses up does not change what the next one is.
        scene = Scene(self._cluster, self._workers, random.Random(chance.random()), say, lasts_s, self.flooded)
        try:
            await fault.act(scene)
        except Exception as error:
            span.trouble = f"{type(error).__name__}: {error}"
            raise
        span.ended = now()
