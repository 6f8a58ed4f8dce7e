"""``done()`` and the end of a run succeed only if the service has recorded the work."""

import asyncio
import sys

import pytest

import holdfast
from holdfast_cli.commands.lock import run_under_lock
from holdfast_cli.exits import CommandError
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind, decode_batch, encode
from holdfast_common.protocol.messages import Msg, Refusal, decode_request

from .wire import in_use

RECORDS = {Kind.FINISH, Kind.WITHDRAW, Kind.MARK}
WORK = {
    "claim": lambda client: client.claim_any(prefix="{q}/", ttl=20),
    "run": lambda client: client.once("{q}/1", every=86400, timezone="UTC", retry=True, ttl=20),
}


@pytest.fixture(autouse=True)
async def offer(client, other):
    await other.offer("{q}/1")
    await client.get("{q}/1")


@pytest.fixture(params=WORK)
def work(request):
    return WORK[request.param]


async def comes_back(work, client):
    return await work(client).acquire(blocking=False)


async def test_calling_done_records_the_work_and_releases_the_lock(client, other, wire, work):
    grant = await work(client).acquire()
    wire.batches.clear()
    await grant.done()
    assert [len(batch) for batch in wire.batches] == [1]
    assert await in_use(other) == []
    assert not await comes_back(work, other)


async def test_calling_done_raises_after_the_lock_was_released_by_id(client, other, work):
    grant = await work(client).acquire()
    await client.release(grant.id)
    with pytest.raises(holdfast.LockLost, match="not recorded"):
        await grant.done()
    assert await comes_back(work, other)


async def test_block_of_a_once_job_raises_after_its_lock_was_released_by_id(client):
    with pytest.raises(holdfast.LockLost, match="not recorded"):
        async with WORK["run"](client) as run:
            await client.release(run.id)


async def test_recording_success_raises_if_the_job_has_lost_its_lock(sim, client):
    run = await WORK["run"](client).acquire()
    await sim.expire(run.name)
    with pytest.raises(holdfast.LockLost):
        await run.record_success()


@pytest.mark.parametrize("loss", ["broken", "expired"])
async def test_calling_done_raises_even_if_only_the_service_knows_that_the_lock_was_lost(sim, client, other, loss):
    order = await WORK["claim"](client).acquire()
    core = client._transport.core
    core.group_of(order.name).on_event = lambda event: None
    client._transport.end_lease = lambda group, number: None
    await (other.force_release(order.name, now=True) if loss == "broken" else sim.expire(order.name))
    assert order.held
    with pytest.raises(holdfast.LockLost, match="not recorded"):
        await order.done()
    assert await comes_back(WORK["claim"], other)


async def test_calling_done_raises_if_the_service_does_not_respond(sim, client, work):
    grant = await work(client).acquire()
    await sim.cut_off(client)
    done = asyncio.create_task(grant.done())
    await sim.advance(21)
    assert isinstance(done.exception(), holdfast.OutcomeUnknown | holdfast.Unavailable)


async def test_release_does_not_overtake_a_throttled_request_to_record_the_work(sim, client, other, work):
    grant, link = await work(client).acquire(), client._transport
    send, free_ms = link.send, link.core.clock() + 2000

    def throttle(message, group, request, body):
        kinds = set(decode_batch(decode_request(body).batch).kinds) if message == Msg.OPS else set()
        if kinds & RECORDS and link.core.clock() < free_ms:
            refusal = encode(Refusal(Code.THROTTLED, "too fast", 500))
            link.core.after(1, lambda: link.core.message(Msg.REFUSED, group, request, refusal))
        else:
            send(message, group, request, body)

    link.send = throttle
    done = asyncio.create_task(grant.done())
    await sim.advance(1)
    assert await in_use(other) == ["{q}/1"]
    await sim.advance(3)
    await done
    assert not await comes_back(work, other)


async def test_command_fails_if_its_success_was_not_recorded(sim, monkeypatch):
    async def succeed_and_lose(run, *_):
        await sim.expire(run.name)
        return 0

    monkeypatch.setattr("holdfast_cli.commands.lock._run", succeed_and_lose)
    monkeypatch.setattr("holdfast_cli.commands.lock.handle", lambda *_: None)
    with pytest.raises(CommandError, match="lost"):
        await run_under_lock("{q}/1", lambda client, _: WORK["run"](client).acquire(), [sys.executable], 20)
