"""Recipes whose requests go through two routers, and recipes in a cluster below the newest level."""

from __future__ import annotations

import asyncio
import os
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from holdfast.errors import Conflict, HoldfastError, LockTimeout, NotDue
from holdfast_router.operations import recipe_requests as op
from holdfast_router.operations import recipes
from holdfast_router.operations.error_statuses import problem_of
from holdfast_router.operations.requests import Check
from tests.router.routers import Node
from tests.support.optional import needs

HOUR_MS = 3_600_000
CLIENT = Path(__file__).parents[3] / "clientsdk/languages/javascript/holdfast.mjs"

pytestmark = pytest.mark.long


def sender(node, router):
    return lambda method, asked, request=b"": getattr(router.operations, method)(
        node.caller(router, request=request * 16), asked
    )


@pytest.fixture
def one(node, router):
    return sender(node, router)


@pytest.fixture
async def two(node):
    router = await node.router()
    yield sender(node, router)
    await router.close()


async def test_changes_repeated_at_another_router_neither_repeat_nor_lose_work(one, two):
    offer, withdrawal, claim = op.Offer(names=["a/1"]), op.Withdraw(names=["a/1"]), op.Claim(prefix="a/")
    await one("withdraw", withdrawal, b"w")
    await one("offer", offer, b"o")
    assert (await two("withdraw", withdrawal, b"w")).count == 0
    done = op.Finish(receipt=(await one("claim", claim)).receipt)
    assert (await two("offer", offer, b"o")).count == 1
    await one("finish", done, b"d")
    await two("finish", done, b"d")
    with pytest.raises(LockTimeout):
        await two("claim", claim)


async def test_name_of_a_claim_whose_response_was_lost_is_claimed_again(one, two):
    await one("offer", op.Offer(names=["b/1"]))
    lost = await one("claim", op.Claim(prefix="b/", ttl_ms=1000), b"c")
    again = await two("claim", op.Claim(prefix="b/", wait_ms=20_000), b"c")
    assert (again.name, again.token > lost.token) == ("b/1", True)


async def test_simultaneous_copies_of_a_job_start_it_once_and_keep_its_lock(one, two):
    job = op.Once(name="copies", every_ms=8000 * HOUR_MS)
    results = await asyncio.gather(one("once", job, b"j"), two("once", job, b"j"), return_exceptions=True)
    [run] = [each for each in results if not isinstance(each, NotDue)]
    for send in (one, two):
        assert (await send("check", Check(lock_id=run.lock_id))).held


@pytest.mark.parametrize("retry", [False, True])
async def test_routers_with_skewed_clocks_start_each_window_once(one, two, monkeypatch, retry):
    async def run_at(send, minute):
        monkeypatch.setattr(recipes._Link, "wall_ms", lambda _: 500_000 * HOUR_MS + minute * 60_000)
        run = await send("once", op.Once(name=f"skewed/{retry}", every_ms=HOUR_MS, retry=retry))
        await send("finish", op.Finish(receipt=run.receipt))

    await run_at(one, 1)
    for minute in (-3, 0, 59):
        with pytest.raises(NotDue):
            await run_at(two, minute)
    with pytest.raises(Conflict, match="Correct the clock"):
        await run_at(two, -6)
    await run_at(two, 60)


@asynccontextmanager
async def cluster_at(level, root):
    node = Node(root / "cluster", level=level)
    try:
        router = await node.router()
        try:
            yield node, router
        finally:
            await router.close()
    finally:
        node.process.stop()


async def test_at_level_3_only_a_campaign_works_and_the_rest_name_the_level(tmp_path):
    async with cluster_at(3, tmp_path) as (node, router):
        send = sender(node, router)
        leader = await send("campaign", op.Campaign(name="a", resumable=True))
        assert not leader.secret
        for method, asked in [
            ("once", op.Once(name="b", every_ms=HOUR_MS)),
            ("offer", op.Offer(names=["b/1"])),
            ("withdraw", op.Withdraw(names=["b/1"])),
            ("claim", op.Claim(prefix="b/", wait_ms=1000)),
            ("claim", op.Claim(names=["b"])),
            ("proclaim", op.Proclaim(lock_id=leader.lock_id, value="x")),
            ("election", op.GetElection(name="a")),
            ("gate", op.PassGate(name="b", token=1)),
        ]:
            with pytest.raises(HoldfastError) as caught:
                await send(method, asked, b"r")
            assert problem_of(caught.value).slug == "level-too-low", method


@needs("node")
async def test_javascript_recipes_work_at_level_4(tmp_path):
    program = f"""
import {{ Holdfast }} from '{CLIENT}'
import assert from 'node:assert/strict'
import {{ setTimeout as sleep }} from 'node:timers/promises'

const holdfast = new Holdfast()
for (const retry of [false, true]) {{
  const start = async () => (await holdfast.once(`job ${{retry}}`, {{ everyMs: 3e10, retry }}, () => 0)).ran
  assert.deepEqual([await start(), await start()], [true, false])
}}
await holdfast.offer('a/1')
await holdfast.withClaim({{ prefix: 'a/', ttlMs: 3000 }}, () => sleep(3500))
await assert.rejects(holdfast.claim({{ prefix: 'a/' }}), {{ code: 'lock-timeout' }})
await holdfast.lead('leader', (leadership) => leadership.proclaim('x'))
assert.equal((await holdfast.election('leader')).leader, null)
await holdfast.withLock('{{a}}/b', {{ tree: true }}, (lock) => holdfast.gate('gate', lock.token))
"""
    async with cluster_at(4, tmp_path) as (node, router):
        await router.listen_http("127.0.0.1", 0, None)
        env = os.environ | {"HOLDFAST_HTTP_URL": f"http://{router.http.address}", "HOLDFAST_API_KEY": node.key}
        process = await asyncio.create_subprocess_exec("node", "--input-type=module", "-e", program, env=env)
        try:
            assert await asyncio.wait_for(process.wait(), 60) == 0
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
