"""The end of a block, or a failed release, must not take away a lock that the program still relies on."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

import holdfast
from tests.sdk.programs import UNTIL, output_at
from tests.sdk.service import Service

pytestmark = pytest.mark.suite("test-integration")

PROLOGUE = f"""{UNTIL}
import contextlib, gc, os, sys, threading
from concurrent.futures import ThreadPoolExecutor
import holdfast.sync

client, other = holdfast.sync.connect(), holdfast.sync.connect()

def tokens():
    for _ in range(3):  # a release in the background comes first
        info = client.get("a")
    return [holder.token for holder in info.holders]

def dependency(lock):
    with lock as grant:
        yield grant
"""


@pytest.mark.long
@pytest.mark.parametrize("end", ["next(blocks.pop(), None)", "blocks.append(blocks); del blocks; gc.collect()"])
async def test_generator_that_ends_in_another_holders_thread_releases_only_its_own_permit(
    service: Service, end: str
) -> None:
    program = f"""
semaphore = client.semaphore("a", 2)
blocks = [dependency(semaphore)]
with ThreadPoolExecutor(1) as pool:
    pool.submit(next, blocks[0]).result()
    with semaphore:
        token = semaphore.token
        {end}
        print(tokens() == [token], semaphore.held)
print(tokens())
"""
    assert await output_at(service.url, PROLOGUE + program) == "True True\n[]"


@pytest.mark.parametrize("closer", ["holder", "new task"])
async def test_async_generator_that_another_task_closes_releases_only_its_own_permit(
    client: holdfast.Client, closer: str
) -> None:
    semaphore, entered = client.semaphore("a", 2), asyncio.Event()

    async def rows() -> AsyncIterator[None]:
        async with semaphore:
            yield

    async def read_one_row() -> None:
        await anext(generator)
        entered.set()
        await asyncio.Future()

    generator = rows()
    async with semaphore:
        token, reader = semaphore.token, asyncio.create_task(read_one_row())
        await entered.wait()
        # The event loop closes a dropped generator in a new task.
        await (generator.aclose() if closer == "holder" else asyncio.ensure_future(generator.aclose()))
        assert [holder.token for holder in (await client.get("a")).holders] == [token]
    reader.cancel()
    assert not (await client.get("a")).held


async def test_garbage_collected_generator_keeps_its_lock_until_its_block_has_ended(service: Service) -> None:
    program = """
def work(lock, cycle):
    with lock:
        try:
            yield
        finally:
            print(len(tokens()))

gc.disable()
cycle = []
cycle.append(work(client.lock("a"), cycle))  # the lock is older, and so it is finalized first
next(cycle[0])
del cycle
gc.collect()
until(lambda: not tokens())
"""
    assert await output_at(service.url, PROLOGUE + program) == "1"


@pytest.mark.long
async def test_lock_entered_manually_and_then_discarded_stays_held_after_its_thread_ends(service: Service) -> None:
    program = """
def work():
    client.lock("a").__enter__()
    gc.collect()
    print(len(tokens()))

(thread := threading.Thread(target=work)).start()
thread.join()
print(other.lock("a").acquire(timeout=2))
"""
    assert await output_at(service.url, PROLOGUE + program) == "1\nFalse"


@pytest.mark.long
async def test_lock_of_an_interrupted_exit_stack_stays_held_when_both_are_dropped(service: Service) -> None:
    program = """
def limit(frame, event, argument):
    if event == "call" and frame.f_code.co_name == "__exit__":
        raise TimeoutError

def work():
    with contextlib.ExitStack() as stack:
        stack.enter_context(client.lock("a"))
        sys.setprofile(limit)

with contextlib.suppress(TimeoutError):
    work()
gc.collect()
print(other.lock("a").acquire(timeout=2))
"""
    assert await output_at(service.url, PROLOGUE + program) == "False"


async def test_failed_release_does_not_cancel_the_acquire_of_another_thread(service: Service) -> None:
    program = """
first, lock, acquired = other.lock("a").acquire(), client.lock("a"), threading.Event()
threading.Thread(target=lambda: (lock.acquire(), acquired.set()), daemon=True).start()
until(lambda: other.get("a").waiters)
try:
    lock.release()
except holdfast.NotHeld:
    first.release()
    print(acquired.wait(20), lock.held)
"""
    assert await output_at(service.url, PROLOGUE + program) == "True True"


@pytest.mark.long
async def test_forked_child_leaving_recipe_block_does_not_release_parents_lock(service: Service) -> None:
    program = """
with client.lock_all(["a"]):
    if child := os.fork():
        os.waitpid(child, 0)
        print(len(tokens()))
if not child:
    until(lambda: not any(thread.name == "holdfast" for thread in threading.enumerate()))
    os._exit(0)
"""
    assert await output_at(service.url, PROLOGUE + program) == "1"
