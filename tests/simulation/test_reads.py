"""Tests that reads and polls need no log entry, and stay correct at paused, deposed, slow and distant leaders.

``reads.py`` checks every read that a node serves. Each scenario here makes one of its rules matter.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from holdfast_common.protocol.admin.requests import ListContended
from holdfast_router.operations import polls
from holdfast_shard.machine.table.account import FOUND_BUSY
from tests.simulation.plan import Plan
from tests.simulation.processes import NodeMachine
from tests.simulation.redis_line import RedisLine
from tests.simulation.run import Run
from tests.simulation.test_round_trips import Scene
from tests.simulation.watch import TENANT

GROUP = 1


class Stage(Scene):
    """One lock group, an SDK client and a Redis client."""

    def __init__(self, run: Run) -> None:
        for router in run.routers[1:]:
            router.start()
        super().__init__(run)
        self.nodes = run.nodes
        self.client = self.do(lambda: self.machine.connect(self.process))
        self._redis = RedisLine(self.machine, self.world.stream("redis"))

    def do(self, work: Callable[[], Awaitable[Any]]) -> Any:
        return self.result_of(self.process, work)

    def redis(self, *words: object) -> Any:
        return self.do(lambda: self._redis.call(*words))

    def wait(self, seconds: float) -> None:
        self.world.run(self.world.now + seconds)

    def acquire(self, name: str, ttl: float = 60) -> None:
        self.do(self.client.lock(name, ttl=ttl, renew=False).acquire)

    def read(self, name: str = "a", times: int = 1) -> Any:
        return [self.do(lambda: self.client.get(name)) for _ in range(times)][-1]

    def start_reading(self, name: str = "a", after_s: float = 0.0) -> list[Any]:
        """Start a read, and return the list that will receive its result."""
        results = []

        async def read() -> None:
            await asyncio.sleep(after_s)
            results.append(await self.client.get(name))

        self.process.spawn(read(), "read")
        return results

    @property
    def leader(self) -> NodeMachine:
        ready = [node for node in self.nodes if node.replicas[GROUP].ready]
        return max(ready, key=lambda node: node.replicas[GROUP].term)

    @property
    def entries(self) -> int:
        return self.leader.replicas[GROUP].last_index

    def set_links(self, node: NodeMachine, change: Callable[[str, str], None]) -> None:
        for other in self.nodes:
            if other is not node:
                change(node.host, other.host)
                change(other.host, node.host)


@contextmanager
def staged(**settings: Any) -> Iterator[Stage]:
    run = Run(Plan(1, groups=1, clients=(), faults=(), **{"routers": 1, **settings}))
    try:
        with run.simulated():
            yield Stage(run)
    finally:
        run.world.dispose()


@pytest.fixture
def stage() -> Iterator[Stage]:
    with staged() as created:
        yield created


@pytest.mark.parametrize("nodes", [1, 3])
def test_reads_write_no_entries(nodes: int) -> None:
    with staged(nodes=nodes) as stage:
        stage.acquire("a")
        before = stage.entries
        assert stage.read(times=40).holders
        assert stage.entries - before < 3


def test_distant_reads_overlap_and_write_only_ticks(stage: Stage) -> None:
    stage.separate("replicas")
    stage.acquire("a")
    stage.wait(12)
    before = stage.entries
    results = [stage.start_reading(after_s=number / 20) for number in range(20)]
    stage.wait(1.4)
    assert all(results)
    assert stage.entries - before <= 2


def test_reads_continue_when_either_follower_hangs(stage: Stage) -> None:
    stage.acquire("a")
    for follower in [node for node in stage.nodes if node is not stage.leader]:
        follower.process.pause(0.4)
        began = stage.world.now
        assert stage.read(times=5).holders
        assert stage.world.now - began < 0.2
        stage.wait(0.5)


@pytest.mark.parametrize("rejoins", [False, True], ids=["cut off", "rejoining"])
def test_deposed_leader_that_wakes_up_serves_no_read(stage: Stage, rejoins: bool) -> None:
    """Its clock has stood still, so no timeout tells it that it has been replaced."""
    stage.acquire("a")
    stage.read(times=3)
    old, network = stage.leader, stage.world.network
    stage.set_links(old, network.cut)
    old.process.freeze(2.8)
    wakes_at = stage.world.now + 2.8
    results = stage.start_reading()
    stage.wait(2.4)
    assert stage.leader is not old
    for number in range(8):
        stage.acquire(f"{number}{'x' * 500}")
    stage.world.run(wakes_at + 0.1)
    if rejoins:
        stage.set_links(old, network.mend)
    stage.wait(3)
    assert results[0].holders


def test_read_sees_a_write_that_is_waiting_for_slow_disks(stage: Stage) -> None:
    stage.acquire("a")
    for node in stage.nodes:
        node.slow_down(0.3, 10)
    stage.acquire("b")  # After this sync, the nodes sync in threads, and respond meanwhile.
    results = stage.start_reading("c", after_s=0.05)
    stage.acquire("c")
    stage.wait(1)
    assert results[0].holders


def test_probe_of_another_router_waits_for_slow_disks() -> None:
    """A probe that overtakes an overdue response would make the client move, and wait for the disks once more."""
    sync_s = 1.4
    with staged(routers=2) as stage:
        stage.acquire("a")
        for node in stage.nodes:
            node.slow_down(sync_s, 60)
        for number, farther in enumerate(("router1", "router2")):
            for router in ("router1", "router2"):
                stage.world.network.path(router, "client1").distance_s = 0.01 * (router == farther)
            stage.wait(0.45)
            began = stage.world.now
            stage.acquire(f"b{number}")
            assert stage.world.now - began < 2 * sync_s + 0.1


def test_remaining_time_falls_between_entries(stage: Stage) -> None:
    stage.acquire("a")
    for _ in range(4):
        before = stage.read().holders[0].remaining
        stage.wait(0.2)
        assert before - stage.read().holders[0].remaining == pytest.approx(0.2, abs=0.05)


def test_expiry_is_logged_before_a_read_reports_it(stage: Stage) -> None:
    """A distant leader writes no entry for a deadline while the one for an earlier deadline is in flight."""
    stage.redis("SET", "first", "v", "PX", 15_000)
    stage.redis("SET", "a", "v", "PX", 15_100)
    stage.separate("replicas")
    stage.wait(14.7)
    results = [stage.start_reading(after_s=number / 25) for number in range(20)]
    stage.wait(2)
    assert [bool(each[0].holders) for each in (results[0], results[-1])] == [True, False]


def test_read_of_an_idle_group_logs_the_clock(stage: Stage) -> None:
    stage.redis("SET", "a", "v")
    stage.wait(3)
    assert stage.read().holders[0].held_for > 2.9


def test_read_of_a_sorted_set_logs_the_clock(stage: Stage) -> None:
    stage.redis("ZADD", "set", 1, "member")
    stage.wait(0.05)
    assert stage.redis("ZCARD", "set") == 1


def counted_polls(stage: Stage) -> tuple[int, int, int]:
    """Return the group's counts of failed acquires, samples of contention and writes."""
    machine = stage.leader.node.engine.machines[GROUP]
    _, contended = stage.operate("administer", ListContended())
    sampled = sum(each.busy for each in contended.locks)
    return machine.failures_of(TENANT).counts[FOUND_BUSY], sampled, machine.totals_of(TENANT).writes


@pytest.mark.parametrize(("names_max", "entries"), [(1, range(6)), (0, range(40, 43))], ids=["at", "beyond the limit"])
def test_polls_are_read_first_and_still_counted(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, names_max: int, entries: range
) -> None:
    monkeypatch.setattr(polls, "NAMES_MAX", names_max)
    stage.redis("SET", "a", "holder", "PX", 60_000)
    before = stage.entries
    assert {stage.redis("SET", "a", "waiter", "NX", "PX", 1000) for _ in range(40)} == {None}
    assert stage.entries - before in entries
    stage.wait(1.2)
    assert counted_polls(stage) == (40, 40, 41)


def test_poll_gets_a_name_as_soon_as_it_is_free(stage: Stage) -> None:
    for holder in ("first", "second"):
        assert stage.redis("SET", "a", holder, "NX") == b"OK"
        assert {stage.redis("SET", "a", "waiter", "NX") for _ in range(5)} == {None}
        assert stage.redis("GET", "a") == holder.encode()
        stage.redis("DEL", "a")
    stage.wait(1.2)
    assert counted_polls(stage)[:2] == (10, 10)
