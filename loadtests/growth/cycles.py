"""Lock cycles at a fixed rate over all five interfaces, which record failed calls and tokens that do not rise."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from typing import NamedTuple, TypeVar

from msgspec.structs import replace

from holdfast.cluster import LocalCluster
from holdfast.locust import _grpc as grpc_client
from holdfast.locust._results import BUSY_CODES, TTL_S, Grant, LockClient, RequestFailed
from holdfast_common.protocol.text.addresses import split_address
from loadtests.harness.mixed_load import NAMES, connected
from loadtests.tenants.redis_client import RedisClient

REPEAT_S = 0.05
REPEAT_S_MAX = TTL_S + 15
"""The time within which a repeated call must succeed. A grant whose response was lost keeps its name for a TTL."""
REDIS_CODES = {"$-1": "lock-timeout", ":0": "not-held"}

T = TypeVar("T")


class RedisPool:
    """Runs concurrent calls on separate connections, and reads the fencing token of each key that it creates."""

    def __init__(self, address: tuple[str, int], key: str) -> None:
        self._address, self._key = address, key
        self._idle: list[RedisClient] = []

    async def acquire(self, name: str) -> Grant:
        with self._client() as client:
            grant = await client.acquire(name)
            return replace(grant, token=await client.token(name, grant.lock_id))

    async def renew(self, name: str, token: int, lock_id: str) -> None:
        with self._client() as client:
            await client.renew(name, token, lock_id)

    async def release(self, name: str, token: int, lock_id: str) -> None:
        with self._client() as client:
            await client.release(name, token, lock_id)

    async def close(self) -> None:
        for client in self._idle:
            await client.close()

    @contextmanager
    def _client(self) -> Iterator[RedisClient]:
        client = self._idle.pop() if self._idle else RedisClient(self._address, self._key)
        try:
            yield client
        except RequestFailed as error:
            raise RequestFailed(REDIS_CODES.get(error.text, error.code), error.text) from None
        finally:
            self._idle.append(client)


class Call(NamedTuple):
    """An acquire or a release. It lasts until the service has decided it, which may take several attempts."""

    began: float
    took_ms: float
    has_failed: bool


class Cycles:
    """The results of the load. With ``repeats``, a failed call is a problem only if its repetitions fail too."""

    def __init__(self, *, repeats: bool) -> None:
        self._repeats = repeats
        self._last_tokens: dict[str, int] = {}
        self.calls: list[Call] = []
        self.problems: list[str] = []
        self.is_over = False

    async def run(self, interface: str, client: LockClient, rate: int) -> None:
        """Run cycles at a fixed rate. A slow cycle keeps its name, and does not delay the next one."""
        began, free_names = time.monotonic(), deque(f"{interface}/{number}" for number in range(NAMES))

        async def cycle(name: str) -> None:
            await self.cycle(client, name)
            free_names.append(name)

        async with asyncio.TaskGroup() as cycles:
            for number in itertools.takewhile(lambda _: not self.is_over, itertools.count()):
                await asyncio.sleep(began + number / rate - time.monotonic())
                cycles.create_task(cycle(free_names.popleft() if free_names else f"{interface}/extra/{number}"))

    async def cycle(self, client: LockClient, name: str) -> None:
        if (grant := await self._call(name, partial(client.acquire, name))) is None:
            return
        if grant.token <= self._last_tokens.get(name, 0):
            self.problems.append(f"the token of {name} has not risen")
        self._last_tokens[name] = grant.token
        await self._call(name, partial(client.release, name, grant.token, grant.lock_id))

    async def _call(self, name: str, attempt: Callable[[], Awaitable[T]]) -> T | None:
        began, has_failed, decided_at = time.monotonic(), False, 0.0
        try:
            while True:
                try:
                    return await attempt()
                except (RequestFailed, OSError) as error:
                    code = error.code if isinstance(error, RequestFailed) else ""
                    is_decided = code == "not-held" or code in BUSY_CODES
                    if has_failed and code == "not-held":
                        return None  # An earlier attempt has released the lock.
                    if is_decided:
                        decided_at = decided_at or time.monotonic()
                    may_repeat = self._repeats and (has_failed or not is_decided)
                    has_failed = True
                    if not may_repeat or time.monotonic() > began + REPEAT_S_MAX:
                        self.problems.append(f"{name}: {error!r}")
                        return None
                await asyncio.sleep(REPEAT_S)
        finally:
            self.calls.append(Call(began, 1000 * ((decided_at or time.monotonic()) - began), has_failed))


@asynccontextmanager
async def running_cycles(cluster: LocalCluster, agent_url: str, rate: int, *, repeats: bool) -> AsyncIterator[Cycles]:
    """Run ``rate`` cycles per second over each interface during the block. The results are complete afterwards."""
    cycles = Cycles(repeats=repeats)
    async with AsyncExitStack() as stack:
        clients = await stack.enter_async_context(connected(cluster, agent_url))
        grpc = await grpc_client.connect(cluster.grpc_address, cluster.api_key)
        redis = RedisPool(split_address(cluster.resp_address), cluster.api_key)
        stack.push_async_callback(grpc.close)
        stack.push_async_callback(redis.close)
        interfaces: dict[str, LockClient] = {
            "sdk": clients.sdk, "agent": clients.agent, "http": clients.http, "grpc": grpc, "redis": redis,
        }  # fmt: skip
        async with asyncio.TaskGroup() as tasks:
            for interface, client in interfaces.items():
                tasks.create_task(cycles.run(interface, client, rate))
            yield cycles
            cycles.is_over = True
