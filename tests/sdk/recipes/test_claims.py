"""Claims, which lock any one of several names."""

from __future__ import annotations

import asyncio

import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast import Client
from holdfast._steps.parallel import THROTTLED_MS_MAX
from holdfast.testing import Simulation
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind, encode
from holdfast_common.protocol.limits import CLAIM_NAMES_MAX, DEPTH_MAX, OPERATIONS_PER_BATCH_MAX
from holdfast_common.protocol.messages import Msg, Refusal

from .wire import Wire, in_use


async def finish_one(client: Client, prefix: str = "orders/") -> str:
    async with client.claim_any(prefix=prefix) as order:
        await order.done()
        return order.name


async def test_each_work_item_takes_one_batch_to_claim_and_one_to_finish(
    client: Client, other: Client, wire: Wire
) -> None:
    names = [f"orders/{number}" for number in range(60)]
    assert await other.offer(*names) == 60
    assert sorted([await finish_one(client) for _ in names]) == sorted(names)
    assert wire.count(Kind.CLAIM) <= 62  # two groups are found empty
    assert [batch for batch in wire.batches if batch != [Kind.CLAIM]] == [[Kind.FINISH]] * 60
    assert [info async for info in other.list()] == []


async def test_finishing_an_item_without_waiting_shares_a_batch_with_the_next_claim(
    client: Client, other: Client, wire: Wire
) -> None:
    await other.offer(*(f"orders/{number}" for number in range(60)))
    for _ in range(60):
        async with client.claim_any(prefix="orders/") as order:
            await order.done(wait=False)
            assert not order.held
    await client.close()
    assert 40 <= wire.batches.count([Kind.FINISH, Kind.CLAIM]) < 59, "some go to other groups"
    assert [info async for info in other.list()] == []


async def test_item_stays_offered_and_the_error_is_logged_if_finishing_it_in_the_background_fails(
    sim: Simulation, client: Client, other: Client, caplog: pytest.LogCaptureFixture
) -> None:
    await other.offer("orders/1")
    async with client.claim_any(prefix="orders/", ttl=5) as order:
        await sim.cut_off(client)
        await order.done(wait=False)
    await sim.advance(60)
    assert "done() failed for 'orders/1', so it may be claimed again" in caplog.text
    assert await finish_one(other) == "orders/1"


def test_closing_a_sync_client_withdraws_an_offer_that_was_finished_without_waiting(holdfast_tenant: object) -> None:
    with holdfast.sync.connect() as client:
        client.offer("orders/1")
        with client.claim_any(prefix="orders/") as order:
            order.done(wait=False)
    with holdfast.sync.connect() as client:
        assert client.withdraw("orders/1") == 0


@pytest.mark.parametrize(("prefix", "claims"), [("orders/", 6), ("{orders}/", 1)])
async def test_idle_worker_does_not_poll_and_claims_only_one_of_many_new_offers(
    sim: Simulation, client: Client, other: Client, wire: Wire, prefix: str, claims: int
) -> None:
    claim = client.claim_any(prefix=prefix)
    waiting = asyncio.create_task(claim.acquire())
    await sim.advance(100)
    await sim.pause(client)
    await other.offer(*(f"{prefix}{number}" for number in range(20)))
    await sim.resume(client)
    await waiting
    assert wire.count(Kind.CLAIM) == claims
    assert await in_use(other) == [claim.name]


async def test_claim_learns_which_lock_it_got_after_the_grant_event_is_lost(
    sim: Simulation, client: Client, other: Client
) -> None:
    waiting = asyncio.create_task(finish_one(client))
    await sim.cut_off(client)
    await other.offer("orders/1")
    await sim.heal(client)
    assert await waiting == "orders/1"


async def test_group_with_many_offers_does_not_starve_other_groups(sim: Simulation, client: Client, wire: Wire) -> None:
    await client.offer(*wire.names_in(1, 50))
    for _ in range(10):
        await finish_one(client)
    late = wire.names_in(2, 1) + wire.names_in(3, 1)
    await client.offer(*late)
    await sim.advance(0.1)
    assert set(late) < {await finish_one(client) for _ in range(15)}


async def test_workers_continue_while_one_group_is_down(
    sim: Simulation, client: Client, other: Client, wire: Wire
) -> None:
    wire.loses = lambda group, _: group == 1
    waiting = asyncio.create_task(finish_one(client))
    await sim.advance(20)
    names = wire.names_in(2, 10)
    await other.offer(*names)
    async with sim.skipping():
        assert {await waiting, *[await finish_one(client) for _ in range(9)]} == set(names)
        with pytest.raises(holdfast.Unavailable, match="orders/"):
            await client.try_any(prefix="orders/")


async def test_offer_can_be_claimed_again_until_done(sim: Simulation, client: Client) -> None:
    await client.offer("orders/1")
    async with client.claim_any(prefix="orders/", wait=0):
        assert await client.try_any(prefix="orders/") is None
    lost = await client.claim_any(prefix="orders/", wait=0).acquire()
    await sim.expire("orders/1")
    with pytest.raises(holdfast.LockLost):
        await lost.done()
    async with client.claim_any(prefix="orders/", wait=0) as order:
        assert await client.offer("orders/1") == 0
        await order.done()
    assert await finish_one(client) == "orders/1"
    assert await client.try_any(prefix="orders/") is None


@pytest.mark.parametrize(("count", "width"), [(CLAIM_NAMES_MAX, 4), (CLAIM_NAMES_MAX + 1, 4), (70, 500)])
async def test_claim_accepts_more_names_than_fit_in_one_request(
    sim: Simulation, client: Client, other: Client, count: int, width: int
) -> None:
    names = [f"{{t}}{number:0{width}}" for number in range(count)]
    async with other.lock_all(names[:-1]):
        last = await other.try_any(names)
        assert last is not None
        assert await client.try_any(names) is None
        waiting = asyncio.create_task(client.claim_any(names).acquire())
        await sim.advance()
        await last.release()
        async with await waiting as claim:
            assert claim.name == names[-1]


async def test_try_any_acquires_a_lock_that_is_only_cached_as_free(client: Client, other: Client) -> None:
    await other.get("a", cache=True)
    claim = await client.try_any(["a"])
    assert claim is not None
    assert claim.name == "a"


async def test_tasks_that_share_a_claim_each_get_a_different_lock(client: Client) -> None:
    claim, all_hold = client.claim_any(["a", "b", "c"]), asyncio.Barrier(3)

    async def work() -> str:
        await claim.acquire()
        await all_hold.wait()
        name = claim.name
        await claim.release()
        return name

    for _ in range(2):
        assert sorted(await asyncio.gather(work(), work(), work())) == ["a", "b", "c"]


async def test_offer_accepts_more_names_than_fit_in_one_batch(client: Client) -> None:
    names = [f"orders/{number}" for number in range(OPERATIONS_PER_BATCH_MAX + 1)]
    assert await client.offer(*names, names[0]) == len(names)
    assert await client.withdraw(names[-1], "orders/never") == 1


async def test_watch_yields_added_and_withdrawn_offers(client: Client) -> None:
    watch = client.watch(prefix="orders/")
    await client.offer("orders/1")
    info = await anext(watch)
    assert (info.held, [mark.kind for mark in info.marks]) == (False, ["offer"])
    await client.withdraw("orders/1")
    assert (await anext(watch)).marks == ()


async def test_invalid_claim_or_offer_arguments_send_no_request(client: Client, wire: Wire) -> None:
    for names, prefix in ((None, None), (["a"], "a/"), ("abc", None), (None, "orders"), ([], None)):
        with pytest.raises(holdfast.InvalidArgument):
            await client.claim_any(names, prefix=prefix).acquire()
    for name in ("plain", "a/\nb", "a/" * (DEPTH_MAX + 1)):
        with pytest.raises(holdfast.InvalidName):
            await client.offer("orders/1", name)
    with pytest.raises(holdfast.InvalidName, match=r"\*names"):
        await client.offer(["orders/1"])  # type: ignore[arg-type]
    assert await client.try_any([]) is None
    assert wire.batches == []


async def test_helper_task_finishes_the_work_item_of_the_block_that_started_it(client: Client) -> None:
    await client.offer("orders/1", "orders/2")
    claim = client.claim_any(prefix="orders/")

    async def work() -> None:
        async with claim as order:
            await asyncio.shield(order.done())

    async with claim as unfinished:
        await asyncio.create_task(work())
        assert [info.name async for info in client.list()] == [unfinished.name]


@pytest.mark.parametrize("beyond", [False, True])
async def test_throttled_offer_of_many_names_retries_up_to_time_limit(
    sim: Simulation, client: Client, wire: Wire, beyond: bool
) -> None:
    names, core, send = wire.names_in(1, 1) + wire.names_in(2, 1), wire.link.core, wire.link.send
    await client.withdraw(*names)  # registers in both groups
    free_ms = core.clock() + THROTTLED_MS_MAX + (6000 if beyond else -2000)

    def throttle(message: int, group: int, request: int, body: bytes) -> None:
        if message == Msg.OPS and group == 1 and core.clock() < free_ms:
            refusal = encode(Refusal(Code.THROTTLED, "too fast", 1000))
            core.after(1, lambda: core.message(Msg.REFUSED, group, request, refusal))
        else:
            send(message, group, request, body)

    wire.link.send = throttle
    offering = asyncio.create_task(client.offer(*names))
    await sim.advance(THROTTLED_MS_MAX / 1000 + 10)
    assert isinstance(offering.exception(), holdfast.Throttled) if beyond else offering.result() == 2


async def test_unfinished_work_backs_off_without_delaying_other_work(
    sim: Simulation, client: Client, other: Client, caplog: pytest.LogCaptureFixture
) -> None:
    start, times, claim = sim.now, [], client.claim_any(prefix="orders/")

    async def work() -> None:
        while True:
            async with claim as order:
                if order.name == "orders/good":
                    await order.done()
                else:
                    times.append((sim.now - start).total_seconds())

    await other.offer("orders/bad")
    worker = asyncio.create_task(work())
    await sim.advance(17)
    assert times == pytest.approx([0, 0, 0.1, 0.3, 0.7, 1.5, 3.1, 6.3, 11.3, 16.3], abs=0.05)
    assert "'orders/bad' was left without done()" in caplog.text
    await other.offer("orders/good")
    await sim.advance()
    assert await other.withdraw("orders/good") == 0
    worker.cancel()
    await client.close()
    assert await in_use(other) == []


async def finish_after_a_wait(sim: Simulation, client: Client, other: Client) -> None:
    waiting = asyncio.create_task(finish_one(client))
    await sim.advance(1)
    await other.offer("orders/first")
    await waiting
    await sim.advance(1)


async def test_worker_that_keeps_up_sends_each_group_one_claim_for_an_item(
    sim: Simulation, client: Client, other: Client, wire: Wire
) -> None:
    await finish_after_a_wait(sim, client, other)
    wire.batches.clear()
    await finish_after_a_wait(sim, client, other)
    assert wire.count(Kind.CLAIM) == 3


@pytest.mark.parametrize("wait", [0.01, None])
async def test_offers_that_arrive_during_the_work_keep_their_order_in_each_group(
    sim: Simulation, client: Client, other: Client, wire: Wire, wait: float | None
) -> None:
    await finish_after_a_wait(sim, client, other)
    offered = [wire.names_in(group, 5) for group in (1, 2, 3)]
    await other.offer(*(name for names in offered for name in names))
    claimed = []
    for _ in range(15):
        async with client.claim_any(prefix="orders/", wait=wait) as order:
            claimed.append(order.name)
            await order.done()
    assert [[name for name in claimed if name in names] for names in offered] == offered
    assert wire.count(Kind.CANCEL) == 2, "only the claim that waited has anything to undo"


@pytest.mark.parametrize("down", [1, 2, 3])
@pytest.mark.parametrize("wait", [0.5, None])
async def test_worker_that_keeps_up_passes_a_group_that_is_down(
    sim: Simulation, client: Client, other: Client, wire: Wire, down: int, wait: float | None
) -> None:
    await finish_after_a_wait(sim, client, other)
    wire.loses = lambda group, _: group == down
    for name in wire.names_in(down % 3 + 1, 3):
        claim = client.claim_any(prefix="orders/", wait=wait)
        waiting = asyncio.create_task(claim.acquire())
        await sim.advance(0.1)
        await other.offer(name)
        await sim.advance(1)
        assert waiting.result().name == name
        await waiting.result().done()
