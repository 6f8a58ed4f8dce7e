"""A router that is short of CPU time rejects new work on every interface, and nothing else."""

from __future__ import annotations

import asyncio
import itertools
import json
import time
from contextlib import AsyncExitStack
from functools import partial
from unittest.mock import Mock, patch

import grpc
import msgspec
import pytest

import holdfast
from holdfast.locust import _grpc
from holdfast.locust._http import HttpClient
from holdfast.locust._results import RequestFailed
from holdfast.v1 import locks_pb2 as pb
from holdfast.v1.locks_pb2_grpc import LockServiceStub
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind, encode
from holdfast_common.protocol.messages import Msg, Request, decode_refusal
from holdfast_common.protocol.text.addresses import split_address
from holdfast_router.input import PacedInput
from holdfast_router.operations.requests import Get
from holdfast_router.overload import BURST_OPERATIONS, SUSPECT_S, WAIT_S_MAX
from holdfast_router.turns import (
    BACKLOG_COST,
    ITERATION_COST,
    OVERLOAD_ITERATIONS,
    REQUEST_COST,
    SOLE_TURN_COST,
    TURN_COST,
    Turns,
    loop_turns,
)
from loadtests.tenants.holders import FrameClient
from loadtests.tenants.redis_client import RedisClient
from tests.router.http import raw_client as http
from tests.router.routers import OTHER
from tests.router.sdk.listening import hello
from tests.router.test_turns import ADDRESS, started_per_iteration, without_turns
from tests.shard.machine.driver import Op, section
from tests.shard.node.processes import Caller
from tests.support.agent import AgentProcess
from tests.support.polling import until
from tests.support.steady_clock import steady_clocks

pytestmark = pytest.mark.suite("test-integration")
BUSY = 1
_numbers = itertools.count()


def new_name():
    return f"overload/{next(_numbers)}"


def declare_overload(overload, monkeypatch):
    """Give the rule the history of an overload by the tenant ``BUSY``, which lasts for the next minute."""
    monkeypatch.setattr(overload, "_backlog", lambda: BURST_OPERATIONS)
    now = asyncio.get_running_loop().time()
    for step in range(240):
        overload.admit(BUSY, 1000, 2 * SUSPECT_S, now + step / 4)
        overload.admit(BUSY + 2, 1000, 0.0, now + step / 4)
    assert overload.rejects(BUSY, WAIT_S_MAX, now)


async def after_waiting(owner, request):
    """Return the result of a request that has waited for its turn for longer than an overload allows."""
    with without_turns(owner):
        task = asyncio.ensure_future(request)
        await until(lambda: loop_turns()._waiting.get(owner))
        await asyncio.sleep(1.2 * WAIT_S_MAX)
    return await task


async def listen(router):
    await router.listen(ADDRESS, 0, None)
    await router.listen_http(ADDRESS, 0, None, cors_origins=["https://example.com"])
    await router.listen_grpc(ADDRESS, 0, None)
    await router.listen_resp(ADDRESS, 0, None)


@pytest.fixture
async def stack(router):
    await listen(router)
    async with AsyncExitStack() as stack:
        yield stack


@pytest.fixture(params=["sdk", "http", "grpc", "redis"])
async def connect(request, node, router, stack):
    """Return a function that makes a client without retries, whose connection is open and authenticated."""

    async def connect(key):
        if request.param == "sdk":
            client = FrameClient(node.caller(router, key).tenant)
            await client.open(split_address(router.address), key)
        elif request.param == "http":
            client = HttpClient(split_address(router.http.address), key)
        elif request.param == "grpc":
            client = await _grpc.connect(router.grpc.address, key)
        else:
            client = RedisClient(split_address(router.resp.address), key)
        stack.push_async_callback(client.close)
        await cycle(client)
        return client

    return connect


async def cycle(client):
    grant = await client.acquire(new_name())
    await client.release(grant.name, grant.token, grant.lock_id)


async def test_only_late_new_work_of_a_busy_tenant_is_rejected(node, router, connect, monkeypatch):
    busy, holder, quiet, name = await connect(node.key), await connect(node.key), await connect(OTHER), new_name()
    grant = await holder.acquire(new_name())
    await after_waiting(BUSY, cycle(busy))

    declare_overload(loop_turns().overload, monkeypatch)
    with pytest.raises(RequestFailed, match=r"(?i)overloaded") as failure:
        await after_waiting(BUSY, busy.acquire(name))
    assert failure.value.retry_after_ms >= 100
    assert not (await router.operations.get(node.caller(router), Get(name=name))).holders
    assert router.limiter.counts[BUSY]["overloaded"] == 1
    assert router.directory.meters.refusals(BUSY)["overloaded"] == 1

    await after_waiting(BUSY, holder.renew(grant.name, grant.token, grant.lock_id))
    await after_waiting(BUSY, holder.release(grant.name, grant.token, grant.lock_id))
    await after_waiting(node.caller(router, OTHER).tenant, cycle(quiet))


async def test_new_work_is_rejected_while_a_leader_that_is_short_of_cpu_time_is_behind(
    node, router, connect, monkeypatch
):
    busy, quiet = await connect(node.key), await connect(OTHER)
    grant = await busy.acquire(new_name())
    declare_overload(router._groups.overload, monkeypatch)
    monkeypatch.setattr("holdfast_router.dispatch.group.GroupDispatch.queueing_s", lambda *_: 1.5)
    await cycle(await connect(node.key))  # as on a slow disk

    monkeypatch.setattr("holdfast_router.dispatch.groups.BUSY_S", 60)
    router._node_connections._on_message(1, None, Msg.BUSY, 0, 0, b"")
    await busy.renew(grant.name, grant.token, grant.lock_id)
    await cycle(quiet)
    with pytest.raises(RequestFailed, match=r"(?i)overloaded"):
        await busy.acquire(new_name())


async def http_caller(router, key, stack):
    caller = http.Caller(*await asyncio.open_connection(*split_address(router.http.address)), key)
    stack.callback(caller.writer.close)
    return caller


async def post(caller, path, body, **headers):
    caller.say(caller.post(path, json.dumps(body).encode(), **headers))
    return await caller.answer()


async def test_http_rejection_keeps_the_connection_and_spares_holders_and_administration(
    node, router, stack, monkeypatch
):
    caller, read = await http_caller(router, node.key, stack), {"op": "get", "name": "a"}
    acquire = {"name": new_name(), "ttl_ms": 60_000}
    lock_id = (await post(caller, "/v1/acquire", acquire, Idempotency_Key="granted"))[2]["lock_id"]
    declare_overload(loop_turns().overload, monkeypatch)

    async def late(*request, **headers):
        return await after_waiting(BUSY, post(caller, *request, **headers))

    status, headers, problem = await late("/v1/get", {"name": "a"})
    assert (status, problem["code"], problem["definite"]) == (503, "overloaded", True)
    assert int(headers["retry-after"]) >= problem["retry_after_ms"] / 1000
    assert (await late("/v1/acquire", {"name": "a"}, Idempotency_Key="new"))[0] == 503
    assert (await late("/v1/acquire", acquire, Idempotency_Key="granted"))[2]["lock_id"] == lock_id
    status, headers, _ = await late("/v1/get", {"name": "a"}, Origin="https://example.com")
    assert (status, headers["access-control-allow-origin"]) == (503, "https://example.com")
    assert (await late("/v1/batch", {"operations": [read]}))[0] == 503
    assert (await late("/v1/batch", {"operations": [read, {"op": "renew", "lock_id": lock_id}]}))[0] == 200
    assert (await late("/v1/admin", {"type": "get_tenant"}))[0] != 503


async def test_wait_of_a_new_connection_counts_and_no_later_one_waits(node, router, stack, monkeypatch):
    async def first_request():
        return (await post(await http_caller(router, node.key, stack), "/v1/get", {"name": "a"}))[0]

    with without_turns(ADDRESS):
        early = asyncio.ensure_future(first_request())
        await until(lambda: loop_turns()._waiting.get(ADDRESS))
        declare_overload(loop_turns().overload, monkeypatch)
        assert await first_request() == 200
        await asyncio.sleep(WAIT_S_MAX)
    assert await early == 503


async def test_late_logins_raise_the_suspicion_of_an_overload(node, router, stack):
    client = RedisClient(split_address(router.resp.address), node.key)
    stack.push_async_callback(client.close)
    for log_in in (cycle(client), sdk_caller(router, node.key, stack)):
        with patch.object(loop_turns().overload, "observe") as observe:
            await after_waiting(ADDRESS, log_in)
        assert observe.call_args_list[0].args[0] >= WAIT_S_MAX


async def sdk_caller(router, key, stack):
    caller = Caller()
    await caller.dial(router.address)
    stack.callback(caller.connection.abort)
    caller.connection.send(Msg.HELLO, 0, 0, hello(key=key))
    assert (await caller.next())[0] == Msg.WELCOME

    async def send(*kinds, deadline_ms=5000):
        batch = section(9, 1, [Op(kind, 1 + index, "a") for index, kind in enumerate(kinds)])
        caller.connection.send(Msg.OPS, 1, 7, encode(Request(deadline_ms, msgspec.Raw(encode(batch)))))
        while (message := await caller.next())[2] != 7:
            pass
        return message[0] == Msg.REFUSED and decode_refusal(message[3]).code == Code.OVERLOADED

    return send


async def test_batch_with_a_renewal_is_never_rejected(node, router, stack, monkeypatch):
    is_rejected = await sdk_caller(router, node.key, stack)
    declare_overload(loop_turns().overload, monkeypatch)
    assert await after_waiting(BUSY, is_rejected(Kind.ACQUIRE, Kind.ACQUIRE))
    for kind in (Kind.KEEPALIVE, Kind.RENEW, Kind.SETTLE):
        assert not await after_waiting(BUSY, is_rejected(Kind.ACQUIRE, kind))


async def test_batch_whose_deadline_passes_while_it_waits_is_not_sent_to_its_group(node, router, stack):
    is_rejected = await sdk_caller(router, node.key, stack)
    assert await after_waiting(BUSY, is_rejected(Kind.ACQUIRE, deadline_ms=200))
    assert router.limiter.counts[BUSY]["admitted"] == 0
    assert not await after_waiting(BUSY, is_rejected(Kind.RELEASE, deadline_ms=200))


async def test_callers_that_have_left_cause_no_work(node, router, stack):
    caller = await http_caller(router, node.key, stack)
    channel = await stack.enter_async_context(grpc.aio.insecure_channel(router.grpc.address))
    await channel.channel_ready()
    with without_turns(BUSY):
        caller.say(caller.post("/v1/get", b'{"name": "a"}'))
        caller.writer.close()
        with pytest.raises(grpc.aio.AioRpcError, match="DEADLINE_EXCEEDED"):
            metadata = [("authorization", f"Bearer {node.key}")]
            await LockServiceStub(channel).Get(pb.GetRequest(name="a"), metadata=metadata, timeout=0.5)
    await router.operations.get(node.caller(router), Get(name="a"))
    assert router.limiter.counts[BUSY]["admitted"] == 1


async def test_many_small_tenants_cannot_make_an_iteration_long():
    turns = Turns()
    assert sum(turns.try_spend(tenant, REQUEST_COST) for tenant in range(1000)) == ITERATION_COST // REQUEST_COST
    await asyncio.sleep(0)
    assert turns.try_spend(1000, REQUEST_COST)


async def test_overloaded_router_starts_its_backlog_in_bursts_at_the_same_pace_and_in_the_same_order(monkeypatch):
    turns, started = Turns(), []
    declare_overload(turns.overload, monkeypatch)
    burst = OVERLOAD_ITERATIONS * BACKLOG_COST // TURN_COST
    for tenant in [*range(burst)] * 2:
        turns.defer(tenant, TURN_COST, partial(started.append, tenant))
    assert await started_per_iteration(started, burst) == [0] * (OVERLOAD_ITERATIONS - 1) + [burst]
    assert turns.try_spend(burst, REQUEST_COST), "a tenant without a backlog does not wait for the next burst"
    assert len(await started_per_iteration(started, 2 * burst)) == OVERLOAD_ITERATIONS
    assert started == [*range(burst)] * 2


async def test_long_turns_of_a_sole_tenant_do_not_lengthen_a_burst(monkeypatch):
    turns, started = Turns(), []
    declare_overload(turns.overload, monkeypatch)
    for _ in range(200):
        turns.defer(BUSY, TURN_COST, partial(started.append, None))
    longest = max(await started_per_iteration(started, 200))
    assert longest * TURN_COST < OVERLOAD_ITERATIONS * BACKLOG_COST + SOLE_TURN_COST


async def test_crowd_of_waiting_tenants_gets_most_of_each_iteration():
    turns, started = Turns(), []
    for tenant in range(1000):
        turns.defer(tenant, REQUEST_COST, lambda: started.append(None))
    await asyncio.sleep(0)
    assert 0 < sum(turns.try_spend(tenant, REQUEST_COST) for tenant in range(1000, 2000)) < len(started)


async def test_sdk_through_an_agent_retries_after_the_delay_and_keeps_its_lock(
    node, router, stack, monkeypatch, tmp_path_factory
):
    agent = AgentProcess(tmp_path_factory.mktemp("a") / "s", "--url", f"holdfast://{router.address}")
    await asyncio.to_thread(agent.start)
    stack.push_async_callback(asyncio.to_thread, agent.stop)
    client = await stack.enter_async_context(holdfast.connect(agent.url, node.key, timeout=30))
    async with client.lock(new_name()) as held:
        declare_overload(overload := loop_turns().overload, monkeypatch)
        before, lock = overload.rejected, client.lock("{" + held.name + "}second")
        await after_waiting(BUSY, lock.acquire())
        assert overload.rejected > before
        await lock.release()
        assert held.held


async def test_release_in_a_rejected_batch_does_not_wait_for_the_retry(node, router, stack, monkeypatch):
    client = await stack.enter_async_context(holdfast.connect(f"holdfast://{router.address}", node.key, timeout=60))
    name = new_name()
    first, second = client.lock(name), client.lock("{" + name + "}second")
    await first.acquire()
    declare_overload(overload := loop_turns().overload, monkeypatch)
    monkeypatch.setattr(overload, "_retry_s", 60.0)
    acquiring = asyncio.ensure_future(second.acquire())
    await after_waiting(BUSY, asyncio.gather(first.release(), asyncio.sleep(0)))
    assert not (await router.operations.get(node.caller(router), Get(name=name))).holders
    assert not acquiring.done()
    acquiring.cancel()


async def test_pause_of_a_connection_counts_only_for_the_next_read():
    waits_s = []
    reader = Mock(piece_size=lambda data, offset: 1, feed=lambda piece: waits_s.append(paced.waited_s))
    paced = PacedInput(reader, BUSY)
    with steady_clocks():
        with without_turns(BUSY):
            paced.receive(b"ab")
            await asyncio.sleep(0.4)
        await until(lambda: not paced.is_waiting)
        paced.receive(b"cd")
        paced.receive(b"ef")
    assert [wait_s > 0.15 for wait_s in waits_s] == [True, True, True, False, False, False]


# Real backlogs, in a router in which each operation takes 3 ms.

CALLERS = 400


@pytest.fixture
async def slow_down(router, monkeypatch):
    monkeypatch.setattr(loop_turns().overload, "_burst", 2 * CALLERS + 100)
    monkeypatch.setattr("holdfast_router.overload.SUSPECT_S", WAIT_S_MAX)
    # A long turn would let most of the callers start at once.
    monkeypatch.setattr("holdfast_router.turns.SOLE_TURN_COST", TURN_COST)
    ask = router.limiter.ask

    def ask_slowly(*arguments, priority=False, **options):
        time.sleep(0 if priority else 0.003)
        return ask(*arguments, priority=priority, **options)

    return lambda: monkeypatch.setattr(router.limiter, "ask", ask_slowly)


@pytest.mark.long
async def test_lasting_backlog_is_rejected_and_reported_but_a_burst_is_not(node, router, connect, slow_down):
    clients, quiet = [await connect(node.key) for _ in range(CALLERS)], await connect(OTHER)
    slow_down()
    await asyncio.gather(*map(cycle, clients))

    async def call_repeatedly(client):
        # The releases come last. They go ahead of the backlog, so callers that alternate would often leave it empty.
        grants = []
        while loop_turns().overload.rejected < CALLERS:
            try:
                grants.append(await client.acquire(new_name()))
            except RequestFailed as failure:
                assert failure.code.lower() == "overloaded"  # noqa: PT017 - either outcome is right
        for grant in grants:
            await client.release(grant.name, grant.token, grant.lock_id)

    async def call_quietly():
        while loop_turns().overload.rejected < CALLERS:
            await cycle(quiet)
            await asyncio.sleep(0.2)

    async with asyncio.timeout(60):
        await asyncio.gather(call_quietly(), *map(call_repeatedly, clients))
    health = await router._status.health(0)
    assert any("rejects new work because it is short of CPU time" in each for each in health.warnings)


@pytest.mark.long
async def test_paused_router_rejects_nothing(node, router, connect):
    clients = [await connect(node.key) for _ in range(CALLERS)]
    cycles = asyncio.gather(*map(cycle, clients))
    for _ in range(3):
        await asyncio.sleep(0)
    time.sleep(2)  # noqa: ASYNC251 - this is the pause
    await cycles
    assert loop_turns().overload.rejected == 0
