"""A caller that uses up a window runs the job or gets an error that is not definite, whichever step a fault hits."""

from __future__ import annotations

import asyncio

import pytest

import holdfast
import holdfast.sync
from holdfast_common.protocol.frames import Kind
from tests.support.job_faults import FAULTS, JOBS, TTLS_S, at_each_step

pytestmark = pytest.mark.guarantee

WAIT_S = 8
each_fault = pytest.mark.parametrize("fault", FAULTS)
each_course = pytest.mark.parametrize("course", TTLS_S)


async def in_block(once) -> bool:
    try:
        async with once:
            return True
    except holdfast.NotDue:
        return False


def check(fault, result: bool | holdfast.HoldfastError, runs_later: bool, *, retry: bool) -> None:
    """Check the result of a job's only caller, given whether a later call in the window has run the job."""
    assert result is not False, f"the only caller was skipped after {fault}"
    if result is True:
        assert not runs_later, f"the job ran twice after {fault}"
    elif result.definite or retry:
        assert runs_later, f"the job never ran after {fault} and {result!r}"


async def start(client, name, fault, options, *, blocking=None):
    """Start a job under a fault, which ends before the job's body does."""
    once = client.once(name, **options)
    try:
        if await once.acquire(blocking=blocking) is False:
            return False
    except holdfast.NotDue:
        return False
    except holdfast.HoldfastError as error:
        return error
    finally:
        fault.end()
    return await finish(once)


async def finish(once) -> bool | holdfast.HoldfastError:
    try:
        await once.done()
    except holdfast.HoldfastError as error:
        return error if once.retry else True
    return True


async def sweep(sim, other, fault, course, options, call=start) -> list[Kind]:
    """Call a job with a fault at each step, and return the operations that the faults have hit."""
    retry, hits = options.get("retry", False), []
    for name, each in at_each_step(fault, course, retry=retry):
        async with sim.skipping(), holdfast.connect() as client:
            each.attach(client._transport)
            result = await call(client, name, each, options | {"ttl": TTLS_S[course]})
        async with sim.skipping():
            check(each, result, await in_block(other.once(name, **options | {"wait": 30})), retry=retry)
        hits.append(each.hit)
    return hits


@each_fault
@each_course
@pytest.mark.parametrize(
    ("job", "retry", "wait"),
    [
        ("schedule", False, 0),
        ("schedule", True, WAIT_S),
        ("plain", False, WAIT_S),
        ("plain", True, 0),
        ("zoned", False, WAIT_S),
        ("zoned", True, 0),
    ],
)
@pytest.mark.suite("test-integration")
async def test_job_that_meets_a_fault_at_any_step_loses_no_run(sim, other, job, retry, wait, course, fault):
    await sim.advance(60)  # A late run sends a mark that refines its time.
    hits = await sweep(sim, other, fault, course, JOBS[job] | {"retry": retry, "wait": wait})
    if course == "prompt":
        assert hits[:3] == [Kind.GET, Kind.ACQUIRE, Kind.MARK]
    elif course == "top-up":
        assert Kind.KEEPALIVE in hits or not wait
    else:
        assert Kind.ACQUIRE in hits or (retry and not wait)


@each_fault
@pytest.mark.parametrize("course", ["prompt", "lost lease"])
@pytest.mark.parametrize("way", ["decorator", "blocking=False"])
@pytest.mark.suite("test-integration")
async def test_call_that_hides_skips_does_not_hide_a_lost_run(sim, other, way, course, fault):
    async def call(client, name, each, options):
        runs = []

        async def job() -> bool:
            each.end()
            runs.append(name)
            return True

        if way == "blocking=False":
            return await start(client, name, each, options, blocking=False)
        try:
            return bool(await client.once(name, **options)(job)())
        except holdfast.HoldfastError as error:
            return bool(runs) or error
        finally:
            each.end()

    await sweep(sim, other, fault, course, JOBS["schedule"], call)


@pytest.mark.parametrize("fault", ["lost request", "lost response"])
@pytest.mark.parametrize("rival", ["job", "lock"])
@pytest.mark.parametrize(("job", "wait"), [("schedule", 0), ("plain", 0), ("zoned", WAIT_S)])
@pytest.mark.suite("test-integration")
async def test_caller_without_a_response_is_skipped_only_for_another_holder(sim, other, job, wait, rival, fault):
    """The rival arrives when the caller's lease has ended, and either runs the job or keeps its lock."""
    for name, each in at_each_step(fault, "prompt", retry=False, seconds=3.5):
        async with holdfast.connect() as client:
            each.attach(client._transport)
            task = asyncio.create_task(start(client, name, each, JOBS[job] | {"ttl": 1, "wait": wait}))
            await sim.advance(2)
            async with sim.skipping():
                if rival == "job":
                    has_rival_run = await in_block(other.once(name, **JOBS[job], wait=5))
                    result = await task
                else:
                    async with other.lock(name):
                        has_rival_run, result = False, await task
        async with sim.skipping():
            runs = [result is True, has_rival_run, await in_block(other.once(name, **JOBS[job], wait=30))]
        assert sum(runs) == 1 or (not any(runs) and result and not result.definite), (each, result, runs)
        assert result is not False or has_rival_run or rival == "lock", each


@each_fault
@each_course
def test_blocking_job_that_meets_a_fault_at_any_step_loses_no_run(holdfast_sync_sim, course, fault):
    def call(client, name, on_start, **options):
        runs = []

        @client.once(name, **JOBS["schedule"], **options)
        def job() -> None:
            on_start()
            runs.append(name)

        try:
            job()
        except holdfast.HoldfastError as error:
            return bool(runs) or error
        return bool(runs)

    with holdfast_sync_sim.skipping(), holdfast.sync.connect() as other:
        for name, each in at_each_step(fault, course, retry=False):
            with holdfast.sync.connect() as client:
                each.attach(client._client._transport)
                result = call(client, name, each.end, ttl=TTLS_S[course], wait=WAIT_S)
                each.end()
            check(each, result, call(other, name, bool, wait=30) is True, retry=False)
