"""Callers that offer and claim work and run a job once in each window. With an agent, they use its tunnel."""

from __future__ import annotations

import asyncio
import contextlib
import random
import threading
from dataclasses import dataclass
from typing import Final

import holdfast
from holdfast.errors import HoldfastError

from .events import now
from .recorder import Grant, Recorder
from .workload import LOOK_S, TTLS_S

ORDERS: Final = "orders/"
JOB: Final = "job"
JOB_EVERY_S: Final = 0.5


@dataclass(slots=True)
class RecipeCaller:
    client: holdfast.Client
    recorder: Recorder
    chance: random.Random
    stopping: threading.Event

    async def run(self) -> None:
        while not self.stopping.is_set():
            (action,) = self.chance.choices((self._offer, self._claim, self._run_job), (2, 3, 1))
            with contextlib.suppress(HoldfastError):
                await action()
            await asyncio.sleep(self.chance.random() * 0.3)

    async def _offer(self) -> None:
        await self.recorder.offer(self.client, ORDERS)

    async def _claim(self) -> None:
        began = now()
        claim = await self.client.claim_any(prefix=ORDERS, ttl=self.chance.choice(TTLS_S), wait=0.2).acquire()
        await self._work(self.recorder.recipe_granted(claim, began, "claim"), wait=self.chance.random() < 0.5)

    async def _run_job(self) -> None:
        began = now()
        run = await self.client.once(JOB, every=JOB_EVERY_S, retry=True, ttl=self.chance.choice(TTLS_S)).acquire()
        await self._work(self.recorder.recipe_granted(run, began, "once", run.window), wait=True)

    async def _work(self, grant: Grant, *, wait: bool) -> None:
        await asyncio.sleep(self.chance.random() * 2 * LOOK_S)
        if self.chance.random() < 0.1:
            await self.recorder.release(grant)  # The work has failed.
        else:
            await self.recorder.finish(grant, wait=wait)
