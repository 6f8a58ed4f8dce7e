"""Tests for the timeouts that share a timer."""

from __future__ import annotations

import asyncio

import pytest

from holdfast_router.operations.deadlines import Deadlines, Timeout


async def wait_forever(deadlines, seconds):
    with Timeout(deadlines, seconds):
        await asyncio.Event().wait()


async def test_each_timeout_ends_only_its_own_block():
    deadlines = Deadlines()
    long, *short = (asyncio.create_task(wait_forever(deadlines, seconds)) for seconds in (3600, 0.05, 0.001, -1))
    await asyncio.wait(short, timeout=30)
    assert [type(task.exception()) for task in short] == [TimeoutError] * 3
    assert long.cancel()
    with pytest.raises(asyncio.CancelledError):
        await long


async def test_finished_block_is_not_cancelled_later():
    deadlines = Deadlines()
    with Timeout(deadlines, 0):
        pass
    with pytest.raises(TimeoutError):
        await asyncio.create_task(wait_forever(deadlines, 0.001))
    assert not asyncio.current_task().cancelling()


async def test_other_cancellation_is_not_taken_for_a_timeout():
    async def cancelled_as_it_expires():
        with Timeout(Deadlines(), 0):
            try:
                await asyncio.Event().wait()
            finally:
                asyncio.current_task().cancel()

    with pytest.raises(asyncio.CancelledError):
        await asyncio.create_task(cancelled_as_it_expires())
