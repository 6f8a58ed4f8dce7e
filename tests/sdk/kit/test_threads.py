"""Tests the simulation in synchronous tests."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from anyio.from_thread import start_blocking_portal

import holdfast
from holdfast import Reason
from holdfast.sync import connect
from holdfast.testing import Stalled, SyncSimulation


def test_lock_is_renewed_for_simulated_hour(holdfast_sync_sim: SyncSimulation) -> None:
    with connect() as client, client.lock("a") as lock:
        holdfast_sync_sim.advance(3600)
        assert client.check("a", lock.token)


@pytest.mark.parametrize(("fault", "reason"), [("expire", Reason.EXPIRED), ("steal", Reason.STOLEN)])
def test_callbacks_finish_before_the_call_that_injects_a_fault_returns(
    holdfast_sync_sim: SyncSimulation, fault: str, reason: Reason
) -> None:
    client, told = connect(), []
    with pytest.raises(holdfast.LockLost), client.lock("a") as lock:
        token = lock.token
        lock.on_lost(lambda why: told.append((why, client.check("a", token))))
        getattr(holdfast_sync_sim, fault)("a")
        assert told == [(reason, False)]
        assert lock.lost.is_set()


def test_spawned_threads_run_at_expected_simulated_times(holdfast_sync_sim: SyncSimulation) -> None:
    sim, began = holdfast_sync_sim, holdfast_sync_sim.now

    def crash_with_the_lock() -> float:
        client = connect()
        lock = client.lock("a", ttl=10).acquire()
        lock.renew()
        sim.cut_off(client)
        client.close()
        return (sim.now - began).total_seconds()

    workers = [sim.spawn(crash_with_the_lock) for _ in range(3)]
    assert [worker.done() for worker in workers] == [True, False, False]
    sim.advance(60)
    assert [worker.result(0) for worker in workers] == [0, 10, 20]


def test_skipping_time_stops_the_clock_when_the_wait_ends(holdfast_sync_sim: SyncSimulation) -> None:
    began = holdfast_sync_sim.now
    holdfast_sync_sim.steal("a")
    with holdfast_sync_sim.skipping(), pytest.raises(holdfast.LockTimeout):
        connect().lock("a", wait=90).acquire()
    assert (holdfast_sync_sim.now - began).total_seconds() == 90


def test_paused_holder_is_unaware_of_lost_lock(holdfast_sync_sim: SyncSimulation) -> None:
    lock = connect().lock("a").acquire()
    holdfast_sync_sim.pause("a")
    holdfast_sync_sim.expire("a")
    assert connect().try_lock("a").token > lock.token
    holdfast_sync_sim.resume()
    assert lock.lost.is_set()


def test_calls_fail_during_an_outage(holdfast_sync_sim: SyncSimulation) -> None:
    client = connect()
    holdfast_sync_sim.cut_off()
    with holdfast_sync_sim.skipping(), pytest.raises(holdfast.Unavailable):
        client.get("a")
    holdfast_sync_sim.heal()
    assert not next(client.watch("a")).holders


def test_application_threads_get_lock_one_at_a_time(holdfast_sync_sim: SyncSimulation) -> None:
    clients, tokens = [connect(), connect()], []

    def work(number: int) -> None:
        with clients[number % 2].lock("a") as lock:
            tokens.append(lock.token)
            assert lock.owned()

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(work, range(200)))
    assert tokens == list(range(tokens[0], tokens[0] + 200))


async def acquired(name: str) -> holdfast.Lock:
    return await (await holdfast.connect()).lock(name, ttl=3).acquire()


def test_event_loop_in_another_thread_follows_clock(holdfast_sync_sim: SyncSimulation) -> None:
    """That is how Starlette's TestClient runs an application."""
    with start_blocking_portal() as portal:
        lock = portal.call(acquired, "a")
        holdfast_sync_sim.advance(60)
        assert lock.held
        holdfast_sync_sim.expire("a")
        assert not lock.held


def test_locks_of_closed_event_loop_expire(holdfast_sync_sim: SyncSimulation) -> None:
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(acquired("a"))
    assert connect().try_lock("a") is None
    holdfast_sync_sim.advance(3)
    assert connect().try_lock("a")


def test_exit_leaves_no_thread_running() -> None:
    before = set(threading.enumerate())
    with SyncSimulation() as sim:
        client = connect()
        lock = client.lock("a").acquire()
        lock.on_lost(lambda reason: None)
        waiter = sim.spawn(client.lock("a").acquire)
    assert isinstance(waiter.exception(0), holdfast.ClientClosed)
    assert set(threading.enumerate()) <= before


def test_call_that_needs_simulated_time_raises_stalled_and_is_cancelled() -> None:
    with SyncSimulation(stall_after=0.1) as sim:
        sim.steal("a")
        with pytest.raises(Stalled, match="skipping"):
            connect().lock("a", wait=5).acquire()
        assert connect().get("a").waiters == 0


def test_spawned_thread_that_waits_for_the_test_itself_raises_stalled() -> None:
    go_on = threading.Event()
    with SyncSimulation(stall_after=0.5) as sim:
        with pytest.raises(Stalled, match="spawned thread"):
            sim.spawn(go_on.wait)
        go_on.set()
