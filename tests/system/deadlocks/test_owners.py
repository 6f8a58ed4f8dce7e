"""Tests which tasks and threads form a cycle. The cases run side by side, because each takes several seconds."""

import asyncio
import contextlib
import os
import secrets
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
import httpx
import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast.v1 import admin_pb2, admin_pb2_grpc

pytestmark = pytest.mark.long


async def own_lock(client, name):
    async with client.lock(name), client.lock(name):
        pass


async def own_lock_without_a_block(client, name):
    first = await client.lock(name).acquire()
    try:
        await asyncio.wait_for(client.lock(name).acquire(), 100)
    finally:
        await first.release()


async def gathered_child(client, name):
    async with client.lock(name):
        await asyncio.gather(client.lock(name).acquire())


async def child_in_a_task_group(client, name):
    try:
        async with client.lock(name), asyncio.TaskGroup() as group:
            group.create_task(client.lock(name).acquire())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


async def session_lock(client, name):
    async with client.session() as session, session.lock(name), client.lock(name):
        pass


async def held_lock_set(client, name):
    async with client.lock_all([name, f"{name}/2"]), client.lock(f"{name}/2"):
        pass


async def waiting_lock_set(client, name):
    async def other():
        async with client.lock(f"{name}/2"):
            holds.set()
            while not (await client.get(f"{name}/2")).waiters:
                await asyncio.sleep(0.05)
            async with client.lock(name):
                pass

    async def whole_set():
        await holds.wait()
        async with client.lock_all([name, f"{name}/2"]):
            pass

    holds = asyncio.Event()
    (error,) = filter(None, await asyncio.gather(other(), whole_set(), return_exceptions=True))
    raise error


async def upgrade(client, name):
    async with client.lock(name, shared=True), client.lock(name):
        pass


async def reader_behind_a_writer(client, name):
    async with client.lock(name, shared=True):
        writer = asyncio.create_task(client.lock(name).acquire())
        try:
            while not (await client.get(name)).waiters:
                await asyncio.sleep(0.05)
            await client.lock(name, shared=True).acquire()
        finally:
            writer.cancel()


async def all_permits(client, name):
    async with client.semaphore(name, 3, 2), client.semaphore(name, 3, 2):
        pass


async def tree(client, name):
    async with client.lock(f"{{{name}}}/a", tree=True), client.lock(f"{{{name}}}", tree=True):
        pass


CYCLES = [
    own_lock, own_lock_without_a_block, gathered_child, child_in_a_task_group, session_lock, held_lock_set,
    waiting_lock_set, upgrade, reader_behind_a_writer, all_permits, tree,
]  # fmt: skip


async def hold(lock, over):
    async with lock:
        await over.wait()


async def until_held(client, name, holders=1):
    while len((await client.get(name)).holders) < holders:
        await asyncio.sleep(0.05)


async def tasks_that_share_a_client(client, name, over):
    async def second():
        await until_held(client, name)
        async with client.lock(f"{name}/2"), client.lock(name):
            pass

    await asyncio.gather(hold(client.lock(name), over), second())


async def permit_of_a_running_task(client, name, over):
    async def second():
        await until_held(client, name)
        async with client.semaphore(name, 2), client.semaphore(name, 2):
            pass

    await asyncio.gather(hold(client.semaphore(name, 2), over), second())


async def permit_passed_to_a_task(client, name, over):
    async def work(permit):
        await over.wait()
        await permit.release()

    async with asyncio.TaskGroup() as group:
        for _ in range(2):
            group.create_task(work(await client.semaphore(name, 1).acquire()))


async def lock_passed_to_a_task(client, name, over):
    async def work(lock):
        await over.wait()
        await lock.release()

    async with asyncio.TaskGroup() as group:
        for _ in range(2):
            group.create_task(work(await client.lock(name).acquire()))


async def lock_handed_over(client, name, over):
    async def work(lock):
        await over.wait()
        await lock.release()

    worker = asyncio.create_task(work((await client.lock(name).acquire()).hand_over()))
    async with client.lock(name):
        await worker


async def lock_passed_by_its_id(client, name, over):
    async def work(lock_id):
        await over.wait()
        await client.release(lock_id)

    async with asyncio.TaskGroup() as group:
        for _ in range(2):
            lock = await client.lock(name).acquire()
            group.create_task(work(lock.id))


async def lock_that_expires(client, name, over):
    first = await client.lock(name, renew=False, ttl=100).acquire()
    release = asyncio.create_task(over.wait())
    release.add_done_callback(lambda _: first._grant.cancel_or_release())
    async with client.lock(name):
        await release


NO_CYCLES = [
    tasks_that_share_a_client, permit_of_a_running_task, permit_passed_to_a_task, lock_passed_by_its_id,
    lock_that_expires,
    lock_passed_to_a_task, lock_handed_over,
]  # fmt: skip


def own_lock_in_a_thread(client, name):
    with client.lock(name), client.lock(name):
        pass


def own_session_lock_in_a_thread(client, name):
    with client.session() as session, session.lock(name), client.lock(name):
        pass


def own_lock_without_a_block_in_a_thread(client, name):
    first = client.lock(name).acquire()
    try:
        client.lock_all([name]).acquire()
    finally:
        first.release()


def own_dropped_lock_in_a_thread(client, name):
    client.lock(name).acquire()
    client.lock(name).acquire()


def own_lock_in_an_exit_stack(client, name):
    with contextlib.ExitStack() as stack:
        for _ in range(2):
            stack.enter_context(client.lock(name))


CYCLES_OF_THREADS = [
    own_lock_in_a_thread, own_session_lock_in_a_thread, own_lock_without_a_block_in_a_thread,
    own_dropped_lock_in_a_thread, own_lock_in_an_exit_stack,
]  # fmt: skip


async def lock_passed_to_a_thread(client, name, over):
    def dispatch():
        for _ in range(2):
            lock = client.lock(name).acquire()
            pool.submit(may_release.wait)
            pool.submit(lock.release)

    may_release = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        dispatcher = asyncio.create_task(asyncio.to_thread(dispatch))
        try:
            await over.wait()
        finally:
            may_release.set()
        await dispatcher


async def jobs_that_share_a_thread(client, name, over):
    first, second = client.lock(name), client.lock(name)
    with ThreadPoolExecutor(1) as pool:
        await asyncio.wrap_future(pool.submit(first.acquire))
        waiting = asyncio.wrap_future(pool.submit(second.acquire))
        await over.wait()
        await asyncio.to_thread(first.release)
        await waiting
        await asyncio.to_thread(second.release)


async def test_cycles_fail_and_other_long_waits_do_not(service, urls):
    over, cycles, others = asyncio.Event(), {}, {}
    async with contextlib.AsyncExitStack() as stack:
        pool = stack.enter_context(ThreadPoolExecutor(2 * len(CYCLES_OF_THREADS)))
        for way in ("second", "agent"):
            options = {"url": urls[way], "api_key": service.api_key, "on_deadlock": "raise", "timeout": 30}
            tasks = await stack.enter_async_context(holdfast.connect(**options, held_by="agent"))
            threads = stack.enter_context(holdfast.sync.connect(**options))
            for case, client in [
                *((case, tasks) for case in NO_CYCLES),
                (jobs_that_share_a_thread, threads),
                (lock_passed_to_a_thread, threads),
            ]:
                name = f"{way}/{case.__name__}"
                others[name] = asyncio.create_task(case(client, name, over))
            for case in CYCLES:
                name = f"{way}/{case.__name__}"
                cycles[name] = asyncio.create_task(case(tasks, name))
            for case in CYCLES_OF_THREADS:
                name = f"{way}/{case.__name__}"
                cycles[name] = asyncio.wrap_future(pool.submit(case, threads, name))

        await asyncio.wait(cycles.values(), timeout=40)
        ends = {name: each.done() and type(each.exception()) for name, each in cycles.items()}
        # One more detection gives the other cases enough time to be reported by mistake.
        with pytest.raises(holdfast.Deadlock):
            await own_lock(tasks, "agent/last")
        over.set()
        assert ends == dict.fromkeys(cycles, holdfast.Deadlock)
        await asyncio.gather(*others.values())


async def test_a_deadlock_is_counted_once_and_shown_only_within_tenant_and_prefix(service, urls, caplog):
    async def cross(client, first, second):
        async with client.lock(first):
            await until_held(client, second)
            await client.lock(second).acquire()

    async def listed(key):
        async with holdfast.admin.connect(service.url, key) as admin:
            return await admin.deadlocks()

    async with holdfast.admin.connect(service.url, service.operator_key) as operator:
        tenant = f"t{secrets.token_hex(4)}"
        key = (await operator.create_tenant(tenant)).api_key
        limited = {each: (await operator.create_key(tenant, role="read", prefix=each)).api_key for each in ("a/", "c/")}
    async with holdfast.connect(urls["first"], key) as one, holdfast.connect(urls["second"], key) as other:
        stuck = [asyncio.create_task(cross(one, "a/1", "b/1")), asyncio.create_task(cross(other, "b/1", "a/1"))]
        while not await listed(key) or len([each for each in caplog.messages if "'a/1'" in each]) < 2:
            await asyncio.sleep(0.5)

        (whole,), (part,) = await listed(key), await listed(limited["a/"])
        assert sorted((each.holds, each.waits_for) for each in whole.waiters) == [(["a/1"], "b/1"), (["b/1"], "a/1")]
        assert [(each.holds, each.waits_for) for each in part.waiters] == [([], "a/1")]
        assert (part.id, part.omitted) == (whole.id, 1)
        assert await listed(limited["c/"]) == []
        assert whole.id not in [each.id for each in await listed(service.api_key)]
        async with httpx.AsyncClient(base_url=service.http_url, headers={"Authorization": f"Bearer {key}"}) as http:
            result = (await http.post("/v1/admin", json={"type": "lock.deadlocks"})).json()["result"]
            page = (await http.get("/metrics")).text.splitlines()
        async with grpc.aio.insecure_channel(service.grpc_address) as channel:
            call = admin_pb2_grpc.AdminServiceStub(channel).ListDeadlocks
            (found,) = (
                await call(admin_pb2.ListDeadlocksRequest(), metadata=[("authorization", f"Bearer {key}")])
            ).deadlocks
        assert (found.id, [each.process.pid for each in found.waiters]) == (whole.id, [os.getpid()] * 2)
        assert [each["id"] for each in result["deadlocks"]] == [whole.id]
        for metric in ("holdfast_tenant_deadlocks_total{", "holdfast_tenant_deadlocks_current{"):
            assert sorted(float(line.split()[-1]) for line in page if line.startswith(metric)) == [0, 1]
        assert not any(task.done() for task in stuck)
        for task in stuck:
            task.cancel()
        await asyncio.wait(stuck)


def test_unknown_on_deadlock_is_rejected(service):
    for connect in (holdfast.connect, holdfast.sync.connect):
        with pytest.raises(holdfast.InvalidArgument, match="on_deadlock must be 'warn' or 'raise', got 'fail'"):
            connect(service.url, service.api_key, on_deadlock="fail")
