"""One test for each probe of the interpreter. A failure means that Python or a library has changed."""

from __future__ import annotations

import _thread
import asyncio
import contextlib
import contextvars
import gc
import inspect
import queue
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.pool import ThreadPool
from unittest import mock

import anyio.to_thread
import pytest

import holdfast
from holdfast._client.ownership import probes
from holdfast._util import introspection
from holdfast._util.introspection import get_frame
from tests.support.polling import until


class Manager:
    def __enter__(self):
        pass

    @property
    def __exit__(self):  # noqa: PLE0302 - a property
        self.is_statement = introspection.starts_with_statement(get_frame(1))
        return lambda *error: None


def test_with_statement_is_told_from_an_attribute_lookup():
    with (manager := Manager()):
        assert manager.is_statement
    manager.__exit__()
    assert not manager.is_statement


def test_generator_keeps_its_id_when_it_is_resumed():
    first, second = (probes.generator_id(get_frame()) for _ in range(2))
    assert first == second != probes.generator_id(get_frame()) == 0


def test_stack_level_skips_the_sdk():
    assert eval("level()", {"__name__": "holdfast.module", "level": introspection.program_stack_level}) == 2


def test_acquire_counts_as_a_coroutine_function():
    assert inspect.iscoroutinefunction(holdfast.Lock.acquire)
    assert isinstance(mock.Mock(spec=holdfast.Lock).acquire, mock.AsyncMock)


async def test_context_of_a_task_is_found():
    context = contextvars.Context()
    task = asyncio.create_task(asyncio.sleep(0), context=context)
    assert probes.context_of(task) is context
    await task


async def test_job_has_returned_only_after_its_end_even_if_its_caller_was_cancelled():
    def job():
        jobs.append(probes.current_pool_job())
        may_end.wait(30)

    jobs, may_end = [], threading.Event()
    abandoning = anyio.to_thread.run_sync(job, abandon_on_cancel=True)
    callers = [asyncio.create_task(each) for each in (asyncio.to_thread(job), abandoning)]
    await until(lambda: len(jobs) == 2)
    callers.pop().cancel()
    await until(lambda: len(asyncio.all_tasks()) <= 2)
    assert not any(map(probes.has_job_returned, jobs))
    may_end.set()
    await callers[0]
    del abandoning
    await until(lambda: gc.collect() >= 0 and all(map(probes.has_job_returned, jobs)))


async def test_jobs_of_each_pool_have_distinct_stable_keys():
    def job():
        assert probes.current_pool_job() == probes.current_pool_job()
        return probes.current_pool_job()

    with ThreadPoolExecutor(1) as executor, ThreadPool(1) as pool:
        first, second = [
            (executor.submit(job).result(), pool.apply(job), await anyio.to_thread.run_sync(job)) for _ in range(2)
        ]
    assert all(one != other for one, other in zip(first, second, strict=True))
    assert job() is None


def test_raw_thread_is_recognized():
    def report():
        results.put(introspection.is_raw_thread(get_frame()))

    results = queue.SimpleQueue()
    _thread.start_new_thread(report, ())
    assert results.get(timeout=30)
    threading.Thread(target=report).start()
    assert not results.get(timeout=30)


async def test_idle_pool_thread_and_its_queue_are_found():
    with ThreadPoolExecutor(1) as pool:
        thread = pool.submit(threading.current_thread).result()
        assert introspection.pool_queues()[thread].empty()
        await until(lambda: introspection.is_pool_loop(introspection.thread_frames()[thread.ident]))


async def directly(task):
    await task


@pytest.mark.parametrize(
    ("wait", "is_direct"),
    [
        (directly, True),
        (lambda task: asyncio.wait_for(task, 30), True),
        (asyncio.gather, False),
        (asyncio.shield, False),
        (lambda task: asyncio.wait([task]), False),
    ],
)
async def test_awaiter_of_a_task_is_found(wait, is_direct):
    async def child():
        return list(probes.awaiters(task)), probes.direct_awaiter(task), probes.gathered_by(parent)

    parent, task = asyncio.current_task(), asyncio.create_task(child())
    await wait(task)
    assert task.result() == ([parent], parent if is_direct else None, [task] if wait is asyncio.gather else [])


async def test_wait_for_runs_in_its_caller_or_in_a_helper_whose_caller_is_found():
    async def tasks():
        return [asyncio.current_task(), *(task for task, _ in probes.find_wait_for_callers(asyncio.current_task()))]

    found = await asyncio.wait_for(tasks(), 30)
    assert found[sys.version_info < (3, 12) :] == [asyncio.current_task()]


async def test_parent_of_a_task_group_is_found_once_it_waits():
    async def child():
        return probes.task_group_parent(task)

    async with asyncio.TaskGroup() as group:
        task = group.create_task(child())
        assert probes.task_group_parent(task) is None
    assert task.result() is asyncio.current_task()


def test_ready_callbacks_are_seen():
    with contextlib.closing(asyncio.SelectorEventLoop()) as loop:
        assert not introspection.has_ready_callbacks(loop)
        loop.call_soon(list)
        assert introspection.has_ready_callbacks(loop)
