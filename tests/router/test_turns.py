"""Tests that a tenant's large requests and pipelines are spread over iterations of the event loop."""

from __future__ import annotations

import asyncio
import json

import grpc

from holdfast.v1 import locks_pb2 as pb
from holdfast_router._turns import TURN_OPERATIONS, Turns
from holdfast_router.resp.pacing import TURN_COMMANDS_MAX, Budget
from tests.router.http.test_hold import connect
from tests.router.resp.raw_client import listening
from tests.support.polling import until


async def test_busy_tenant_waits_in_order_and_others_do_not():
    turns, started = Turns(), []

    async def request(tenant, number):
        await turns.wait_for_turn(tenant, TURN_OPERATIONS // 2)
        started.append(number)

    tasks = [asyncio.create_task(request(1 + number // 9, number)) for number in range(10)]
    await asyncio.sleep(0)
    assert started == [0, 1, 9]
    tasks[3].cancel()
    while (before := len(started)) < 9:
        await asyncio.sleep(0)
        assert len(started) <= before + 2
    assert started[3:] == [2, 4, 5, 6, 7, 8]


async def test_only_some_of_many_pipelines_continue_in_one_iteration():
    budget, resumed = Budget(), []
    for _ in range(100):
        budget.schedule(lambda: resumed.append(None))
    await asyncio.sleep(0)
    assert len(resumed) == TURN_COMMANDS_MAX
    await until(lambda: len(resumed) == 100)


async def test_requests_with_several_names_take_turns_on_every_interface(node, router, monkeypatch):
    taken, names = [], [f"turn/{number}" for number in range(20)]

    async def take(_, tenant, operations):
        taken.append(operations)

    monkeypatch.setattr(Turns, "wait_for_turn", take)
    async with listening(router, node.key) as dial:
        await (await dial()).pipeline(*(f"{command} {' '.join(names)}" for command in ("MGET", "DEL")))
    caller = await connect(router, node)
    for path in ("/v1/offer", "/v1/withdraw", "/v1/claim"):
        caller.say(caller.post(path, json.dumps({"names": names}).encode()))
        assert (await caller.answer())[0] == 200
    caller.writer.close()
    await router.listen_grpc("127.0.0.1", 0, None)
    async with grpc.aio.insecure_channel(router.grpc.address) as channel:
        batch = pb.BatchRequest(operations=[pb.BatchOperation(get=pb.GetRequest(name=name)) for name in names])
        call = channel.unary_unary("/holdfast.v1.LockService/Batch")
        await call(batch.SerializeToString(), metadata=[("authorization", f"Bearer {node.key}")])
    assert taken == [20] * 6
