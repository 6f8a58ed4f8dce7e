"""A given wait covers an outage that begins at any step of a recipe."""

from __future__ import annotations

import asyncio

import pytest

import holdfast
import holdfast.sync
from holdfast_common.protocol.frames import Kind
from holdfast_common.protocol.limits import CLIENT_IDLE_MS

from .wire import Wire, in_use

# Plain windows have their own steps, and the longest outages here need windows of more than an hour.
pytestmark = pytest.mark.usefixtures("long_plain_periods")

DAY = 86400
FORGOTTEN = CLIENT_IDLE_MS / 1000 + 60
JOBS = {"plain": {}, "retry": {"retry": True}, "offset": {"offset": DAY - 60}}
STEPS = [
    *((job, kind, 1) for job in JOBS for kind in (Kind.GET, Kind.ACQUIRE, Kind.MARK)),
    ("offset", Kind.MARK, 2),
    ("offset", Kind.MARK, 3),
]
RECIPES = {
    "once": lambda client, wait: client.once("x/1", every=DAY, wait=wait),
    "claim": lambda client, wait: client.claim_any([f"x/{number}" for number in range(9)], wait=wait),
    "claim by prefix": lambda client, wait: client.claim_any(prefix="x/", wait=wait),
    "lock_all": lambda client, wait: client.lock_all([f"x/{number}" for number in range(9)], wait=wait),
    "campaign": lambda client, wait: client.election("x/1").campaign(wait=wait, handle_sigterm=False),
}


async def run_job(client, runs, *, every=DAY, wait=3600, **options):
    async with client.once("job", every=every, wait=wait, **options) as run:
        assert run.remaining() > 25
        runs.append(run.window)


@pytest.mark.parametrize("seconds", [20, 60, FORGOTTEN])
@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize(("job", "kind", "count"), STEPS)
async def test_job_runs_once_after_an_outage_at_any_step(
    sim, client, other, wire, job, kind, count, is_applied, seconds
):
    runs = []
    wire.cut_off_at(kind, count, is_applied=is_applied)
    task = asyncio.create_task(run_job(client, runs, **JOBS[job]))
    await sim.advance(seconds)
    assert not task.done()
    await sim.heal(client)
    await sim.advance(2)
    task.result()
    with pytest.raises(holdfast.NotDue):
        await run_job(other, runs, **JOBS[job])
    assert len(runs) == 1
    assert await in_use(other) == []
    assert [session async for session in other.sessions()] == []


@pytest.mark.parametrize("seconds", [60, FORGOTTEN])
@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize(("job", "kind", "count"), STEPS)
async def test_job_runs_once_if_another_host_calls_during_the_outage(
    sim, client, other, wire, job, kind, count, is_applied, seconds
):
    runs = []
    wire.cut_off_at(kind, count, is_applied=is_applied)
    tasks = [asyncio.create_task(run_job(client, runs, **JOBS[job]))]
    await sim.advance(1)
    tasks.append(asyncio.create_task(run_job(other, runs, **JOBS[job])))
    await sim.advance(seconds)
    await sim.heal(client)
    await sim.advance(2)
    [error] = filter(None, (task.exception() for task in tasks))
    assert isinstance(error, holdfast.NotDue if seconds < FORGOTTEN else holdfast.NotDue | holdfast.OutcomeUnknown)
    assert len(runs) == 1


@pytest.mark.parametrize("kind", [None, Kind.GET, Kind.ACQUIRE, Kind.MARK])
async def test_outage_that_outlasts_the_window_raises_and_leaves_the_next_window_open(sim, other, kind):
    runs, start = [], sim.now.timestamp()
    if kind is None:
        await sim.cut_off()
    client = await holdfast.connect(lazy=True)
    if kind is not None:
        Wire(client).cut_off_at(kind)
    await sim.advance(2)
    task = asyncio.create_task(run_job(client, runs, every=60))
    await sim.advance(58.5)
    await sim.heal()
    await sim.advance(5)
    assert isinstance(task.exception(), holdfast.OutcomeUnknown if kind == Kind.MARK else holdfast.Unavailable)
    await run_job(other, runs, every=60)
    assert runs == [start + 60]


@pytest.mark.parametrize("wait", [0, 3600, None])
@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("kind", [Kind.GET, Kind.ACQUIRE, Kind.MARK])
@pytest.mark.parametrize("options", [{}, {"retry": True}, {"timezone": "UTC"}], ids=str)
async def test_outage_within_the_timeout_does_not_move_a_call_to_the_next_window(
    sim, client, other, wire, options, kind, is_applied, wait
):
    runs, start = [], sim.now.timestamp()
    await sim.advance(59)
    wire.cut_off_at(kind, is_applied=is_applied)
    task = asyncio.create_task(run_job(client, runs, every=60, wait=wait, **options))
    await sim.advance(2)
    await sim.heal(client)
    await sim.advance(1)
    task.result()
    await run_job(other, runs, every=60, **options)
    assert runs == [start, start + 60]


@pytest.mark.parametrize("wait", [0, 30])
async def test_mark_of_a_caller_that_has_given_up_is_not_sent_again(sim, client, wire, wait):
    runs = []
    wire.cut_off_at(Kind.MARK)
    task = asyncio.create_task(run_job(client, runs, wait=wait))
    await sim.advance(60)
    assert isinstance(task.exception(), holdfast.OutcomeUnknown)
    await sim.heal(client)
    await run_job(client, runs)
    assert len(runs) == 1


@pytest.mark.parametrize("seconds", [61, 100])
async def test_wait_for_a_running_job_continues_into_the_next_window(sim, client, other, seconds):
    runs, start = [], sim.now.timestamp()
    async with other.once("job", every=60, retry=True):
        task = asyncio.create_task(run_job(client, runs, every=60, retry=True))
        await sim.advance(seconds)
    await task
    assert runs == [start + 60]


async def test_caller_without_a_wait_runs_if_its_mark_is_accepted_after_its_lease(sim, client, wire):
    wire.cut_off_at(Kind.MARK)
    task = asyncio.create_task(client.once("job", every=DAY, ttl=1).acquire())
    await sim.advance(3)
    await sim.heal(client)
    await sim.advance(0.5)
    assert task.result().held


async def test_caller_that_has_used_the_window_is_never_told_that_the_job_is_not_due(sim, client, other, wire):
    wire.cut_off_at(Kind.MARK, is_applied=True)
    task = asyncio.create_task(run_job(client, [], wait=100))
    await sim.advance(60)
    async with other.lock("job"):
        await sim.heal(client)
        await sim.advance(50)
    assert isinstance(task.exception(), holdfast.LockLost)


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize("recipe", RECIPES)
async def test_recipe_waits_out_an_outage_until_its_wait_ends(sim, other, recipe, is_connected):
    await other.offer("x/1")
    if not is_connected:
        await sim.cut_off()
    client = await holdfast.connect(lazy=True)
    await sim.cut_off()
    short, long = (asyncio.create_task(RECIPES[recipe](client, wait).acquire()) for wait in (42, 3600))
    await sim.advance(41)
    assert not short.done()
    await sim.advance(2)
    assert isinstance(short.exception(), holdfast.Unavailable)
    await sim.advance(FORGOTTEN)
    await sim.heal()
    await sim.advance(2)
    assert long.result().held


@pytest.mark.parametrize("recipe", sorted(RECIPES.keys() - {"campaign"}))
async def test_recipe_without_a_given_wait_reports_an_outage_early(sim, client, recipe):
    await sim.cut_off()
    task = asyncio.create_task(RECIPES[recipe](client, None).acquire())
    await sim.advance(10)
    assert isinstance(task.exception(), holdfast.Unavailable)


async def test_lock_set_keeps_no_higher_lock_while_a_lower_group_is_down(sim, client, other, wire):
    low, high = sorted([*wire.names_in(1, 1), *wire.names_in(2, 1)])
    wire.loses = lambda group, _: group == wire.link.core.group_of(low).number
    task = asyncio.create_task(client.lock_all([low, high], wait=600).acquire())
    await sim.advance(60)
    assert await in_use(other) == []
    wire.loses = lambda *_: False
    await sim.advance(15)
    assert task.result().held


@pytest.mark.parametrize("recipe", RECIPES)
def test_blocking_recipe_waits_out_an_outage(holdfast_sync_sim, recipe):
    holdfast.sync.connect().offer("x/1")
    holdfast_sync_sim.cut_off()
    client = holdfast.sync.connect(lazy=True)
    future = holdfast_sync_sim.spawn(lambda: RECIPES[recipe](client, 600).acquire().release())
    holdfast_sync_sim.advance(60)
    assert not future.done()
    holdfast_sync_sim.heal()
    holdfast_sync_sim.advance(2)
    future.result(0)
