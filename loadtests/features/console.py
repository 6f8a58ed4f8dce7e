"""The probes of the console's pages, and of usage and bills."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from typing import Any

import httpx

import holdfast

from .stage import TIMEOUT_S, Row, Stage, Work, expect, hold

TENANTS_AT_ONCE = 10


def _administer(operator: httpx.AsyncClient, kind: str, **fields: Any) -> Work:
    return partial(operator.post, "/console/admin", json={"type": kind, **fields})


async def _pages_of(stage: Stage, operator: httpx.AsyncClient, units: int) -> dict[str, tuple[str, Work]]:
    """Create a tenant, and return its requests by name. A unit has a connection, 10 sessions and 100 locks."""
    tenant = stage.new_name("console-")
    key = await stage.new_tenant(tenant)
    clients = [await stage.connect(key) for _ in range(units)]
    big, *others = [client.session(ttl=600) for client in clients for _ in range(11)][: 10 * units + 1]
    locks = await hold(big, (stage.new_name() for _ in range(80 * units)))
    for session in others:
        locks += await hold(session, [stage.new_name()])
    tree = [big.lock(stage.new_name("{tree}/"), tree=True) for _ in range(10 * units)]
    await asyncio.gather(*(lock.acquire() for lock in tree))
    waiters = [each.lock(lock.name, wait=None) for each, lock in zip(others, locks, strict=False)]
    waiting = [asyncio.create_task(each.acquire()) for each in waiters]

    async def leave() -> None:
        for task in waiting:
            task.cancel()
        await asyncio.wait(waiting)
        await asyncio.gather(*(session.end() for session in (big, *others)))
        del locks[:], tree[:]

    async def break_lock() -> None:
        with suppress(holdfast.LockLost):
            async with big.lock(name := stage.new_name()) as lock:
                await _administer(operator, "lock.break", tenant=tenant, name=name)()
                await asyncio.wait_for(lock.lost.wait(), TIMEOUT_S)

    def page(path: str, **query: str) -> Work:
        return partial(operator.get, f"/console/{path}", params={"tenant": tenant, **query})

    stage.stack.push_async_callback(leave)
    return {
        "overview": (f"the overview with {100 * units:,} locks", page("activity", range="5m")),
        "contention": (
            f"contention with {10 * units:,} queues",
            _administer(operator, "lock.contended", tenant=tenant),
        ),
        "connections": (f"the list of {units} connections", page("connections")),
        "sessions_page": (f"a page of {10 * units:,} sessions", _administer(operator, "session.list", tenant=tenant)),
        "session_locks": (f"a session's {90 * units:,} locks", page("session-locks", id=big.id)),
        "tree": (f"a folder with {10 * units:,} tree locks", page("tree", name="{tree}")),
        "break": (f"a lock and its break among {100 * units:,}", break_lock),
    }


async def console(stage: Stage) -> AsyncIterator[Row]:
    """The console's views of locks, sessions and connections, and a break."""
    operator = await stage.http(stage.cluster.operator_key)
    large, small = [await _pages_of(stage, operator, units) for units in stage.sizes(1)]
    for name, (what, work) in large.items():
        control, control_work = small[name]
        yield Row(name, what, control, *await stage.compare(work, control_work, 3))


async def tenants(stage: Stage) -> AsyncIterator[Row]:
    """Usage, bills and the operator's pages with many tenants."""
    operator, (many, few) = await stage.http(stage.cluster.operator_key), stage.sizes(10)
    admin, made = await stage.stack.enter_async_context(stage.cluster.admin()), list[str]()

    async def add_tenant() -> None:
        made.append(tenant := stage.new_name("tenant-"))
        headers = {"authorization": f"Bearer {(await admin.create_tenant(tenant)).api_key}"}
        await operator.post("/v1/acquire", json={"name": "job", "ttl_ms": 600_000}, headers=headers)

    async def listed(rows: AsyncIterator[Any]) -> int:
        return len({row.tenant async for row in rows}.intersection(made))

    async def usage() -> None:
        expect(await listed(admin.usage()), len(made), "tenants with usage")

    works: dict[str, tuple[str, Work]] = {
        "usage": ("the usage of all", usage),
        "bills": ("the days of all", lambda: listed(admin.usage_days())),
        "usage_csv": ("the console's CSV of all", partial(operator.get, "/console/usage.csv")),
        "tenants_page": ("the console's first page of", partial(operator.get, "/console/tenants")),
        "totals": ("the console's totals of", partial(operator.get, "/console/totals")),
        "metrics": ("the operator's metrics with", partial(operator.get, "/metrics")),
        "one_usage": ("the usage of one of", lambda: listed(admin.usage(made[0]))),
        "key_usage": ("the keys' usage of one of", lambda: admin.key_usage(made[0])),
    }
    costs = []
    for count in (few, many):
        while len(made) < count:
            await asyncio.gather(*(add_tenant() for _ in range(min(TENANTS_AT_ONCE, count - len(made)))))
        async with asyncio.timeout(TIMEOUT_S):
            while await listed(admin.usage_days()) < count:
                await asyncio.sleep(0.5)
        costs.append(await stage.medians(*(partial(stage.cpu_ms, work) for _, work in works.values())))
    for (name, (what, _)), control, cost in zip(works.items(), *costs, strict=True):
        yield Row(name, f"{what} {many:,} tenants", f"{few} tenants", cost, control)
