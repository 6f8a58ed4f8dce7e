"""Checkpoints of locks that an agent holds."""

import pytest

import holdfast
import holdfast.sync

pytestmark = pytest.mark.suite("test-integration")


def test_threads_save_under_a_reused_lock_and_learn_of_a_break(service, agent):
    url = f"holdfast+unix://{agent.path}"
    with holdfast.sync.connect(url, agent.key) as client, holdfast.sync.connect(service.url, agent.key) as other:
        for _ in range(5):  # The agent then grants the lock by itself.
            client.lock("saves/threads").acquire().release()
        for number in range(5):
            with client.lock("saves/threads") as lock:
                assert int(lock.load_checkpoint() or 0) == number
                lock.save_checkpoint(str(number + 1))
                token = lock.token
            assert client.get("saves/threads", cache=True).checkpoint.token == token
        lock = client.lock("saves/threads", ttl=600).acquire()
        other.force_release("saves/threads", reason="stuck")
        with pytest.raises(holdfast.LockLost, match="stuck"):
            lock.save_checkpoint("late")
        assert not lock.held
        with pytest.raises(holdfast.LockLost):
            lock.release()
        with other.lock("saves/threads", wait=20) as successor:
            assert successor.load_checkpoint() == b"5"


async def test_first_save_of_a_task_recalls_the_lock_that_the_agent_has_granted(agent):
    async with holdfast.connect(f"holdfast+unix://{agent.path}", agent.key) as client:
        for _ in range(5):
            await (await client.lock("saves/tasks").acquire()).release()
        async with client.lock("saves/tasks") as lock:
            await lock.save_checkpoint("1")
            assert (await client.get("saves/tasks")).checkpoint.token == lock.token
        async with client.lock("saves/tasks") as lock:
            assert await lock.load_checkpoint() == b"1"
