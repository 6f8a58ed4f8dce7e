"""A caller whose leases outlast the run, so that no expiry hides a lost release. It uses each name once."""

from __future__ import annotations

import asyncio
import contextlib
import random
import threading
from dataclasses import dataclass, field
from itertools import count
from typing import Final

import holdfast
from holdfast.errors import HoldfastError

from .events import LENT, LONG, now
from .recorder import Grant, Recorder, Wish
from .releases import DELIVERED_S, HANDED_OVER_S, RECOVERED_S

TTL_S: Final = 3600.0
FIRST_TTL_S: Final = 1.0
LOCKS_AT_ONCE: Final = 4
POLL_S: Final = 1.0


@dataclass(slots=True)
class LongHolder:
    """Holds locks through ``client``. The client ``other`` reads them, and releases some by LockID."""

    client: holdfast.Client
    other: holdfast.Client
    renewer: holdfast.Client
    """A third client, because a release by the last renewer frees a lock even without a hand-over."""
    recorder: Recorder
    chance: random.Random
    stopping: threading.Event
    _unconfirmed: dict[str, float] = field(default_factory=dict)
    """The names that should be free but have not been seen free, each with the time of its next read."""

    async def run(self, way: str) -> None:
        names = (f"{'long' if way == LONG else 'lent'}/{self.recorder.prefix}/{number}" for number in count())
        while not self.stopping.is_set():
            used = [next(names) for _ in range(LOCKS_AT_ONCE if way == LONG else 1)]
            with contextlib.suppress(HoldfastError):  # It is in the history.
                await (self._hold(used) if way == LONG else self._lend(*used))
            self._unconfirmed |= dict.fromkeys(used, 0.0)
            await self._read_unconfirmed(DELIVERED_S)
            await asyncio.sleep(self.chance.random() * 0.1)
        # The client must stay open meanwhile, because closing it would repeat its releases.
        ends = now() + RECOVERED_S + DELIVERED_S + 2 * POLL_S
        while self._unconfirmed and now() < ends:
            await asyncio.sleep(POLL_S)
            await self._read_unconfirmed(0.0)

    async def _read_unconfirmed(self, again_s: float) -> None:
        with contextlib.suppress(HoldfastError):
            for name in [name for name, due in self._unconfirmed.items() if due <= now()]:
                self._unconfirmed[name] = now() + again_s
                if not await self.recorder.get(self.other, name):
                    del self._unconfirmed[name]

    async def _hold(self, names: list[str]) -> None:
        grants: list[Grant] = []
        with contextlib.suppress(HoldfastError):
            for name in names:
                grants.append(await self.recorder.acquire(self.client, Wish(name, ttl=TTL_S, wait=1.0, way=LONG)))
        for grant in grants:
            await asyncio.sleep(self.chance.random() * 0.3)
            with contextlib.suppress(HoldfastError):
                await self.recorder.release(grant)

    async def _lend(self, name: str) -> None:
        """Let the renewer rely on a lock beyond its first deadline, and then release it by its object or LockID."""
        recorder = self.recorder
        grant = await recorder.acquire(self.client, Wish(name, ttl=FIRST_TTL_S, wait=1.0, renew=False, way=LENT))
        try:
            until_s = await recorder.renew_by_id(self.renewer, grant, TTL_S)
        except HoldfastError:
            await recorder.release(grant)
            raise
        await asyncio.sleep(FIRST_TTL_S)
        has_expired = not recorder.look(grant)  # A reclaim from a new agent may have extended the deadline.
        await asyncio.sleep(HANDED_OVER_S)
        with contextlib.suppress(HoldfastError):
            await recorder.get(self.other, name)
        recorder.relies(grant, until_s)
        await recorder.release(grant, self.other if has_expired and self.chance.random() < 0.7 else None)
