"""The most expensive things that a tenant on the free plan can do.

Each load prepares what it needs, calls ``begin`` and then repeats its operation until it is cancelled. The docstring of
a load is its label in the table of results.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import httpx

import holdfast
import holdfast.admin
from holdfast.cluster import LocalCluster
from holdfast.core.call import Answer, Call
from holdfast_common.protocol.frames import Kind
from holdfast_common.protocol.limits import DEPTH_MAX, OPERATIONS_PER_BATCH_MAX
from holdfast_common.protocol.tenants import PLANS
from loadtests.floods.http_line import encode_request

FREE = PLANS["free"].quotas
HTTP_CALLERS = 8
FULL_BATCH = [f"{{jobs}}/{number}" for number in range(OPERATIONS_PER_BATCH_MAX)]


@dataclass(frozen=True)
class Tenant:
    cluster: LocalCluster
    id: str
    api_key: str
    client: holdfast.Client
    seconds: float
    """The duration of the measurement."""
    begin: Callable[[], Awaitable[None]]
    """A function that starts the measurement. It applies the free plan's rates, which are lifted until then."""

    def http(self) -> httpx.AsyncClient:
        headers = {"Authorization": f"Bearer {self.api_key}"}
        return httpx.AsyncClient(base_url=self.cluster.http_url, headers=headers, timeout=30, trust_env=False)

    async def repeat(self, operation: Callable[[], Awaitable[object]], callers: int = 1) -> None:
        async def caller() -> None:
            while True:
                try:
                    await operation()
                except (holdfast.Throttled, holdfast.Unavailable, holdfast.OutcomeUnknown, holdfast.QuotaExceeded):
                    await asyncio.sleep(0.1)

        await self.begin()
        await asyncio.gather(*(caller() for _ in range(callers)))

    async def send(self, kind: Kind, names: list[str]) -> None:
        """Send an operation on a nonexistent grant for each name. The SDK has no public method for that."""
        waiters: list[asyncio.Future[Answer]] = [asyncio.get_running_loop().create_future() for _ in names]
        for name, waiter in zip(names, waiters, strict=True):
            Call(self.client._transport.core, waiter, int(kind), name, 1, ttl_ms=1000)
        await asyncio.gather(*waiters, return_exceptions=True)


def deep_names(count: int) -> list[str]:
    return [f"{{q}}{number:05}" + "/folder-of-files" * (DEPTH_MAX - 1) for number in range(count)]


async def withdraw(tenant: Tenant) -> None:
    """Withdraw names that were never offered."""
    await tenant.repeat(lambda: tenant.client.withdraw(*FULL_BATCH))


async def renew(tenant: Tenant) -> None:
    """Renew 300 locks in a loop."""
    locks = await tenant.client.lock_all(FULL_BATCH[:300], ttl=600).acquire()
    await tenant.repeat(locks.renew)


async def short_leases(tenant: Tenant) -> None:
    """Hold 900 locks with a TTL of 3 s."""
    await tenant.client.lock_all(FULL_BATCH[:900], ttl=3).acquire()
    await tenant.repeat(asyncio.Event().wait)


async def shortest_leases(tenant: Tenant) -> None:
    """Hold as many locks as possible with a TTL of 0.15 s."""
    names = itertools.cycle(FULL_BATCH[: FREE.held])
    await tenant.repeat(lambda: asyncio.gather(*(hold(tenant.client, next(names), 0.15) for _ in range(FREE.burst))))


async def hold(client: holdfast.Client, name: str, ttl: float) -> None:
    """Keep a lock until it is lost."""
    with contextlib.suppress(holdfast.HoldfastError):
        async with client.lock(name, ttl=ttl):
            await asyncio.Event().wait()


async def release_batches(tenant: Tenant) -> None:
    """Release locks that are not held, in full batches."""
    await tenant.repeat(lambda: tenant.send(Kind.RELEASE, FULL_BATCH))


async def release_singly(tenant: Tenant) -> None:
    """Release locks that are not held, one by one."""
    await tenant.repeat(lambda: tenant.send(Kind.RELEASE, FULL_BATCH[:1]))


async def other_priority(tenant: Tenant) -> None:
    """Send the other priority operations for grants that do not exist."""
    kinds = itertools.cycle([Kind.FINISH, Kind.SETTLE, Kind.CANCEL, Kind.END, Kind.KEEPALIVE, Kind.HOLDS, Kind.TICKETS])
    await tenant.repeat(lambda: tenant.send(next(kinds), FULL_BATCH[:100]))


async def renew_over_http(tenant: Tenant) -> None:
    """Renew one lock in a loop over HTTP."""
    async with tenant.http() as http:
        grant = (await http.post("/v1/acquire", json={"name": "a", "ttl_ms": 600_000})).raise_for_status().json()
    # httpx would take most of a core for these requests, and so delay the quiet tenant whatever the service does.
    url = httpx.URL(tenant.cluster.http_url)
    request = encode_request("POST /v1/renew", tenant.api_key, json.dumps({"lock_id": grant["lock_id"]}))
    connections = [await asyncio.open_connection(url.host, url.port) for _ in range(HTTP_CALLERS)]
    idle = connections.copy()

    async def renew_once() -> None:
        reader, writer = connection = idle.pop()
        writer.write(request)
        head = await reader.readuntil(b"\r\n\r\n")
        await reader.readexactly(int(head.partition(b"content-length:")[2].split()[0]))
        idle.append(connection)

    try:
        await tenant.repeat(renew_once, HTTP_CALLERS)
    finally:
        for _, writer in connections:
            writer.close()


async def kept_answers(tenant: Tenant) -> None:
    """Read a lock with 200 holders, using an Idempotency-Key."""
    metadata = "m" * FREE.metadata_bytes
    await asyncio.gather(
        *(tenant.client.lock("doc", shared=True, ttl=600, metadata=metadata).acquire() for _ in range(200))
    )
    body = {"operations": [{"op": "get", "name": "doc"}] * 10}

    async def read() -> None:
        response = await http.post("/v1/batch", json=body, headers={"Idempotency-Key": os.urandom(8).hex()})
        if response.status_code == httpx.codes.TOO_MANY_REQUESTS:
            await asyncio.sleep(0.1)

    async with tenant.http() as http:
        await tenant.repeat(read)


async def deep_offers(tenant: Tenant) -> None:
    """Offer and withdraw the longest and deepest names."""
    names = deep_names(FREE.held // 2)

    async def offer() -> None:
        await tenant.client.offer(*names)
        await tenant.client.withdraw(*names)

    await tenant.repeat(offer)


async def tree_release(tenant: Tenant) -> None:
    """Release a tree lock that has 450 waiters at depth 31."""
    client = tenant.client
    root = await client.lock("{site}", tree=True, ttl=600).acquire()
    names = [f"{{site}}{'/dir' * (DEPTH_MAX - 2)}/{number}" for number in range(450)]
    waiting = asyncio.gather(*(client.lock(name, tree=True, ttl=600).acquire() for name in names))
    while not (await client.get(names[-1])).waiters and not waiting.done():
        await asyncio.sleep(0.02)
    await tenant.begin()
    await root.release()
    await waiting


async def marks_expire(tenant: Tenant) -> None:
    """Let 900 gates expire at once."""
    end = time.monotonic() + 1 + tenant.seconds / 2
    await asyncio.gather(*(tenant.client.gate(name, 1, keep=end - time.monotonic()) for name in FULL_BATCH[:900]))
    await tenant.begin()


async def deleted(tenant: Tenant) -> None:
    """Delete the tenant while it has 900 offers under one tag."""
    await tenant.client.offer(*deep_names(900))
    await tenant.begin()
    async with holdfast.admin.connect(tenant.cluster.url, tenant.cluster.operator_key) as admin:
        await admin.suspend_tenant(tenant.id)
        await admin.delete_tenant(tenant.id)


LOADS = {
    load.__name__: load
    for load in (
        withdraw, renew, short_leases, shortest_leases, release_batches, release_singly, other_priority,
        renew_over_http, kept_answers, deep_offers, tree_release, marks_expire, deleted,
    )
}  # fmt: skip
