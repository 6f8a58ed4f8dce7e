"""A dropped object or an ended owner releases nothing. The SDK logs one warning with the place of the acquire."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import inspect
import linecache
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

import holdfast
import holdfast.sync
from tests.sdk.ownership.callers import KINDS, in_thread

SEVERAL_TTLS_S = 200
CASES = [(kind, how) for kind in KINDS if kind != "session" for how in ("acquire", "hand_over", "stack")]
CALLS = {
    "try_lock": lambda client: client.try_lock("a"),
    "reentrant try_lock": lambda client: client.try_lock("a", reentrant=True),
    "steal": lambda client: client.steal("a"),
    "try_any": lambda client: client.try_any(["a"]),
}
QUIET = {
    "session": lambda client: client.session().lock("a"),
    "no renewal": lambda client: client.lock("a", renew=False),
    "max_duration": lambda client: client.lock("a", max_duration=600),
}


def warnings_in(caplog):
    """Return the name, the file and the source line of each warning about a dropped lock."""
    found = re.findall(r"lock \[?'(\w+)'.*, acquired at (.+):(\d+), stays held", caplog.text)
    assert len(found) == caplog.text.count("stays held")
    return [(name, file, linecache.getline(file, int(line))) for name, file, line in found]


def check_warning(caplog, call):
    [(name, file, line)] = warnings_in(caplog)
    assert (name, file) == ("a", __file__)
    assert call in line


async def check_task(sim, caplog, work, call):
    client = await holdfast.connect()
    await asyncio.create_task(work(client))
    await sim.advance()
    gc.collect()
    await sim.advance(SEVERAL_TTLS_S)
    assert (await client.get("a")).held
    check_warning(caplog, call)


def check_thread(sim, caplog, work, call):
    client = holdfast.sync.connect()
    in_thread(work, client)
    gc.collect()
    sim.advance(SEVERAL_TTLS_S)
    assert client.get("a").held
    check_warning(caplog, call)


# The client keeps the object of a leader's block, to end that block when it closes. So that object is never dropped.
@pytest.mark.parametrize(("kind", "how"), [case for case in CASES if case != ("campaign", "stack")])
async def test_lock_that_an_ended_task_has_dropped_stays_held(holdfast_sim, caplog, kind, how):
    async def work(client):
        lock = KINDS[kind](client)
        if how == "stack":
            async with contextlib.AsyncExitStack() as stack:
                await stack.enter_async_context(lock)
                stack.pop_all()
        else:
            await lock.acquire()
        if how == "hand_over":
            lock.hand_over()

    await check_task(holdfast_sim, caplog, work, "enter_async_context(" if how == "stack" else "acquire(")


@pytest.mark.parametrize(("kind", "how"), CASES)
def test_lock_that_an_ended_thread_has_dropped_stays_held(holdfast_sync_sim, caplog, kind, how):
    def work(client):
        lock = KINDS[kind](client)
        if how == "stack":
            with contextlib.ExitStack() as stack:
                stack.enter_context(lock)
                stack.pop_all()
        else:
            lock.acquire()
        if how == "hand_over":
            lock.hand_over()

    check_thread(holdfast_sync_sim, caplog, work, "enter_context(" if how == "stack" else "acquire(")


@pytest.mark.parametrize("call", CALLS)
async def test_result_that_a_task_has_dropped_stays_held(holdfast_sim, caplog, call):
    async def work(client):
        await CALLS[call](client)

    await check_task(holdfast_sim, caplog, work, "await CALLS")


@pytest.mark.parametrize("call", CALLS)
def test_result_that_a_thread_has_dropped_stays_held(holdfast_sync_sim, caplog, call):
    check_thread(holdfast_sync_sim, caplog, lambda client: CALLS[call](client).held, "lambda client: client.")


def test_warning_names_the_pool_that_has_called_acquire(holdfast_sync_sim, caplog):
    client = holdfast.sync.connect()
    in_thread(client.lock("a").acquire)
    gc.collect()
    holdfast_sync_sim.advance(SEVERAL_TTLS_S)
    assert client.get("a").held
    assert [file for _, file, _ in warnings_in(caplog)] == [inspect.getfile(ThreadPoolExecutor)]


async def test_task_gets_no_warning_for_a_lock_that_has_another_end(holdfast_sim, caplog):
    client = await holdfast.connect()
    for make in QUIET.values():
        await make(client).acquire()
        gc.collect()
        await client.force_release("a", now=True)
    assert (await client.lock("b").acquire()).id
    kept = await asyncio.create_task(client.lock("c").acquire())
    gc.collect()
    await holdfast_sim.advance(SEVERAL_TTLS_S)
    assert kept.held
    assert not warnings_in(caplog)


def test_thread_gets_no_warning_for_a_lock_that_has_another_end(holdfast_sync_sim, caplog):
    client = holdfast.sync.connect()
    for make in QUIET.values():
        make(client).acquire()
        gc.collect()
        client.force_release("a", now=True)
    assert client.lock("b").acquire().id
    kept = in_thread(client.lock("c").acquire)
    gc.collect()
    holdfast_sync_sim.advance(SEVERAL_TTLS_S)
    assert kept.held
    assert not warnings_in(caplog)


def test_collected_generator_ends_its_block_without_a_warning(holdfast_sync_sim, caplog):
    client = holdfast.sync.connect()

    def steps(cycle):
        with client.lock("a"):
            yield cycle

    cycle = []
    cycle.append(steps(cycle))
    next(cycle[0])
    del cycle
    gc.collect()
    holdfast_sync_sim.advance(1)
    assert (client.get("a").held, warnings_in(caplog)) == (False, [])
