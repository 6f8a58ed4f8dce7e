"""Locks through the public API, over real sockets."""

from __future__ import annotations

import asyncio
import gc
import os
import time

import pytest

import holdfast
from holdfast import (
    AlreadyHeld,
    CapacityMismatch,
    ClientClosed,
    InvalidArgument,
    InvalidName,
    LockLost,
    LockTimeout,
    NotHeld,
    Reason,
    Unauthenticated,
    Unavailable,
)
from holdfast.core.lock import Hold
from holdfast.core.plain_lease import PlainLease
from holdfast.errors import Rejected
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind
from holdfast_common.protocol.messages import Refusal
from holdfast_common.protocol.stream import Connection
from tests.sdk.service import KEY, Service, name_in
from tests.support.polling import until


async def test_lock_is_exclusive_and_tokens_increase(client: holdfast.Client, other: holdfast.Client) -> None:
    first = client.lock("a")
    async with first:
        assert 29 < first.remaining() <= 29.7
        assert await other.try_lock("a") is None
        token = first.token
    assert not first.held
    async with other.lock("a") as second:
        assert second.token > token
        assert await client.check("a", second.token)
        assert not await client.check("a", token)


async def test_queued_operations_share_a_batch_with_those_issued_right_after_a_response(
    client: holdfast.Client, service: Service
) -> None:
    """Otherwise the callers would split into two alternating halves, and batches would be half as large."""
    locks = [client.lock(name_in(1, f"lock{n}")) for n in range(10)]
    async with locks[0]:
        pass
    before = service.sections
    service.hold()

    async def cycle(lock: holdfast.Lock) -> None:
        async with lock:
            pass

    cycles = [asyncio.create_task(cycle(lock)) for lock in locks]
    await until(lambda: service.holding)
    late = asyncio.create_task(client.lock(name_in(1, "late")).acquire())
    await asyncio.sleep(0)
    service.deliver()
    await asyncio.gather(*cycles, late)
    assert service.sections - before == 2


async def test_explicit_acquire_and_release(client: holdfast.Client) -> None:
    lock = client.lock("a")
    with pytest.raises(NotHeld):
        _ = lock.token
    with pytest.raises(NotHeld):
        await lock.release()
    assert await lock.acquire() is lock
    with pytest.raises(AlreadyHeld):
        await lock.acquire()
    await lock.release()
    with pytest.raises(NotHeld):
        _ = lock.id
    await lock.acquire()
    await lock.release()


async def test_waiters_are_granted_in_order_after_release(client: holdfast.Client, other: holdfast.Client) -> None:
    order: list[int] = []

    async def wait(number: int) -> None:
        async with other.lock("a", wait=10):
            order.append(number)

    async with client.lock("a"):
        tasks = []
        for number in range(5):
            tasks.append(asyncio.create_task(wait(number)))
            await asyncio.sleep(0)
        await asyncio.sleep(0.02)
        assert order == []
    await asyncio.gather(*tasks)
    assert order == [0, 1, 2, 3, 4]


async def test_acquire_that_exceeds_wait_raises_lock_timeout_and_leaves_queue(
    client: holdfast.Client, other: holdfast.Client, service: Service
) -> None:
    async with client.lock("a"):
        began = time.monotonic()
        with pytest.raises(LockTimeout) as raised:
            await other.lock("a", wait=0.1).acquire()
        assert 0.09 < time.monotonic() - began < 1.9
        assert isinstance(raised.value, TimeoutError)
        assert service.counts()["waiters"] == 0


@pytest.mark.parametrize("moment", ["unsent", "asked", "waiting"])
async def test_cancelled_acquire_leaves_nothing_held(
    client: holdfast.Client, other: holdfast.Client, service: Service, moment: str
) -> None:
    await (await client.lock("a").acquire()).release()
    holder = await other.lock("a").acquire() if moment == "waiting" else None
    if moment == "asked":
        service.hold()
    task = asyncio.create_task(client.lock("a").acquire())
    await asyncio.sleep(0)
    if moment == "asked":
        await until(lambda: service.holding)
    elif moment == "waiting":
        await until(lambda: service.counts()["waiters"] == 1)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    if moment == "asked":
        service.deliver()
    if holder is not None:
        await holder.release()
    async with other.lock("a", wait=1):
        pass
    await until(lambda: service.counts()["held"] == 0)


async def test_cancelled_release_still_releases_lock(
    client: holdfast.Client, other: holdfast.Client, service: Service
) -> None:
    lock = await client.lock("a").acquire()
    service.hold()
    task = asyncio.create_task(lock.release())
    await until(lambda: service.holding)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert not lock.held
    service.deliver()
    async with other.lock("a", wait=1):
        pass


async def test_cancelling_task_in_block_releases_lock(
    client: holdfast.Client, other: holdfast.Client, service: Service
) -> None:
    entered = asyncio.Event()

    async def work() -> None:
        async with client.lock("a"):
            entered.set()
            await asyncio.sleep(60)

    task = asyncio.create_task(work())
    await entered.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    async with other.lock("a", wait=1):
        pass


# Loss.


async def test_lost_lock_cancels_block_and_raises_lock_lost(client: holdfast.Client, other: holdfast.Client) -> None:
    told: list[Reason] = []
    cleaned = False
    with pytest.raises(LockLost) as raised:
        async with client.lock("a", ttl=20) as lock:
            lock.on_lost(told.append)
            thief = asyncio.create_task(other.steal("a", reason="maintenance"))
            try:
                await asyncio.sleep(60)
            finally:
                cleaned = True
                assert not lock.held
                with pytest.raises(LockLost):
                    _ = lock.token
                assert not thief.done(), "the thief waits until the holder has released the lock"
    assert raised.value.reason == Reason.STOLEN
    assert raised.value.text == "maintenance"
    assert told == [Reason.STOLEN]
    assert cleaned
    stolen = await thief
    assert stolen.token > raised.value.token
    await stolen.release()


async def test_task_is_not_left_cancelled_after_lock_loss(client: holdfast.Client, other: holdfast.Client) -> None:
    task = asyncio.current_task()
    assert task is not None
    with pytest.raises(LockLost):
        async with client.lock("a"):
            thief = asyncio.create_task(other.steal("a"))
            await asyncio.sleep(60)
    assert task.cancelling() == 0
    await asyncio.sleep(0)
    await (await thief).release()


async def test_external_cancellation_takes_precedence_over_lock_loss(
    client: holdfast.Client, other: holdfast.Client
) -> None:
    entered = asyncio.Event()

    async def work() -> None:
        async with client.lock("a") as lock:
            lock.on_lost(lambda reason: task.cancel())
            entered.set()
            await asyncio.sleep(60)

    task = asyncio.create_task(work())
    await entered.wait()
    stolen = await other.steal("a")
    with pytest.raises(asyncio.CancelledError):
        await task
    await stolen.release()


@pytest.mark.parametrize("now", [False, True])
async def test_lock_object_of_a_steal_does_not_steal_again(
    client: holdfast.Client, other: holdfast.Client, now: bool
) -> None:
    stolen = await client.steal("a", now=now)
    await stolen.release()
    theirs = await other.lock("a").acquire()
    assert not await stolen.acquire(blocking=False)
    assert await theirs.owned()


async def test_asyncio_timeout_around_or_inside_block_raises_timeout_error(client: holdfast.Client) -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.02):
            async with client.lock("a"):
                await asyncio.sleep(60)
    async with client.lock("a", wait=1):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.02):
                await asyncio.sleep(60)


async def test_error_raised_by_block_takes_precedence_over_lock_loss(
    client: holdfast.Client, other: holdfast.Client
) -> None:
    with pytest.raises(ZeroDivisionError):
        async with client.lock("a"):
            thief = asyncio.create_task(other.steal("a"))
            try:
                await asyncio.sleep(60)
            except asyncio.CancelledError:
                raise ZeroDivisionError from None
    await (await thief).release()


async def test_losing_two_nested_locks_raises_for_outer_lock_and_clears_cancellation(
    client: holdfast.Client, other: holdfast.Client
) -> None:
    thieves: list[asyncio.Task[holdfast.Lock]] = []
    with pytest.raises(LockLost) as raised:
        async with client.lock("a"), client.lock("b"):
            thieves += [asyncio.create_task(other.steal(name)) for name in ("a", "b")]
            await asyncio.sleep(60)
    assert raised.value.name == "a"
    task = asyncio.current_task()
    assert task is not None
    assert task.cancelling() == 0
    for thief in thieves:
        await (await thief).release()


async def test_several_tasks_can_await_lost(client: holdfast.Client, other: holdfast.Client) -> None:
    lock = await client.lock("a").acquire()
    watchers = [asyncio.create_task(lock.lost.wait()) for _ in range(3)]
    await asyncio.sleep(0)
    watchers[0].cancel()
    thief = asyncio.create_task(other.steal("a"))
    assert await watchers[1] == await watchers[2] == await lock.lost == Reason.STOLEN
    with pytest.raises(LockLost):
        await lock.release()
    await (await thief).release()


async def test_lost_signal_is_set_by_normal_release(client: holdfast.Client) -> None:
    lock = await client.lock("a").acquire()
    watcher = asyncio.create_task(lock.lost.wait())
    await asyncio.sleep(0)
    await lock.release()
    assert await watcher == Reason.RELEASED


async def test_holder_loses_its_lock_even_if_the_attempt_to_steal_it_times_out(
    client: holdfast.Client, other: holdfast.Client
) -> None:
    lock = await client.lock("a").acquire()
    with pytest.raises(LockTimeout) as raised:
        await other.lock("a", wait=0.05).acquire()
    assert raised.value.definite
    assert lock.held
    with pytest.raises(LockTimeout) as raised:
        await other.steal("a", wait=0.05)
    assert not raised.value.definite
    assert await lock.lost == Reason.STOLEN
    with pytest.raises(LockLost) as lost:
        await lock.release()
    assert not lost.value.definite


async def test_holder_that_cannot_renew_loses_lock_before_next_grant(
    client: holdfast.Client, other: holdfast.Client, service: Service
) -> None:
    lock = client.lock("a", ttl=0.3)
    with pytest.raises(LockLost) as raised:
        async with lock:
            token = lock.token
            waiting = asyncio.create_task(other.lock("a", wait=5).acquire())
            await until(lambda: service.counts()["waiters"] == 1)
            service.refuse = lambda group, kinds: (
                Refusal(Code.UNAVAILABLE, "no quorum") if Kind.KEEPALIVE in kinds else None
            )
            await asyncio.sleep(10)
    assert raised.value.reason == Reason.EXPIRED
    assert lock.remaining() == 0
    service.refuse = lambda group, kinds: None
    assert (await waiting).token > token


async def test_process_paused_past_ttl_sees_lock_as_lost_at_once(client: holdfast.Client) -> None:
    """As with SIGSTOP, the event loop is blocked past the TTL, and the block continues before any timer runs."""
    reached = False
    with pytest.raises(LockLost):
        async with client.lock("a", ttl=0.2) as lock:
            time.sleep(0.25)  # noqa: ASYNC251 - blocks the event loop on purpose
            assert lock.remaining() == 0
            assert not lock.held
            with pytest.raises(LockLost):
                _ = lock.token
            await asyncio.sleep(0)
            await asyncio.sleep(0.05)
            reached = True
    assert not reached


async def test_block_that_never_awaits_after_expiry_raises_on_exit(client: holdfast.Client) -> None:
    with pytest.raises(LockLost):
        async with client.lock("a", ttl=0.1):
            time.sleep(0.15)  # noqa: ASYNC251


async def test_held_lock_is_renewed_automatically(client: holdfast.Client) -> None:
    async with client.lock("a", ttl=1) as lock:
        await asyncio.sleep(1.5)
        assert lock.held
        assert await client.check(lock.id)


async def test_lock_without_auto_renewal_is_extended_by_renew_and_then_expires(client: holdfast.Client) -> None:
    lock = await client.lock("a", ttl=5, renew=False).acquire()
    await asyncio.sleep(0.05)
    before = lock.remaining()
    await lock.renew()
    assert lock.remaining() > before
    assert await lock.lost == Reason.EXPIRED
    with pytest.raises(LockLost):
        await lock.renew()


# Network and server failures.


@pytest.mark.parametrize("now", [False, True])
async def test_unanswered_attempt_to_steal_a_lock_may_have_taken_effect(service: Service, now: bool) -> None:
    async with holdfast.connect(service.url, KEY, timeout=0.2) as thief, thief.lock(name_in(1, "registered")):
        service.hold()
        with pytest.raises(Unavailable) as raised:
            await thief.steal(name_in(1), now=now)
        assert not raised.value.definite
        with pytest.raises(Unavailable) as raised:
            await thief.lock(name_in(1)).acquire()
        assert raised.value.definite
        service.deliver()


async def test_locks_and_waiters_survive_broken_connection(
    client: holdfast.Client, other: holdfast.Client, service: Service
) -> None:
    async with client.lock("a", ttl=2) as lock:
        waiting = asyncio.create_task(other.lock("a", wait=5).acquire())
        await until(lambda: service.counts()["waiters"] == 1)
        for _ in range(3):
            service.cut()
            async with client.lock("b"):
                assert lock.held
    await (await waiting).release()


async def test_grant_event_lost_with_connection_is_recovered_after_reconnect(
    client: holdfast.Client, other: holdfast.Client, service: Service
) -> None:
    lock = await client.lock("a").acquire()
    waiting = asyncio.create_task(other.lock("a", wait=5).acquire())
    await until(lambda: service.counts()["waiters"] == 1)
    service.lose_events = True
    await lock.release()
    service.cut()
    assert (await waiting).held


async def test_response_lost_with_connection_is_recovered_after_reconnect(
    client: holdfast.Client, service: Service
) -> None:
    async with client.lock(name_in(1, "registered")):
        pass
    service.lose_answers = 1
    acquiring = asyncio.create_task(client.lock(name_in(1)).acquire())
    await until(lambda: service.counts()["held"] == 1)
    service.cut()
    lock = await acquiring
    assert await client.check(lock.id)
    await lock.release()
    assert service.counts()["held"] == 0


async def test_client_fails_over_to_another_router() -> None:
    service = Service()
    await service.start(routers=2)
    try:
        async with holdfast.connect(service.url, KEY) as client, client.lock("a") as lock:
            await service.stop_router(0)
            async with client.lock("b"):
                assert lock.held
    finally:
        await service.stop()


async def test_acquire_without_quorum_times_out_and_leaves_nothing_held(service: Service) -> None:
    async with (
        holdfast.connect(service.url, KEY, timeout=0.3) as client,
        holdfast.connect(service.url, KEY, timeout=2) as other,
    ):
        async with client.lock("a"), other.lock("b"):
            pass
        service.hold()
        began = time.monotonic()
        with pytest.raises(Unavailable):
            await client.lock("a", ttl=60).acquire()
        assert time.monotonic() - began < 5
        service.deliver()
        async with other.lock("a", wait=1):
            pass


async def test_acquire_is_retried_after_overloaded_and_not_leader_errors(
    client: holdfast.Client, service: Service
) -> None:
    refusals = iter([Refusal(Code.OVERLOADED, "full", 10), Refusal(Code.NOT_LEADER, "not here")])
    service.refuse = lambda group, kinds: next(refusals, None)
    async with client.lock("a"):
        pass


async def test_connect_with_wrong_key_raises_unauthenticated(service: Service) -> None:
    with pytest.raises(Unauthenticated):
        await holdfast.connect(service.url, "hf_wrong")


async def test_client_backs_off_after_its_key_is_rejected(service: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    """A router limits wrong keys per address, and other clients may share the address."""
    client = await holdfast.connect(service.url, KEY)
    monkeypatch.setattr("tests.sdk.service.KEY", "hf_another")
    greeted: list[int] = []
    hello = service._hello

    def greet(connection: Connection, request: int, body: bytes) -> None:
        greeted.append(request)
        hello(connection, request, body)

    monkeypatch.setattr(service, "_hello", greet)
    service.cut()
    async with asyncio.timeout(10):
        while not greeted:
            await asyncio.sleep(0.001)
    await asyncio.sleep(0.5)
    assert len(greeted) == 1
    await client.close()


async def test_connect_to_closed_port_raises_unavailable_within_timeout() -> None:
    began = time.monotonic()
    with pytest.raises(Unavailable):
        await holdfast.connect("holdfast://127.0.0.1:1", KEY, timeout=0.2)
    assert time.monotonic() - began < 5


async def test_connect_reads_url_and_key_from_environment(service: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOLDFAST_URL", service.url)
    monkeypatch.setenv("HOLDFAST_API_KEY", KEY)
    async with holdfast.connect() as client, client.lock("a"):
        pass
    monkeypatch.delenv("HOLDFAST_URL")
    with pytest.raises(InvalidArgument, match="HOLDFAST_URL"):
        holdfast.connect()


# Closing.


async def test_close_releases_locks_and_fails_pending_and_later_calls(
    client: holdfast.Client, service: Service
) -> None:
    mine = await holdfast.connect(service.url, KEY)
    lock = await mine.lock("a", ttl=60).acquire()
    async with client.lock("b"):
        waiting = asyncio.create_task(mine.lock("b", wait=10).acquire())
        await until(lambda: service.counts()["waiters"] == 1)
        await mine.close()
        with pytest.raises(ClientClosed):
            await waiting
        assert service.counts()["waiters"] == 0
    assert mine.closed
    assert not lock.held
    assert service.counts()["held"] == 0
    with pytest.raises(ClientClosed):
        await mine.lock("c").acquire()
    with pytest.raises(ClientClosed):
        await mine.get("c")


async def test_forked_child_does_not_hold_parents_lock(client: holdfast.Client) -> None:
    async with client.lock("a") as lock:
        reading, writing = os.pipe()
        child = os.fork()
        if child == 0:
            os.write(writing, repr((lock.held, lock.remaining(), client.closed)).encode())
            os._exit(0)
        os.close(writing)
        told = os.read(reading, 100)
        os.close(reading)
        os.waitpid(child, 0)  # noqa: ASYNC222 - the child has written its result and is exiting
        assert told == b"(False, 0.0, True)"
        assert lock.held
        assert await client.check(lock.id)


# Kinds of locks.


async def test_shared_holders_coexist_and_exclude_exclusive_holders(
    client: holdfast.Client, other: holdfast.Client
) -> None:
    async with client.lock("a", shared=True), other.lock("a", shared=True):
        assert await other.try_lock("a") is None
    async with client.lock("a"):
        assert await other.try_lock("a", shared=True) is None


async def test_semaphore_enforces_its_capacity(client: holdfast.Client, other: holdfast.Client) -> None:
    async with client.semaphore("s", 3, 2) as two:
        assert (two.permits, two.capacity) == (2, 3)
        async with other.semaphore("s", 3):
            with pytest.raises(LockTimeout):
                await other.semaphore("s", 3, wait=0).acquire()
        with pytest.raises(CapacityMismatch) as raised:
            await other.semaphore("s", 4, wait=0).acquire()
        assert (raised.value.capacity, raised.value.asked) == (3, 4)


async def test_lock_delay_keeps_a_lock_unavailable_after_it_expires(
    client: holdfast.Client, other: holdfast.Client
) -> None:
    lock = await client.lock("a", ttl=0.1, renew=False, lock_delay=0.3).acquire()
    await lock.lost
    assert await other.try_lock("a") is None
    await asyncio.sleep(0.05)
    assert (await other.get("a")).closed_for > 0
    async with other.lock("a", wait=2):
        pass


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"name": ""}, InvalidName),
        ({"name": "x" * 513}, InvalidName),
        ({"name": "a\n"}, InvalidName),
        ({"name": "a", "ttl": 0.09}, InvalidArgument),
        ({"name": "a", "ttl": 86_401}, InvalidArgument),
        ({"name": "a", "wait": -1}, InvalidArgument),
        ({"name": "a", "wait": 86_401}, InvalidArgument),
        ({"name": "a", "metadata": b"x" * 1025}, InvalidArgument),
        ({"name": "a", "lock_delay": 61}, InvalidArgument),
        ({"name": "{a}", "reentrant": True, "tree": True}, InvalidArgument),
    ],
)
async def test_out_of_range_arguments_are_rejected_before_sending(
    client: holdfast.Client, arguments: dict[str, object], error: type[Exception]
) -> None:
    with pytest.raises(error):
        client.lock(**arguments)  # type: ignore[arg-type]


async def test_arguments_at_their_limits_are_accepted(client: holdfast.Client) -> None:
    for arguments in ({"ttl": 0.1}, {"ttl": 86_400}, {"wait": 86_400}, {"metadata": b"x" * 1024}, {"lock_delay": 60}):
        lock = client.lock("é" * 256, **arguments)
        async with lock:
            pass


async def test_concurrent_lock_cycles_are_batched(client: holdfast.Client, service: Service) -> None:
    async def cycle(number: int) -> None:
        for turn in range(5):
            async with client.lock(f"{number}-{turn}"):
                pass

    await asyncio.gather(*(cycle(number) for number in range(300)))
    assert service.counts()["held"] == 0
    assert service.sections < 300, "operations of one event loop iteration share a batch"


def test_only_definite_rejections_are_subclasses_of_rejected() -> None:
    for error in (LockTimeout, NotHeld, AlreadyHeld, CapacityMismatch, ClientClosed, Unavailable):
        assert issubclass(error, Rejected)
    assert not issubclass(holdfast.OutcomeUnknown, Rejected)
    assert not issubclass(LockLost, Rejected)


async def test_reads_that_exceed_row_limit_of_request_are_retried(
    client: holdfast.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast_shard.machine.base.READ_ROWS_PER_GROUP_REQUEST_MAX", 5)
    async with client.lock("a"):
        found = await asyncio.gather(*(client.get(name) for name in ("a", "b") * 25))
        assert [info.held for info in found] == [True, False] * 25
        assert [info.name async for info in client.list("a", page=1)] == ["a"]


@pytest.mark.parametrize("token", [-1, 2**53, 2**64])
async def test_out_of_range_token_is_rejected_without_affecting_other_locks(
    client: holdfast.Client, token: int
) -> None:
    async with client.lock("b"):
        with pytest.raises(InvalidArgument):
            await client.force_release("a", token=token)
        with pytest.raises(InvalidArgument):
            await client.check("a", token)


async def test_released_lock_object_is_freed_without_garbage_collector(client: holdfast.Client) -> None:
    def alive() -> list[object]:
        # isinstance() would raise for a weak proxy whose object is gone.
        return [thing for thing in gc.get_objects() if issubclass(type(thing), holdfast.Lock | Hold | PlainLease)]

    gc.collect()
    gc.disable()
    before = len(alive())  # objects that failures or fixtures of other tests keep alive
    try:
        async with client.lock("a"):
            assert len(alive()) > before
        lock = client.lock("b")
        await lock.acquire()
        await lock.release()
        del lock
        assert await client.check("c", 1) is False  # this response arrives after those of the releases
        assert len(alive()) == before
    finally:
        gc.enable()
