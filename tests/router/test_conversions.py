"""A router converts large reads for HTTP and gRPC one lock at a time, and serves other requests in between."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing
from types import SimpleNamespace

import pytest

from holdfast.core import watch as core_watch
from holdfast.v1 import admin_pb2
from holdfast.v1 import locks_pb2 as pb
from holdfast_router import turns as turns_module
from holdfast_router.admin import locks as admin_locks
from holdfast_router.grpc import admin_translation, translation
from holdfast_router.grpc.admin import AdminService
from holdfast_router.grpc.locks import LockService
from holdfast_router.http import endpoints
from holdfast_router.operations import local_transport, locks, streams
from holdfast_router.operations.requests import Acquire, AcquireOne, Batch, Get, GetOne, ReleaseOne, Watch
from holdfast_router.process import Router
from tests.router.routers import Node

NAMES = ("doc/a", "doc/b", "doc/c")
HOLDERS = turns_module.REQUEST_COST + 1
GETS = [GetOne(name=name) for name in NAMES]


@pytest.fixture(autouse=True)
async def _shared_locks(node: Node, router: Router) -> AsyncIterator[None]:
    shares = [AcquireOne(name=name, mode="shared", ttl_ms=60_000) for name in NAMES] * HOLDERS
    grants = await router.operations.batch(node.caller(router), Batch(operations=shares))
    yield
    releases = [ReleaseOne(lock_id=grant.lock_id) for grant in grants]
    await router.operations.batch(node.caller(router), Batch(operations=releases))


@pytest.fixture
async def calls_per_iteration(monkeypatch):
    """Return a function that starts to count the calls of a module's function in each iteration of the event loop."""
    for name in ("TURN_COST", "SOLE_TURN_COST"):
        monkeypatch.setattr(turns_module, name, HOLDERS)
    iteration = 0

    async def count_iterations():
        nonlocal iteration
        while True:
            iteration += 1
            await asyncio.sleep(0)

    def count(module, name):
        calls, function = Counter(), getattr(module, name)
        monkeypatch.setattr(turns_module.loop_turns(), "_turn_cost", HOLDERS)

        def counted(*arguments):
            calls[iteration] += 1
            return function(*arguments)

        monkeypatch.setattr(module, name, counted)
        return calls

    counting = asyncio.create_task(count_iterations())
    yield count
    counting.cancel()


async def test_http_batch_converts_one_lock_at_a_time(node: Node, router: Router, calls_per_iteration) -> None:
    stages = [calls_per_iteration(locks, "lock_state"), calls_per_iteration(endpoints, "_batch_result")]
    answer = await endpoints.run_batch(router.operations, node.caller(router), Batch(operations=GETS))
    found = [(each.result["name"], len(each.result["holders"])) for each in answer.results]
    assert found == [(name, HOLDERS) for name in NAMES]
    assert [list(calls.values()) for calls in stages] == [[1, 1, 1], [1, 1, 1]]


async def test_grpc_batch_converts_one_lock_at_a_time(node: Node, router: Router, calls_per_iteration) -> None:
    calls = calls_per_iteration(translation, "lock_of")
    request = pb.BatchRequest(operations=[pb.BatchOperation(get=pb.GetRequest(name=name)) for name in NAMES])
    response = await LockService(router.operations).batch(node.caller(router), request)
    found = [(each.get.lock.name, len(each.get.lock.holders)) for each in response.results]
    assert found == [(name, HOLDERS) for name in NAMES]
    assert list(calls.values()) == [1, 1, 1]


async def test_listing_converts_one_lock_at_a_time(node: Node, router: Router, calls_per_iteration) -> None:
    stages = [calls_per_iteration(locks, "lock_state"), calls_per_iteration(translation, "lock_of")]
    response = await LockService(router.operations).list(node.caller(router), pb.ListRequest(prefix="doc/"))
    assert sorted((lock.name, len(lock.holders)) for lock in response.locks) == [(name, HOLDERS) for name in NAMES]
    assert [list(calls.values()) for calls in stages] == [[1, 1, 1], [1, 1, 1]]


async def test_admin_listing_converts_one_lock_at_a_time(node: Node, router: Router, calls_per_iteration) -> None:
    stages = [calls_per_iteration(admin_locks, "lock_detail"), calls_per_iteration(admin_translation, "lock_of")]
    request = admin_pb2.ListTenantLocksRequest(prefix="doc/")
    response = await AdminService(router.operations).list_locks(node.caller(router), request)
    assert sorted((lock.name, len(lock.holders)) for lock in response.locks) == [(name, HOLDERS) for name in NAMES]
    assert [list(calls.values()) for calls in stages] == [[1, 1, 1], [1, 1, 1]]


async def test_watches_convert_one_lock_at_a_time(node: Node, router: Router, calls_per_iteration) -> None:
    calls = calls_per_iteration(streams, "lock_state")
    async with AsyncExitStack() as closing:
        watches = [await router.operations.watch(node.caller(router), Watch(name=NAMES[0])) for _ in range(3)]
        for watch in watches:
            await closing.enter_async_context(aclosing(watch))
        states = await asyncio.gather(*map(anext, watches))
    assert [len(state.holders) for state in states] == [HOLDERS] * 3
    assert list(calls.values()) == [1, 1, 1]


async def test_change_reaches_many_watchers_over_several_iterations(
    node: Node, router: Router, calls_per_iteration, monkeypatch
) -> None:
    async with AsyncExitStack() as closing:
        watches = [await router.operations.watch(node.caller(router), Watch(name="watched")) for _ in range(3)]
        for watch in watches:
            await anext(await closing.enter_async_context(aclosing(watch)))
        monkeypatch.setattr(local_transport, "NOTIFICATION_COST", turns_module.STEP_COST)
        calls = calls_per_iteration(core_watch, "decode_watched")
        grant = await router.operations.acquire(node.caller(router), Acquire(name="watched"))
        states = await asyncio.gather(*map(anext, watches))
    assert [state.holders[0].token for state in states] == [grant.token] * 3
    assert list(calls.values()) == [1, 1, 1]


async def test_watchers_catch_up_after_their_link_was_too_far_behind(node: Node, router: Router, monkeypatch) -> None:
    async with AsyncExitStack() as closing, asyncio.timeout(30):
        watches = [await router.operations.watch(node.caller(router), Watch(name="behind")) for _ in range(3)]
        for watch in watches:
            await anext(await closing.enter_async_context(aclosing(watch)))
        monkeypatch.setattr(local_transport, "UNSENT_BYTES_MAX", 1)
        grant = await router.operations.acquire(node.caller(router), Acquire(name="behind"))
        states = await asyncio.gather(*map(anext, watches))
    assert [state.holders[0].token for state in states] == [grant.token] * 3


async def test_many_watchers_of_a_large_lock_need_no_further_read(node: Node, router: Router, monkeypatch) -> None:
    async with AsyncExitStack() as closing, asyncio.timeout(30):
        watches = [await router.operations.watch(node.caller(router), Watch(name="large")) for _ in range(20)]
        for watch in watches:
            await anext(await closing.enter_async_context(aclosing(watch)))
        monkeypatch.setattr(local_transport, "UNSENT_BYTES_MAX", 8000)  # less than one body for each watcher
        monkeypatch.setattr(core_watch, "GroupRead", None)
        await router.operations.acquire(node.caller(router), Acquire(name="large", metadata="m" * 1000))
        states = await asyncio.gather(*map(anext, watches))
    assert all(state.held for state in states)


async def test_conversion_does_not_wait_for_those_of_another_tenant() -> None:
    turns, order = turns_module.Turns(), []
    lock = SimpleNamespace(holders=range(turns_module.SOLE_TURN_COST))
    tenants = [1] * 10 + [2]
    await asyncio.gather(
        *(turns.convert_all(each, lambda _, each=each: order.append(each), [lock]) for each in tenants)
    )
    assert order.index(2) == 1


async def test_watch_loses_no_state_if_a_call_is_cancelled_while_it_waits_for_a_turn(
    node: Node, router: Router
) -> None:
    async with aclosing(await router.operations.watch(node.caller(router), Watch(prefix="doc/"))) as watch:
        names = set()
        async with asyncio.timeout(30):
            while len(names) < len(NAMES):
                turns_module.loop_turns().charge(node.caller(router).tenant, 4 * turns_module.SOLE_TURN_COST)
                call = asyncio.ensure_future(anext(watch))
                await asyncio.sleep(0)
                call.cancel()
                await asyncio.wait([call])
                names.add((await anext(watch) if call.cancelled() else call.result()).name)
    assert names == set(NAMES)


async def test_cancelling_the_conversion_of_a_batch_undoes_its_grants(node: Node, router: Router) -> None:
    operations, caller = router.operations, node.caller(router)
    results = await operations.batch(caller, Batch(operations=[AcquireOne(name="mine", ttl_ms=60_000), *GETS]))
    assert (await operations.get(node.caller(router), Get(name="mine"))).held
    turns_module.loop_turns().charge(caller.tenant, 4 * turns_module.SOLE_TURN_COST)
    converting = asyncio.create_task(operations.convert_results(caller, repr, results))
    await asyncio.sleep(0)
    converting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await converting
    grant = await operations.acquire(node.caller(router), Acquire(name="mine", wait_ms=20_000))
    assert grant.token > results[0].token
