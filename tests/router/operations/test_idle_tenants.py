"""A router drops the internal client of an idle tenant, and keeps it while anything still depends on it."""

from __future__ import annotations

import asyncio
import gc
import weakref

import pytest

from holdfast.core.lease import GroupClient
from holdfast_router.operations import local_transport
from holdfast_router.operations.requests import (
    Acquire,
    CreateSession,
    EndSession,
    Get,
    HoldLock,
    KeepSession,
    Release,
    Watch,
)
from holdfast_router.process import Router
from tests.router.routers import OTHER, Node


def linked(router: Router) -> set[int]:
    return {tenant for links in router.operations._all_links for tenant in links._links}


def let_time_pass(router: Router) -> None:
    for links in router.operations._all_links * 2:
        if links._timer is not None:
            links._timer.cancel()
            links._sweep()


async def until_dropped(router: Router) -> None:
    async with asyncio.timeout(20):
        while linked(router):
            let_time_pass(router)
            await asyncio.sleep(0.01)


async def acquired(node: Node, router: Router, name: str) -> str:
    caller = node.caller(router)
    grant = await router.operations.acquire(caller, Acquire(name=name, ttl_ms=120_000))
    caller.record_delivery(True)
    return grant.lock_id


async def test_tenants_share_one_slot_table(node: Node, router: Router) -> None:
    for key in (node.key, OTHER):
        await router.operations.get(node.caller(router, key), Get(name="a"))
    assert router.operations._core_of(1)._owners is router.operations._core_of(2)._owners


async def test_idle_link_is_dropped_and_its_successor_continues_the_registration(node: Node, router: Router) -> None:
    lock_id = await acquired(node, router, "continued")
    [before] = router.operations._core_of(1).registrations()
    await until_dropped(router)
    await router.operations.release(node.caller(router), Release(lock_id=lock_id))
    [after] = router.operations._core_of(1).registrations()
    assert (after.client, after.next_seq) == (before.client, before.next_seq + 1)
    assert await acquired(node, router, "continued") != lock_id


async def test_dropped_link_is_freed_without_the_garbage_collector(node: Node, router: Router) -> None:
    """A router freezes its long-lived objects, and would never collect their cycles."""

    def groups() -> int:
        return sum(type(each) is GroupClient for each in gc.get_objects())

    gc.disable()
    try:
        before = groups()
        await router.operations.release(node.caller(router), Release(lock_id=await acquired(node, router, "freed")))
        link = weakref.ref(router.operations._links._links[1])
        await until_dropped(router)
        assert link() is None
        assert groups() <= before
    finally:
        gc.enable()


async def test_only_a_tenant_that_returns_keeps_its_link_when_others_arrive(
    node: Node, router: Router, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_transport, "NEW_LINKS_MAX", 1)
    seen = []
    for key in (node.key, OTHER, node.key, OTHER):
        await router.operations.get(node.caller(router, key), Get(name="a"))
        seen.append(linked(router))
    assert seen == [{1}, {2}, {1, 2}, {1, 2}]


async def test_link_is_kept_until_an_undelivered_grant_is_released(node: Node, router: Router) -> None:
    caller = node.caller(router)
    await router.operations.acquire(caller, Acquire(name="undelivered", ttl_ms=120_000))
    let_time_pass(router)
    caller.record_delivery(False)
    await until_dropped(router)
    assert not (await router.operations.get(node.caller(router), Get(name="undelivered"))).held


async def test_link_is_kept_for_a_watch(node: Node, router: Router) -> None:
    states = await router.operations.watch(node.caller(router), Watch(name="watched"))
    assert not (await anext(states)).held
    let_time_pass(router)
    await acquired(node, router, "watched")
    assert (await anext(states)).held
    states.end()
    await until_dropped(router)


@pytest.mark.parametrize("resumable", [False, True])
async def test_link_is_kept_for_a_hold(node: Node, router: Router, resumable: bool) -> None:
    asked = HoldLock(name=f"held/{resumable}", resumable=resumable)
    holding = await router.operations.hold(node.caller(router), asked)
    core = router.operations._holding_core_of(1)
    let_time_pass(router)
    assert not core.closed
    holding.end(hung_up=True)
    del holding
    await until_dropped(router)
    assert not (await router.operations.get(node.caller(router), Get(name=asked.name))).held


async def test_link_is_kept_for_a_waiter(node: Node, router: Router) -> None:
    lock_id, caller = await acquired(node, router, "awaited"), node.caller(router)
    waiting = asyncio.ensure_future(router.operations.acquire(caller, Acquire(name="awaited", wait_ms=60_000)))
    async with asyncio.timeout(20):
        while not (await router.operations.get(node.caller(router), Get(name="awaited"))).waiters:
            pass
        let_time_pass(router)
        await router.operations.release(node.caller(router), Release(lock_id=lock_id))
        assert (await waiting).lock_id != lock_id
    caller.record_delivery(True)
    await until_dropped(router)


async def test_session_keeps_its_lock_when_its_link_is_dropped(node: Node, router: Router) -> None:
    operations, caller = router.operations, node.caller(router)
    session = (await operations.create_session(caller, CreateSession(ttl_ms=120_000))).session
    await operations.acquire(caller, Acquire(name="in a session", session=session))
    caller.record_delivery(True)
    await until_dropped(router)
    assert not (await operations.keep_session(node.caller(router), KeepSession(session=session))).lost
    assert (await operations.get(node.caller(router), Get(name="in a session"))).held
    await until_dropped(router)
    await operations.end_session(node.caller(router), EndSession(session=session))
    assert not (await operations.get(node.caller(router), Get(name="in a session"))).held
