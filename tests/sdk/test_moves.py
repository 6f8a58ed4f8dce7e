"""Locks, sessions, claims and watches follow a name whose slot moves to another group."""

from __future__ import annotations

import asyncio

import pytest

import holdfast
from holdfast_common.protocol.frames import Kind
from tests.sdk.moving import NEW, MovingService
from tests.sdk.service import KEY, name_in
from tests.sdk.watching import until_shows
from tests.support.polling import until
from tests.support.steady_clock import steady_clocks

A, B = name_in(1, "jobs/a"), name_in(2, "jobs/b")


@pytest.fixture
async def service():
    with steady_clocks():
        service = MovingService()
        await service.start()
        yield service
        await service.stop()


def waiters_in(service, group):
    return service.leaders[group].machine.counts()["waiters"]


async def waiting(service, claim, *groups):
    """Start the claim, and wait until it is queued in these groups."""
    before = [waiters_in(service, group) + 1 for group in groups]
    task = asyncio.ensure_future(claim.acquire())
    await until(lambda: [waiters_in(service, group) for group in groups] == before)
    return task


async def soon(awaitable):
    return await asyncio.wait_for(awaitable, 10)


# Locks and sessions.


async def test_try_lock_waits_for_the_end_of_a_move_and_gets_a_higher_token(service, client):
    async with client.lock(A) as lock:
        before = lock.token
    service.pause(A)
    trying = asyncio.ensure_future(client.try_lock(A))
    await until(lambda: service.count(1, Kind.ACQUIRE) >= 3)
    service.move(A, NEW)
    assert (await soon(trying)).token > before


async def test_lock_all_gets_names_that_move_while_it_acquires_them(service, client):
    service.pause(A)
    acquiring = asyncio.ensure_future(client.lock_all([A, B]).acquire())
    await until(lambda: service.count(1, Kind.ACQUIRE) >= 2)
    service.move(A, NEW)
    assert set((await soon(acquiring)).tokens) == {A, B}


async def test_pause_recalls_the_negative_cache(service, client, other):
    assert not (await client.get(A, cache=True)).held
    service.pause(A)
    await until(lambda: service.leaders[1].machine.move_status().busy == 0)
    service.move(A, NEW)
    await other.lock(A).acquire()
    assert (await client.get(A, cache=True)).held


async def test_job_with_a_short_wait_is_not_skipped_because_its_name_is_moving(service, client):
    service.pause(A)
    starting = asyncio.ensure_future(client.once(A, every=3600, wait=0.001).acquire())
    await until(lambda: service.count(1, Kind.ACQUIRE) >= 2 or starting.done())
    service.move(A, NEW)
    assert (await soon(starting)).held


async def test_session_is_listed_and_ended_in_a_group_without_slots(service, client):
    service.move(A, NEW)
    async with client.session() as session:
        await (await session.lock(A).acquire()).release()
        service.move(A, 1)
        async with holdfast.connect(service.url, KEY) as later:
            assert NEW in [info.group async for info in later.sessions()]
            await later.end_session(session.id, now=True)
            assert [info async for info in later.sessions()] == []


# Claims.


async def test_waiting_claim_gets_an_offer_in_a_new_group_and_keeps_its_other_places(service, client, other):
    claiming = await waiting(service, client.claim_any(prefix="jobs/"), 1, 2)
    sent = service.count(2, Kind.CLAIM)
    service.move(A, NEW)
    await other.offer(A)
    assert (await soon(claiming)).name == A
    assert service.count(2, Kind.CLAIM) == sent


async def test_waiting_claim_with_a_tag_follows_its_slot(service, client, other):
    source = client._transport.core.group_of("{queue}/").number
    claiming = await waiting(service, client.claim_any(prefix="{queue}/"), source)
    service.move("{queue}/", NEW)
    await until(lambda: (waiters_in(service, source), waiters_in(service, NEW)) == (0, 1))
    await other.offer("{queue}/1")
    assert (await soon(claiming)).name == "{queue}/1"


@pytest.mark.parametrize("names", [[A], [A, B]])
@pytest.mark.parametrize("wait", [0, None])
async def test_claim_sent_with_an_outdated_table_starts_over(service, client, other, names, wait):
    await other.lock(B).acquire()
    service.hand_over(A, NEW)
    claiming = asyncio.ensure_future(client.claim_any(names, wait=wait).acquire())
    await until(lambda: service.count(1, Kind.CLAIM))
    service.announce_table()
    assert (await soon(claiming)).name == A
    assert not client._transport.core.table_callbacks


async def test_try_any_that_stays_postponed_names_the_cause(service, client):
    service.hand_over(A, NEW)
    trying = asyncio.ensure_future(client.try_any([A]))
    core = client._transport.core
    await until(lambda: service.count(1, Kind.CLAIM) and not core.busy)
    clock = core.clock
    core.clock = lambda: clock() + core.timeout_ms
    with pytest.raises(holdfast.Unavailable, match="is moving to another shard group"):
        await soon(trying)


# Lists.


async def test_list_under_a_tag_reads_one_group_and_follows_a_move_before_the_table_arrives(service, client):
    name = f"{{{A}}}/a"
    await client.offer(name)

    async def listed():
        return [info.name async for info in client.list(name[:-1])]

    assert await listed() == [name]
    assert (service.count(1, Kind.LIST), service.count(2, Kind.LIST)) == (1, 0)
    service.hand_over(name, 2)
    listing = asyncio.create_task(listed())
    await until(lambda: service.count(1, Kind.LIST) > 1)
    service.announce_table()
    assert await listing == [name]


# Watches.


async def changes_so_far(watch, other):
    """Return the names and marks that the watch reports until it shows a lock that is acquired now."""
    seen = []
    async with other.lock(B), asyncio.timeout(10):
        while (info := await anext(watch)).name != B or not info.held:
            seen += [] if info.name == B else [(info.name, len(info.marks))]
    return seen


@pytest.mark.parametrize("target", [2, NEW])
@pytest.mark.parametrize("reads_before_table", [False, True])
async def test_prefix_watch_never_shows_a_moved_offer_as_gone(service, client, other, target, reads_before_table):
    await other.offer(A)
    watch = client.watch(prefix="jobs/")
    assert (await anext(watch)).marks
    service.hand_over(A, target)
    if not reads_before_table:
        service.announce_table()
    lists = service.count(1, Kind.LIST)
    service.elect(1)
    await until(lambda: service.count(1, Kind.LIST) > lists)
    await client.get(name_in(1, "other"))  # The response follows that of the listing.
    service.announce_table()
    assert await changes_so_far(watch, other) == []
    await other.withdraw(A)
    await until_shows(watch, name=A, marks=())


@pytest.mark.parametrize("target", [2, NEW])
async def test_watch_under_a_tag_reads_one_group_and_follows_its_slot(service, client, other, target):
    first, second = f"{{{A}}}/a", f"{{{A}}}/b"
    await other.offer(first)
    watch = client.watch(prefix=first[:-1])
    assert (await anext(watch)).name == first
    assert (service.count(1, Kind.LIST), service.count(2, Kind.LIST)) == (1, 0)
    service.hand_over(first, target)
    service.announce_table()
    async with other.lock(second):
        info = await soon(anext(watch))
        assert (info.name, info.held) == (second, True)
    await other.withdraw(first)
    await until_shows(watch, name=first, marks=())


async def test_prefix_watch_shows_a_lock_that_the_target_granted_before_the_table_arrived(service, client):
    watch = client.watch(prefix="jobs/")
    await client.offer(B)
    await anext(watch)
    service.hand_over(A, 2)
    async with holdfast.connect(service.url, KEY) as later:
        await later.lock(A).acquire()
        await client.get(B)  # The response follows the notice about the lock.
        service.announce_table()
        await until_shows(watch, name=A, held=True)


async def test_prefix_watch_shows_a_release_that_it_missed_before_the_move(service, client, other, monkeypatch):
    await other.offer(B)
    lock = await other.lock(A).acquire()
    watch = client.watch(prefix="jobs/")
    assert {(await anext(watch)).name for _ in range(2)} == {A, B}
    with monkeypatch.context() as patch:
        patch.setattr(service, "_tell_watchers", lambda leader: None)
        await lock.release()
        service.move(A, 2)
    service.run(service.leaders[1])
    await until_shows(watch, name=A, held=False)


async def test_watch_of_a_name_follows_it_without_repeating_its_state(service, client, other):
    watch = client.watch(A)
    assert not (await anext(watch)).held
    service.move(A, NEW)
    await until(lambda: service.count(NEW, Kind.GET))
    await client.get(A)
    async with other.lock(A):
        assert (await soon(anext(watch))).held
