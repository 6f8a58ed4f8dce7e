"""The time that acquires take in the leader's zone."""

from __future__ import annotations

import asyncio
import random
import time
import uuid
from contextlib import AsyncExitStack
from statistics import median
from typing import Final, NamedTuple

from loadtests.harness.cycles import TaskClient

from .services import Connect

CALLERS: Final = 32
NEW_CLIENTS: Final = 3


class Latency(NamedTuple):
    """The median durations of acquires, in milliseconds."""

    lone_ms: float
    crowded_ms: float
    first_ms: float
    """The time from a new client's connecting to its first lock."""


async def measure_latency(connect: Connect, round_trip_ms: float, seconds: float) -> Latency:
    async with AsyncExitStack() as stack:
        client = await connect(stack)
        await asyncio.gather(*(_cycle(client, time.monotonic()) for _ in range(CALLERS)))
        crowd = await asyncio.gather(*(_caller(client, round_trip_ms, seconds) for _ in range(CALLERS)))
        lone = await _caller(client, round_trip_ms, seconds)
    first = []
    for _ in range(NEW_CLIENTS):
        async with AsyncExitStack() as stack:
            began = time.monotonic()
            first.append(await _cycle(await connect(stack), began))
    return Latency(median(lone), median(each for times in crowd for each in times), median(first))


async def _caller(client: TaskClient, round_trip_ms: float, seconds: float) -> list[float]:
    """Run cycles, with random pauses that keep callers from moving in step and thereby sharing all batches."""
    times_ms: list[float] = []
    end = time.monotonic() + seconds
    while not times_ms or time.monotonic() < end:
        await asyncio.sleep(random.uniform(0, round_trip_ms / 1000))
        times_ms.append(await _cycle(client, time.monotonic()))
    return times_ms


async def _cycle(client: TaskClient, began: float) -> float:
    """Acquire and release a new name. Return the milliseconds from ``began`` to the grant."""
    held = await client.acquire(f"distance/{uuid.uuid4().hex}")
    took_ms = 1000 * (time.monotonic() - began)
    await client.release(held)
    return took_ms
