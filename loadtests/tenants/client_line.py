"""A load generator for any client. It counts results as `frame_line` does, with one lock per cycle."""

from __future__ import annotations

import asyncio
import random
import secrets
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from holdfast.locust._results import LockClient, RequestFailed

from .frame_line import JITTER, Tally

GIVE_UP_S = 5.0
"""The time after which a caller hangs up on a request."""

T = TypeVar("T")


class ClientLine:
    """A single caller, which counts its results in ``tally``.

    It skips the cycles that are due while it waits, and calls ``on_end(line)`` after each cycle.
    """

    def __init__(self, client: LockClient, timeout_s: float, on_end: Callable[[ClientLine], None]) -> None:
        self._client = client
        self._on_end = on_end
        self.tally = Tally()
        self.obeys = True
        self._blocked_until = 0.0
        self._timeout_s = timeout_s
        self._tag = secrets.token_hex(6)
        self._begun = 0
        self._cycles: set[asyncio.Task[None]] = set()
        self._failure: BaseException | None = None

    @property
    def is_idle(self) -> bool:
        return not self._cycles

    def begin(self, due: float) -> None:
        """Start a cycle that was due at ``due``. If an earlier cycle failed unexpectedly, raise its exception."""
        if self._failure is not None:
            raise self._failure
        if (self.obeys and time.perf_counter() < self._blocked_until) or self._cycles:
            return
        self._begun += 1
        self.tally.begun += 1
        task = asyncio.create_task(self._cycle(f"{self._tag}{self._begun}", due, self.tally))
        self._cycles.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._cycles.discard(task)
        if task.cancelled():
            return
        self._failure = self._failure or task.exception()
        if self._failure is None:
            self._on_end(self)

    async def _cycle(self, name: str, due: float, tally: Tally) -> None:
        rejections = tally.refused
        try:
            grant = await _request(self._client.acquire(name), tally)
            tally.took_s.append(time.perf_counter() - due)
            rejections = tally.releases_refused
            await _request(self._client.release(grant.name, grant.token, grant.lock_id), tally)
        except RequestFailed as error:
            _count(rejections, error.code)
            tally.retry_after_ms.append(error.retry_after_ms)
            if self.obeys:
                wait_s = error.retry_after_ms / 1000 * (1 + random.random() * JITTER)
                self._blocked_until = max(self._blocked_until, time.perf_counter() + wait_s)
        else:
            now = time.perf_counter()
            tally.done += 1
            tally.late += now - due > 2 * self._timeout_s
            tally.finished_at.append(now)


async def _request(request: Awaitable[T], tally: Tally) -> T:
    sent_at = time.perf_counter()
    try:
        async with asyncio.timeout(GIVE_UP_S):
            return await request
    except OSError as error:
        raise RequestFailed(type(error).__name__) from None
    finally:
        tally.count_request(sent_at)


def _count(counts: dict[str, int], code: str) -> None:
    counts[code] = counts.get(code, 0) + 1
