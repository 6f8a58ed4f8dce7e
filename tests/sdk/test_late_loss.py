"""A holder that releases its lock before the notification of an immediate steal or break arrives still learns of it."""

import asyncio

import pytest

import holdfast
import holdfast.sync
from holdfast import LockLost, Reason
from tests.sdk.service import KEY, name_in
from tests.support.polling import until

FIRST, SECOND = name_in(1), name_in(2)
KINDS = {
    "lock": lambda client: client.lock(SECOND, ttl=60),
    "in a session": lambda client: client.session(ttl=60).lock(SECOND),
    "first of a set": lambda client: client.lock_all([SECOND, FIRST], ttl=60),
    "other of a set": lambda client: client.lock_all([SECOND, name_in(2) + "x", FIRST], ttl=60),
    "once": lambda client: client.once(SECOND, every=3600, ttl=60),
    "once with retries": lambda client: client.once(SECOND, every=3600, ttl=60, retry=True),
    "claim": lambda client: client.claim_any([SECOND], ttl=60),
    "election": lambda client: client.election(SECOND, ttl=60).campaign(),
}


@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
async def test_block_raises_lock_lost_if_the_notification_of_a_break_has_not_arrived(client, other, service, make):
    service.lose_events = True
    lock, reported = make(client), []
    lock.on_lost(reported.append)
    with pytest.raises(LockLost) as raised:
        async with lock:
            await other.force_release(SECOND, now=True)
    assert (raised.value.name, raised.value.reason) == (SECOND, Reason.FORCED)
    await until(lambda: reported == [Reason.FORCED])


async def test_release_raises_lock_lost_with_the_thiefs_reason_and_the_object_can_be_used_again(client, other, service):
    service.lose_events = True
    lock = await client.lock("a", ttl=60).acquire()
    stolen = await other.steal("a", now=True, reason="urgent")
    with pytest.raises(LockLost, match="stolen: urgent"):
        await lock.release()
    assert lock.loss == Reason.STOLEN
    await stolen.release()
    async with lock:
        assert lock.loss == Reason.NONE


async def test_release_raises_lock_lost_if_the_session_has_just_been_ended(client, other, service):
    service.lose_events = True
    session = client.session(ttl=60)
    lock = await session.lock("a").acquire()
    await other.end_session(session.id, now=True)
    with pytest.raises(LockLost) as raised:
        await lock.release()
    assert raised.value.reason == Reason.SESSION_ENDED


async def test_blocking_client_reports_a_loss_that_it_learns_of_from_its_release(other, service):
    def hold_while_broken():
        with holdfast.sync.connect(service.url, KEY) as blocking, blocking.lock("a", ttl=60):
            asyncio.run_coroutine_threadsafe(other.force_release("a", now=True), loop).result(20)

    loop = asyncio.get_running_loop()
    service.lose_events = True
    with pytest.raises(LockLost, match="forced"):
        await asyncio.to_thread(hold_while_broken)
