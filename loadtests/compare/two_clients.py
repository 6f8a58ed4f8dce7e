"""Tests in which two clients, each with its own connection and session, compete for one lock."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from loadtests.harness.cycles import TaskClient

from .clients import ClientModule, InThreads, Refused
from .messages import Part, Timings

EXCLUDED_S = 0.3
TURN_TIMEOUT_S = 30.0


class NotExclusive(Exception):
    """A peer granted a lock to two clients at once, so its results would be meaningless."""


class Turns(Protocol):
    """A client that timestamps its calls with CLOCK_MONOTONIC."""

    async def acquire(self, name: str) -> tuple[Any, float]:
        """Acquire the lock. Return the value to release, and the time at which the call returned."""

    async def release(self, held: Any) -> float:
        """Release the lock. Return the time at which the call was made."""


class TaskTurns:
    def __init__(self, client: TaskClient) -> None:
        self._client = client

    async def acquire(self, name: str) -> tuple[Any, float]:
        held = await self._client.acquire(name)
        return held, time.monotonic()

    async def release(self, held: Any) -> float:
        began = time.monotonic()
        await self._client.release(held)
        return began


class ThreadTurns:
    """Timestamps for a blocking client. They are taken in the calling thread, so thread switches are not counted."""

    def __init__(self, client: Any) -> None:
        self._client = client

    async def acquire(self, name: str) -> tuple[Any, float]:
        def call() -> tuple[Any, float]:
            held = self._client.acquire(name)
            return held, time.monotonic()

        return await asyncio.to_thread(call)

    async def release(self, held: Any) -> float:
        def call() -> float:
            began = time.monotonic()
            self._client.release(held)
            return began

        return await asyncio.to_thread(call)


async def hand_offs(module: ClientModule, part: Part) -> Timings:
    """Pass a lock back and forth, and measure the time from each release call to the other client's grant.

    The holder releases after ``hold_s``, by which time the other client is waiting.
    """
    one, other = await _two(module, part, TaskTurns, ThreadTurns)
    print("ready", flush=True)
    timings = Timings()
    held, _ = await one.acquire(part.run)
    until = time.monotonic() + part.seconds
    while time.monotonic() < until:
        waiting = asyncio.create_task(other.acquire(part.run))
        await asyncio.sleep(part.hold_s)
        if waiting.done():
            raise NotExclusive("the lock was granted to one client while the other held it")
        released = await one.release(held)
        held, granted = await asyncio.wait_for(waiting, TURN_TIMEOUT_S)
        timings.handoffs.append(granted - released)
        one, other = other, one
    return timings


async def prove(module: ClientModule, part: Part) -> Timings:
    """Check that a held lock excludes a second client until it is released. Raises :class:`NotExclusive`."""
    one, other = await _two(module, part, lambda client: client, InThreads)
    print("ready", flush=True)
    held = await one.acquire(part.run)
    waiting = asyncio.create_task(other.acquire(part.run))
    done, _ = await asyncio.wait({waiting}, timeout=EXCLUDED_S)
    refused = bool(done) and isinstance(waiting.exception(), Refused)
    if done and not refused:
        waiting.result()
        raise NotExclusive("the lock was granted to one client while the other held it")
    await one.release(held)
    if refused:
        waiting = asyncio.create_task(other.acquire(part.run))
    await other.release(await asyncio.wait_for(waiting, TURN_TIMEOUT_S))
    await one.release(await asyncio.wait_for(one.acquire(part.run), TURN_TIMEOUT_S))
    return Timings()


async def _two(
    module: ClientModule, part: Part, of_tasks: Callable[[Any], Any], of_threads: Callable[[Any], Any]
) -> Sequence[Any]:
    if part.threads:
        return [of_threads(await asyncio.to_thread(module.connect, part.target, 1)) for _ in range(2)]
    return [of_tasks(await module.connect(part.target, 1)) for _ in range(2)]
