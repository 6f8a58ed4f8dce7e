"""A task hands over the grant that it has acquired, whatever an earlier task of the same parent has left behind."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from tests.sdk.ownership.callers import KINDS
from tests.support.polling import until

STARTS = {"task": asyncio.create_task, "wait_for": lambda work: asyncio.wait_for(work, 60), "gather": asyncio.gather}


async def cancel_release(lock, _):
    await lock.acquire()
    asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
    with contextlib.suppress(asyncio.CancelledError):
        await lock.release()
    asyncio.current_task().uncancel()


async def lose_grant(lock, other):
    await lock.acquire()
    await (await other.steal("a", now=True)).release()
    await until(lambda: lock.loss)


@pytest.mark.parametrize("start", STARTS)
@pytest.mark.parametrize("is_first_in_parent", [False, True])
@pytest.mark.parametrize("first_job", [cancel_release, lose_grant])
@pytest.mark.parametrize("kind", ["exclusive", "campaign"])
async def test_retry_enters_its_own_grant(client, other, kind, first_job, is_first_in_parent, start):
    async def retry():
        token = (await lock.acquire()).token
        async with lock.hand_over() as grant:
            assert grant.token == token

    lock = KINDS[kind](client, 5)
    first = first_job(lock, other)
    await (first if is_first_in_parent else STARTS[start](first))
    await STARTS[start](retry())
    assert not await lock.locked()


@pytest.mark.parametrize("start", ["task", "wait_for"])
@pytest.mark.parametrize("first_job", [cancel_release, lose_grant])
async def test_parent_gets_the_grant_of_a_retry_that_only_acquires(client, other, first_job, start):
    lock = client.lock("a", wait=5)
    await first_job(lock, other)
    await STARTS[start](lock.acquire())
    token = lock.token
    async with lock.hand_over() as grant:
        assert grant.token == token
    assert not await lock.locked()
