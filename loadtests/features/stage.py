"""The cluster on which a probe runs, and the meter that compares a feature with its control."""

from __future__ import annotations

import asyncio
import itertools
import os
import statistics
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from typing import Any, NamedTuple

import httpx

import holdfast
from holdfast.cluster import LocalCluster
from loadtests.harness.cpu import CpuMeter, with_children
from loadtests.harness.workers import RunFailed

GROWTH = 100
"""The factor between a small and a large input."""
TIMEOUT_S = 60
ACQUIRES_AT_ONCE = 2000
THIS_PROCESS = (os.getpid(),)

Work = Callable[[], Awaitable[object]]


class Row(NamedTuple):
    name: str
    subject: str
    control: str
    cost: float
    control_cost: float
    unit: str = "CPU ms"


class Stage:
    """A cluster, and the clients that ``stack`` closes after the probe. With ``quick``, the inputs are tiny."""

    def __init__(self, cluster: LocalCluster, stack: AsyncExitStack, *, quick: bool) -> None:
        self.cluster, self.stack, self.quick = cluster, stack, quick
        self.environment = os.environ | cluster.environment
        self.samples = 1 if quick else 3
        self._numbers = itertools.count()
        time.sleep(self.seconds(0.5))
        self._servers = with_children(cluster.pids.values())
        meter = CpuMeter(self._servers)
        time.sleep(self.seconds(0.7))
        self._idle_cores = meter.cores()

    def sizes(self, small: int) -> tuple[int, int]:
        """Return the sizes of the large and the small input."""
        return (2, 1) if self.quick else (GROWTH * small, small)

    def seconds(self, seconds: float) -> float:
        return 0.01 if self.quick else seconds

    def new_name(self, prefix: str = "probe/") -> str:
        return f"{prefix}{next(self._numbers)}"

    async def connect(self, key: str = "") -> holdfast.Client:
        connecting = holdfast.connect(self.cluster.url, key or self.cluster.api_key, timeout=TIMEOUT_S)
        return await self.stack.enter_async_context(connecting)

    async def new_tenant(self, tenant: str, **quotas: Any) -> str:
        """Create a tenant with only these quotas, and return its API key."""
        async with self.cluster.admin() as admin:
            return (await admin.create_tenant(tenant, plan="unlimited", **quotas)).api_key

    async def http(self, key: str = "") -> httpx.AsyncClient:
        """Return a client that is also signed in to the console, and that raises for any failed request."""
        key, url = key or self.cluster.api_key, self.cluster.http_url
        client = httpx.AsyncClient(
            base_url=url, headers={"authorization": f"Bearer {key}", "origin": url}, timeout=TIMEOUT_S,
            event_hooks={"response": [_check]}, trust_env=False,
        )  # fmt: skip
        await self.stack.enter_async_context(client)
        await client.post("/console/session", json={"api_key": key})
        return client

    async def cpu_ms(self, work: Work, times: int = 1, clients: Iterable[int] = (), *, servers: bool = True) -> float:
        """Return the CPU time of one ``work()`` in the processes ``clients`` and the servers, less their idle use."""
        times = 1 if self.quick else times
        began, meter = time.monotonic(), CpuMeter([*(self._servers if servers else ()), *clients])
        for _ in range(times):
            await work()
        return 1000 * (meter.seconds() - servers * self._idle_cores * (time.monotonic() - began)) / times

    async def medians(self, *measurements: Callable[[], Awaitable[float]]) -> list[float]:
        """Take the measurements in turns, so that other load affects them alike. The first turn only warms up."""
        turns = [[await measure() for measure in measurements] for _ in range(self.samples + (not self.quick))]
        return [statistics.median(column) for column in zip(*turns[-self.samples :], strict=True)]

    async def compare(self, work: Work, control: Work, times: int, clients: Sequence[int] = ()) -> tuple[float, float]:
        cost, control_cost = await self.medians(
            lambda: self.cpu_ms(work, times, clients), lambda: self.cpu_ms(control, times, clients)
        )
        return cost, control_cost


async def _check(response: httpx.Response) -> None:
    if response.is_error:
        raise RunFailed(f"{response.url.path} must succeed, got {(await response.aread()).decode()}")


async def hold(session: holdfast.Session, names: Iterable[str]) -> list[holdfast.Lock]:
    locks = [session.lock(name) for name in names]
    for at in range(0, len(locks), ACQUIRES_AT_ONCE):
        await asyncio.gather(*(lock.acquire() for lock in locks[at : at + ACQUIRES_AT_ONCE]))
    return locks


def expect(count: int, expected: int, what: str) -> None:
    """Fail the run if a probe has measured less work than it claims."""
    if count != expected:
        raise RunFailed(f"the number of {what} must be {expected}, got {count}")
