"""Tests of what one turn of the engine loop does, on a single node with many groups."""

import asyncio
import gc
import threading
from dataclasses import replace
from functools import partial

import pytest

from holdfast_common.servers.process import collector_paused, free_gradually
from holdfast_shard.formation import new_formation
from holdfast_shard.machine import LockMachine
from holdfast_shard.machine.table.rows import Tenant
from holdfast_shard.node.disk_speed import RECOVERY_S
from holdfast_shard.node.disk_threads import RealThread
from holdfast_shard.node.engine_loop import EngineLoop
from holdfast_shard.node.environment import NodeEnvironment
from holdfast_shard.node.process import CONFIG
from holdfast_shard.node.serving.requests import GroupRequest
from holdfast_shard.raft.disk_errors import DiskError, JournalFailed
from holdfast_shard.raft.segments import segment_name
from tests.shard.machine.driver import Cluster
from tests.simulation.disk import SimDisk
from tests.support.polling import until

NO_BATCHES = b"\x90"


class Driver:
    """An engine loop whose clock stands still, with a record of its output."""

    def __init__(self, config=CONFIG):
        self.now = 100.0
        self.disk = SimDisk()
        self.failures = []
        self.visited = set()
        self.replies = []
        """The (group, syncs so far) pair of each reply."""
        self.engine = EngineLoop(
            new_formation(["127.0.0.1:7001"], 8, 1, 0).formation,
            1,
            NodeEnvironment(
                self.disk,
                monotonic=lambda: self.now,
                on_discard=partial(free_gradually, asyncio.get_running_loop()),
                new_thread=RealThread,
            ),
            config=config,
            fresh=False,
            stamp=lambda: 0,
            on_messages=lambda messages: None,
            on_results=self.take,
            on_progress=lambda changed: self.take(self.engine.active_services),
            on_fatal=self.failures.append,
        )

    def take(self, services):
        for service in services:
            self.visited.add(service.group)
            self.replies += [(service.group, self.engine.journal.syncs)] * len(service.replies)
            service.replies.clear()

    async def write(self, *groups):
        for group in groups:
            self.engine.services[group].write(GroupRequest("router", 1, NO_BATCHES))
        self.engine.wake()
        for _ in range(10):
            await asyncio.sleep(0)


@pytest.fixture
async def driver():
    driver = Driver()
    await driver.write()
    assert all(service.is_leader for service in driver.engine.services.values())
    driver.visited.clear()
    yield driver
    driver.engine.close()
    assert not driver.failures


async def hold_next_sync(driver):
    """Make one sync slow, so that the next one runs in the thread. Return the event that lets that one end."""
    driver.disk.on_sync = lambda: setattr(driver, "now", driver.now + 0.5)
    await driver.write(1)
    driver.replies.clear()
    has_begun, may_end = threading.Event(), threading.Event()
    driver.disk.on_sync = lambda: (has_begun.set(), may_end.wait(30))
    await driver.write(2)
    await until(has_begun.is_set)
    return may_end


async def test_sync_in_the_thread_covers_only_the_entries_before_its_start(driver):
    may_end = await hold_next_sync(driver)
    syncs = driver.engine.journal.syncs
    await driver.write(3)
    assert driver.replies == []
    driver.disk.on_sync, may_end_next = lambda: may_end_next.wait(30), threading.Event()
    may_end.set()
    await until(lambda: driver.replies)
    assert driver.replies == [(2, syncs + 1)]
    may_end_next.set()
    await until(lambda: driver.replies[1:] == [(3, syncs + 2)])


async def test_syncs_return_to_the_event_loop_when_the_disk_has_recovered(driver):
    (await hold_next_sync(driver)).set()
    await until(lambda: driver.replies)
    threads = []
    driver.disk.on_sync = lambda: threads.append(threading.current_thread())
    driver.now += RECOVERY_S
    await driver.write(3)
    await until(lambda: driver.replies[1:])
    await driver.write(4)
    assert threads[0] is not threading.current_thread() is threads[-1]


@pytest.mark.parametrize("mib", [0, 3])
async def test_commits_continue_during_the_syncs_of_a_snapshot(driver, monkeypatch, mib):
    monkeypatch.setattr(LockMachine, "export", lambda self: iter([bytes(1 << 20)] * mib))
    compaction, syncing, may_end = (
        driver.engine.host.replicas[1].compaction,
        threading.Semaphore(0),
        threading.Semaphore(0),
    )

    def hold_in_thread():
        if threading.current_thread() is not threading.main_thread():
            syncing.release()
            may_end.acquire(timeout=30)

    driver.disk.on_sync = hold_in_thread
    driver.engine.host.begin_snapshot(1)
    driver.engine.wake()
    for writes in range(1, mib + 3):  # Each MiB, the whole file, and then the directory.
        await until(lambda: syncing.acquire(blocking=False))
        await driver.write(1)
        assert (len(driver.replies), compaction.snapshot) == (writes, None)
        may_end.release()
    await until(lambda: compaction.snapshot)


async def test_commits_continue_during_the_directory_sync_whose_failure_stops_the_node():
    driver, may_end = Driver(replace(CONFIG, segment_bytes=8192)), threading.Event()

    def fail_late():
        may_end.wait(30)
        raise DiskError("cannot sync the directory")

    driver.disk.sync_directory = fail_late
    while not driver.disk.exists(segment_name(2)):
        await driver.write(1)
    driver.replies.clear()
    await driver.write(1)
    assert (len(driver.replies), driver.failures) == (1, [])
    may_end.set()
    await until(lambda: driver.failures)
    assert [type(each) for each in driver.failures] == [JournalFailed]


async def test_failed_sync_in_the_thread_stops_the_node_and_confirms_nothing():
    driver = Driver()
    await driver.write()
    may_end = await hold_next_sync(driver)
    driver.disk.failing_syncs = 1
    may_end.set()
    await until(lambda: driver.failures)
    assert ([type(each) for each in driver.failures], driver.replies) == ([JournalFailed], [])


async def test_closing_waits_for_the_sync_in_the_thread():
    driver = Driver()
    await driver.write()
    may_end = await hold_next_sync(driver)
    driver.disk.on_sync = None
    threading.Timer(0.05, may_end.set).start()
    driver.engine.close()
    assert may_end.is_set()
    assert driver.engine.journal.durable == driver.engine.journal.appended


async def test_turn_visits_only_groups_with_work_and_syncs_once_for_all(driver):
    syncs = driver.engine.journal.syncs
    await driver.write(2, 5, 7)
    assert driver.visited == {2, 5, 7}
    assert driver.replies == [(2, syncs + 1), (5, syncs + 1), (7, syncs + 1)]
    assert not driver.engine.active_services


async def test_reply_does_not_wait_for_the_sync_of_a_later_entry(driver):
    service = driver.engine.services[1]
    service.write(GroupRequest("router", 1, NO_BATCHES))
    service.run_turn(driver.now)
    driver.engine.journal.flush()
    syncs = driver.engine.journal.syncs + 1
    driver.engine.host.synced(driver.engine.journal.sync(), driver.now)
    await driver.write(2)
    assert driver.replies == [(1, syncs), (2, syncs + 1)]


async def test_rows_of_a_deleted_replica_are_freed_without_the_garbage_collector(driver):
    def tenants():
        """Count the tenants, to which all rows refer. The collector cannot list compiled rows."""
        return sum(isinstance(each, Tenant) for each in gc.get_objects(0))

    with collector_paused():
        gc.collect(0)
        cluster = Cluster()
        cluster.client().acquire("held")
        before = tenants()
        driver.engine.machines[2].restore(cluster.machine.export())
        assert tenants() > before
        driver.engine.remove_replica(2)
        await until(lambda: tenants() == before)


@pytest.mark.parametrize(
    ("lags_s", "sync_s", "reports"), [([0.2] * 3, 0.001, 2), ([2.0, 0.0, 0.0], 0.001, 0), ([0.2] * 3, 0.2, 0)]
)
async def test_node_reports_repeated_lags_that_its_disk_does_not_explain(driver, lags_s, sync_s, reports):
    engine, reported = driver.engine, []
    engine.on_busy = lambda: reported.append(driver.now)
    for lag_s in lags_s:
        engine.recent_syncs.append(sync_s)
        engine._timer.cancel()
        engine._timer_at = driver.now
        driver.now += lag_s
        engine._on_timer()
        await driver.write()
    assert len(reported) == reports
