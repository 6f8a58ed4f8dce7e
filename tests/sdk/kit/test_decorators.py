"""Tests the decorators that take a lock's name from each call."""

from __future__ import annotations

import asyncio
import inspect

import pytest

import holdfast
import holdfast.sync
from holdfast import InvalidArgument, InvalidName, LockLost, NotHeld


@pytest.fixture
def client(holdfast_sync_sim):
    return holdfast.sync.connect()


def held_names(client):
    return sorted(info.name for info in client.list() if info.held)


@pytest.mark.parametrize(
    "name",
    [
        lambda self, order, region: f"{region}/{order}",
        lambda region, order: f"{region}/{order}",
        lambda order, /, *, region="ignored", separator="/": f"{region}{separator}{order}",
        lambda _, number, place: f"{place}/{number}",
        lambda order, *_, **others: f"{others['region']}/{order}",
        lambda *args, **_: f"{args[2]}/{args[1]}",
    ],
)
def test_name_is_the_same_however_the_arguments_are_passed(client, name):
    class Shop:
        @client.lock(name)
        def ship(self, order, region="eu", *, express=False):
            return held_names(client)

    shop = Shop()
    assert [shop.ship(7), shop.ship(7, "eu"), shop.ship(region="eu", order=7, express=True)] == [["eu/7"]] * 3
    assert not held_names(client)


def test_name_can_come_from_variable_keywords(client):
    work = client.lock(lambda order: order)(lambda **_: held_names(client))
    assert work(order="a") == ["a"]
    with pytest.raises(InvalidArgument, match="'order'"):
        work()


def test_semaphores_sessions_and_sets_take_names_from_the_call(client):
    session = client.session()

    @client.semaphore(lambda source: f"1/{source}", 2)
    @session.lock(lambda source: f"2/{source}")
    @session.semaphore(lambda source: f"3/{source}", 2)
    @client.lock(lambda source: f"{{t}}/{source}", tree=True)
    @client.lock_all(lambda source, target: [source, target])
    def transfer(source, target):
        return held_names(client)

    assert transfer("a", "b") == ["1/a", "2/a", "3/a", "a", "b", "{t}/a"]


def test_job_runs_once_for_each_name(client):
    daily = client.once(lambda customer: customer, every=86400, timezone="UTC")
    bill = daily(lambda customer: client.check(customer, daily.token))
    assert [bill("a"), bill("b"), bill("a")] == [True, True, None]


def test_recursive_calls_each_see_their_own_token(client):
    lock = client.lock(lambda depth: f"level/{depth}")

    @lock
    def descend(depth):
        return (depth == 0 or descend(depth - 1)) and client.check(f"level/{depth}", lock.token)

    assert descend(2)
    with pytest.raises(NotHeld):
        _ = lock.token


async def test_concurrent_calls_wait_only_for_the_same_name(holdfast_sim):
    client, entered, finish = await holdfast.connect(), [], asyncio.Event()
    lock = client.lock(lambda order: order)

    @lock
    async def ship(order):
        entered.append(order)
        await finish.wait()
        return lock.current.name == order and await client.check(order, lock.token)

    calls = asyncio.gather(ship("a"), ship("b"), ship("a"))
    await holdfast_sim.advance(1)
    assert sorted(entered) == ["a", "b"]
    finish.set()
    assert await calls == [True] * 3


async def test_hung_job_is_cancelled_and_then_skipped(holdfast_sim):
    client = await holdfast.connect()

    @client.once(lambda customer: customer, every=3600, max_duration=5)
    async def bill(customer):
        await asyncio.Event().wait()

    assert inspect.iscoroutinefunction(bill)
    async with holdfast_sim.skipping():
        with pytest.raises(LockLost, match="max_duration"):
            await bill("a")
    assert await bill("a") is None


def test_frameworks_see_the_original_signature(client):
    def ship(order: int, *, express: bool = False) -> None:
        """Do nothing."""

    decorated = client.lock(lambda order: f"orders/{order}")(ship)
    assert inspect.signature(decorated) == inspect.signature(ship)  # as in FastAPI
    assert inspect.getfullargspec(decorated) == inspect.getfullargspec(ship)  # as in Celery


def test_misuse_is_rejected_before_the_first_call(client):
    with pytest.raises(InvalidArgument, match="decorates"), client.lock(lambda: "a"):
        pass
    with pytest.raises(InvalidArgument, match="decorates"):
        client.try_lock(lambda: "a")
    with pytest.raises(InvalidArgument, match="ttl"):
        client.lock(lambda: "a", ttl=0)
    with pytest.raises(InvalidArgument, match=r"\(self, order\), got 'number'"):
        client.lock(lambda number: number)(lambda self, order: None)
    with pytest.raises(InvalidArgument, match="coroutine"):
        client.lock(lambda: "a")(asyncio.sleep)
    with pytest.raises(InvalidArgument, match="coroutine"):
        client.lock(asyncio.sleep)


def test_decorator_without_a_name_is_explained(client):
    @client.lock
    def ship(order=1):
        pytest.fail("the function must not run")

    with pytest.raises(InvalidArgument, match="got 7"):
        ship(7)


@pytest.mark.parametrize("name", [7, None, "", str])
def test_invalid_name_fails_the_call_before_the_function_runs(client, name):
    with pytest.raises(InvalidName):
        client.lock(lambda: name)(lambda: pytest.fail("the function must not run"))()


def test_inline_decorators_provide_the_token_of_the_innermost_call(client):
    @client.once(lambda order_id: f"bills/{order_id}", every=60)
    def bill(order_id):
        return holdfast.current_token()

    @client.lock(lambda order_id: f"orders/{order_id}")
    def ship(order_id):
        assert bill(order_id)
        return client.check("orders/7", holdfast.current_token())

    assert ship(7)
    with pytest.raises(NotHeld):
        holdfast.current_token()


async def test_concurrent_calls_of_an_inline_decorator_get_their_own_tokens(holdfast_sim):
    client = await holdfast.connect()

    @client.lock("orders", shared=True)
    async def read():
        await client.get("orders")
        return holdfast.current_token()

    assert len(set(await asyncio.gather(read(), read()))) == 2
