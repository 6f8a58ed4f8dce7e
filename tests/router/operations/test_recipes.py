"""Recipes whose requests go through two routers, and recipes in a cluster below the newest level."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from holdfast.errors import Conflict, InvalidArgument, LockTimeout, NotDue
from holdfast_common.protocol.frames import Kind, decode_batch
from holdfast_common.protocol.messages import Msg, decode_request
from holdfast_router.operations import recipe_requests as op
from holdfast_router.operations import recipes
from holdfast_router.operations.local_transport import TIMEOUT_MS, LocalTransport
from holdfast_router.operations.requests import Check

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


async def test_job_repeated_at_another_router_keeps_a_grant_whose_lease_needs_a_top_up(one, two):
    job = op.Once(name="topped up", every_ms=8000 * HOUR_MS, timezone="UTC", retry=True, ttl_ms=10_000, wait_ms=2000)
    first = await one("once", job, b"t")
    await asyncio.sleep(0.7)  # more than the part of the TTL that needs no top-up
    assert (await two("once", job, b"t")).token == first.token


@pytest.mark.parametrize(
    ("fields", "line"),
    [
        ({"every_ms": 2 * HOUR_MS}, 'add "timezone": "UTC"'),
        ({"every_ms": 30 * 24 * HOUR_MS}, 'with "schedule": "@monthly"'),
        ({"schedule": "0 6 8-14 * 2", "timezone": "UTC"}, 'write "schedule": "0 6 * * tue#2"'),
        ({"schedule": "TZ=Asia/Tokyo 0 6 * * *"}, '"schedule": "0 6 * * *", "timezone": "Asia/Tokyo"'),
    ],
)
async def test_rejected_job_is_shown_the_fields_to_send(one, fields, line):
    with pytest.raises(InvalidArgument) as caught:
        await one("once", op.Once(name="rejected", **fields))
    assert line in str(caught.value)


async def test_simultaneous_copies_of_a_job_start_it_once_and_keep_its_lock(one, two):
    job = op.Once(name="copies", every_ms=8000 * HOUR_MS, timezone="UTC")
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


async def test_job_starts_if_its_mark_is_accepted_after_the_lease_and_the_timeout(one, two, monkeypatch):
    send, loop = LocalTransport.send, asyncio.get_running_loop()

    def delay_mark(transport, kind, group, request, body):
        if kind == Msg.OPS and Kind.MARK in decode_batch(decode_request(body).batch).kinds:
            monkeypatch.undo()
            loop.call_later(TIMEOUT_MS / 1000 + 0.5, send, transport, kind, group, request, body)
        else:
            send(transport, kind, group, request, body)

    monkeypatch.setattr(LocalTransport, "send", delay_mark)
    job = op.Once(name="late", every_ms=8000 * HOUR_MS, timezone="UTC", ttl_ms=2000, wait_ms=60_000)
    run = await one("once", job, b"l")
    assert (await two("check", Check(lock_id=run.lock_id))).held
    with pytest.raises(NotDue):
        await two("once", job)
