"""Locks that are released, broken or ended from outside. The holder stops relying on a lock before it passes on."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable

import pytest

import holdfast
import holdfast.sync
from holdfast import LockLost, NotHeld, Reason, Unavailable
from holdfast.errors import Forbidden
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind
from holdfast_common.protocol.messages import Refusal
from tests.sdk.service import KEY, Service, name_in
from tests.support.polling import until

SOON_S = 20
"""A timeout that is much shorter than the leases of these tests."""

Make = Callable[[holdfast.Client], holdfast.Lock]

KINDS: list[Make] = [
    lambda client: client.lock("a", ttl=60),
    lambda client: client.lock("a", ttl=60, renew=False),
    lambda client: client.semaphore("a", 1, ttl=60),
    lambda client: client.session(ttl=60).lock("a"),
]


@pytest.mark.parametrize("make", KINDS)
async def test_holders_own_client_notifies_the_lock_object_before_releasing_by_id(
    client: holdfast.Client, other: holdfast.Client, make: Make
) -> None:
    lock = await make(client).acquire()
    watcher = asyncio.create_task(lock.lost.wait())
    told: list[Reason] = []
    lock.on_lost(told.append)
    releasing = asyncio.create_task(client.release(lock.id))
    await asyncio.sleep(0)
    assert not lock.held, "the lock is given up before any request is sent"
    await releasing
    async with make(other):
        assert await watcher == Reason.RELEASED
        assert told == [Reason.RELEASED]
    await lock.release()  # like a program that is unaware of the release by id
    with pytest.raises(NotHeld):
        await lock.release()
    await (await lock.acquire()).release()


async def test_release_waits_for_pending_release_by_id(client: holdfast.Client, service: Service) -> None:
    lock = await client.lock("a", ttl=60).acquire()
    releasing = asyncio.create_task(client.release(lock.id))
    await asyncio.sleep(0)
    await lock.release()
    assert not (await client.get("a")).held
    await releasing


async def test_block_continues_after_its_own_client_releases_by_id(
    client: holdfast.Client, other: holdfast.Client
) -> None:
    async with client.lock("a", ttl=60) as lock:
        await client.release(lock.id)
        async with other.lock("a", wait=0):
            assert not lock.held


async def test_release_by_id_ends_every_lock_object_that_shares_a_reentrant_lock(
    client: holdfast.Client, other: holdfast.Client
) -> None:
    session = client.session(ttl=60)
    locks = [await session.lock("a", reentrant=True).acquire() for _ in range(3)]
    await client.release(locks[1].id)
    async with other.lock("a", wait=0):
        assert not any(lock.held for lock in locks)


@pytest.mark.parametrize("make", KINDS)
async def test_release_by_another_client_takes_effect_after_holder_is_notified(
    client: holdfast.Client, other: holdfast.Client, service: Service, make: Make
) -> None:
    lock = await make(client).acquire()
    service.lose_events = True
    await other.release(lock.id)
    waiting = asyncio.create_task(make(other).acquire())
    await until(lambda: service.counts()["waiters"] == 1)
    assert lock.remaining() > 0
    service.lose_events = False
    with pytest.raises(LockLost):
        await lock.renew()
    async with asyncio.timeout(SOON_S):
        taken = await waiting
    assert not lock.held
    assert await lock.lost == Reason.RELEASED
    with pytest.raises(LockLost):
        await lock.release()
    assert taken.held


async def release_and_take(client: holdfast.Client, lock_id: str) -> holdfast.Lock:
    await client.release(lock_id)
    return await client.lock("a").acquire()


@pytest.mark.parametrize("code", [Code.THROTTLED, Code.FORBIDDEN])
async def test_release_by_id_succeeds_even_if_the_request_to_look_up_the_holder_is_rejected(
    client: holdfast.Client, other: holdfast.Client, service: Service, code: Code
) -> None:
    lock = await client.lock("a", ttl=60).acquire()
    refusal = Refusal(code, "reads are rejected", 5000)
    service.refuse = lambda group, kinds: refusal if Kind.CHECK in kinds else None
    await other.release(lock.id)
    assert await lock.lost == Reason.RELEASED


async def test_release_by_id_does_not_wait_long_for_unresponsive_holder(
    client: holdfast.Client, other: holdfast.Client, service: Service
) -> None:
    """This is what a program does that cleans up the locks of a crashed process."""
    ids = [(await client.lock(f"a{number}", ttl=60).acquire()).id for number in range(3)]
    service.lose_events = True
    async with asyncio.timeout(2):
        for lock_id in ids:
            await other.release(lock_id)


async def test_lock_released_by_another_client_passes_on_only_after_block_ends(
    client: holdfast.Client, other: holdfast.Client, service: Service
) -> None:
    with pytest.raises(LockLost) as raised:
        async with client.lock("a", ttl=60) as lock:
            taking = asyncio.create_task(release_and_take(other, lock.id))
            try:
                await asyncio.sleep(60)
            finally:
                assert not lock.held
                await until(lambda: service.counts()["waiters"] == 1)
                await client.get("a")
                assert not taking.done()
    assert raised.value.reason == Reason.RELEASED
    async with asyncio.timeout(SOON_S):
        await (await taking).release()


async def test_sync_lock_released_by_another_client_passes_on_only_after_block_ends(
    other: holdfast.Client, service: Service
) -> None:
    ids: list[str] = []
    finish = threading.Event()

    def work() -> None:
        with holdfast.sync.connect(service.url, KEY) as client, client.lock("a", ttl=60) as lock:
            ids.append(lock.id)
            assert lock.lost.wait(15)
            assert not lock.held
            finish.wait(15)

    working = asyncio.create_task(asyncio.to_thread(work))
    await until(lambda: ids)
    taking = asyncio.create_task(release_and_take(other, ids[0]))
    await until(lambda: service.counts()["waiters"] == 1)
    await other.get("a")
    assert not taking.done()
    finish.set()
    with pytest.raises(LockLost):
        await working
    await (await taking).release()


@pytest.mark.parametrize("by_token", [False, True])
async def test_holders_own_client_notifies_the_lock_object_before_an_immediate_forced_release(
    client: holdfast.Client, other: holdfast.Client, by_token: bool
) -> None:
    lock = await client.lock("a", ttl=60).acquire()
    breaking = asyncio.create_task(client.force_release("a", token=lock.token if by_token else 0, now=True))
    await asyncio.sleep(0)
    assert not lock.held, "the lock is given up before any request is sent"
    await breaking
    assert await lock.lost == Reason.FORCED
    async with other.lock("a", wait=0):
        pass


async def test_immediately_stealing_a_lock_from_the_same_client_notifies_the_previous_lock_object(
    client: holdfast.Client, service: Service
) -> None:
    lock = await client.lock("a", ttl=60).acquire()
    service.lose_events = True
    stolen = await client.steal("a", now=True)
    assert (lock.held, stolen.held) == (False, True)
    await stolen.release()


async def test_late_response_to_one_attempt_to_steal_a_lock_does_not_affect_the_next_attempt(
    client: holdfast.Client, service: Service
) -> None:
    async with client.lock("a"):
        pass  # this registers the client
    service.lose_answers = 1
    first = asyncio.create_task(client.steal("a", now=True, ttl=60))
    await until(lambda: service.counts()["held"] == 1)
    second = await client.steal("a", now=True, ttl=60)
    service.cut()
    with pytest.raises(LockLost):
        await (await first).renew()
    assert second.held


async def test_client_that_ends_its_own_session_by_id_notifies_its_locks_first(
    client: holdfast.Client, other: holdfast.Client
) -> None:
    session = client.session(ttl=60)
    locks = [await session.lock(name_in(group)).acquire() for group in (1, 2)]
    ending = asyncio.create_task(client.end_session(session.id, reason="drill"))
    await asyncio.sleep(0)
    assert not any(lock.held for lock in locks), "the locks are given up before any request is sent"
    await ending
    loss = await session.lost
    assert (loss.reason, loss.text) == (Reason.SESSION_ENDED, "drill")
    assert set(loss.names) == {lock.name for lock in locks}
    for lock in locks:
        async with other.lock(lock.name, wait=0):
            pass


async def test_session_loss_also_names_the_locks_that_were_lost_later(
    client: holdfast.Client, other: holdfast.Client, service: Service
) -> None:
    session = client.session(ttl=3)
    first, second = [await session.lock(name_in(group)).acquire() for group in (1, 2)]
    service.refuse = lambda group, kinds: Refusal(Code.UNAVAILABLE, "no quorum") if group == 1 else None
    assert (await session.lost).names == (first.name,)
    service.refuse = lambda group, kinds: None
    await other.end_session(session.id)
    await second.lost
    loss = await session.lost
    assert (loss.reason, loss.names) == (Reason.EXPIRED, (first.name, second.name))


@pytest.mark.parametrize("what", ["session", "lock"])
async def test_failed_end_session_or_force_release_completes_when_group_recovers(
    other: holdfast.Client, service: Service, what: str
) -> None:
    async with holdfast.connect(service.url, KEY, timeout=0.2) as client:
        session = client.session(ttl=3600)
        locks = [await session.lock(name_in(group)).acquire() for group in (1, 2)]
        # A retry that is still in flight at the timeout would make the outcome unknown.
        silent = Refusal(Code.UNAVAILABLE, "no quorum", retry_after_ms=300)
        service.refuse = lambda group, kinds: silent if group == 1 else None
        with pytest.raises(Unavailable) as raised:
            if what == "session":
                await client.end_session(session.id)
            else:
                await client.force_release(locks[0].name, now=True)
        assert not locks[0].held
        assert not raised.value.definite
        service.refuse = lambda group, kinds: None
        for lock in locks if what == "session" else locks[:1]:
            async with other.lock(lock.name, wait=3):
                pass


async def test_ending_a_session_may_have_taken_effect_if_it_fails_in_one_group(
    client: holdfast.Client, other: holdfast.Client, service: Service
) -> None:
    session = client.session(ttl=60)
    for group in (1, 2):
        await session.lock(name_in(group)).acquire()
    silent = Refusal(Code.FORBIDDEN, "not here")
    service.refuse = lambda group, kinds: silent if (group, kinds) == (2, [Kind.END]) else None
    with pytest.raises(Forbidden) as raised:
        await other.end_session(session.id, now=True)
    assert not raised.value.definite


async def test_close_ends_each_lease_exactly_once(service: Service) -> None:
    client = await holdfast.connect(service.url, KEY)
    for number in range(5):
        await client.lock(f"a{number}").acquire()
    service.operations.clear()
    await client.close()
    assert service.kinds() == [Kind.END] * 5
