"""Tests of what closing a client does with the locks that a real agent holds for it."""

import asyncio

import pytest

import holdfast
import holdfast.sync
from tests.support.seeds import unique_text

pytestmark = pytest.mark.suite("test-integration")

LONG_S = 300
SOON_S = 10


@pytest.fixture
def worker(service):
    with holdfast.sync.connect(service.url, service.api_key) as client:
        yield client


def close_with_threads(agent, options, before_close):
    """Acquire the locks and close the client. ``before_close`` gets the locks, and may return a loss to wait for."""
    with holdfast.sync.connect(f"holdfast+unix://{agent.path}", agent.key) as client:
        locks = [client.lock(name, ttl=LONG_S, renew=renew).acquire() for name, renew in options]
        if (lost := before_close(locks)) is not None:
            assert lost.wait(SOON_S)
    assert not any(lock.held for lock in locks)


def close_with_tasks(agent, options, before_close):
    async def main():
        async with holdfast.connect(f"holdfast+unix://{agent.path}", agent.key, held_by="agent") as client:
            locks = [await client.lock(name, ttl=LONG_S, renew=renew).acquire() for name, renew in options]
            if (lost := before_close(locks)) is not None:
                await asyncio.wait_for(lost.wait(), SOON_S)
        assert not any(lock.held for lock in locks)

    asyncio.run(main())


@pytest.mark.parametrize("close", [close_with_threads, close_with_tasks])
def test_close_hands_over_the_passed_locks_and_releases_the_others(agent, worker, close):
    names = [unique_text() for _ in range(6)]
    lock_ids = []

    def pass_on(locks):
        lock_ids.extend(lock.id for lock in locks[::2])
        worker.renew(lock_ids[0], LONG_S)

    close(agent, zip(names, [False, True, False, False, False, True], strict=True), pass_on)
    assert [worker.get(name).held for name in names] == [True, False] * 3
    for lock_id in lock_ids:
        worker.release(lock_id)
    assert not any(worker.get(name).held for name in names)


@pytest.mark.parametrize("close", [close_with_threads, close_with_tasks])
@pytest.mark.parametrize("renew", [False, True])
def test_close_leaves_a_broken_lock_to_the_worker_that_has_renewed_it(agent, worker, close, renew):
    name = unique_text()

    def pass_on_and_break(locks):
        worker.renew(locks[0].id, LONG_S)
        worker.force_release(name)
        return locks[0].lost

    close(agent, [(name, renew)], pass_on_and_break)
    assert worker.try_lock(name) is None


@pytest.mark.parametrize("count", [1, 3])
async def test_close_waits_for_the_responses_to_releases_that_other_tasks_have_begun(agent, worker, count):
    names = [unique_text() for _ in range(count)]
    async with holdfast.connect(f"holdfast+unix://{agent.path}", agent.key, held_by="agent") as client:
        locks = [await client.lock(name, ttl=LONG_S).acquire() for name in names]
        releases = asyncio.gather(*(lock.release() for lock in locks))
        await asyncio.sleep(0)
    await releases
    assert not any(worker.get(name).held for name in names)
