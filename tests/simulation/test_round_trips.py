"""Counts the round trips that calls take in simulated time, wherever the distance is."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from statistics import median
from typing import Any

import pytest

from holdfast_router.operations.requests import Acquire, CreateSession, KeepSession
from tests.simulation.loop import Process
from tests.simulation.plan import Plan
from tests.simulation.processes import ClientMachine
from tests.simulation.run import KEY, Run

ROUND_TRIP_S = 0.2
NODES = ("node1", "node2", "node3")
LINKS = {
    "client": [("client1", "router1")],
    "router": [("router1", node) for node in NODES],
    "replicas": [(one, other) for one in NODES for other in NODES if one < other],
}


class Scene:
    def __init__(self, run: Run) -> None:
        self.world, self.router = run.world, run.routers[0]
        for server in (*run.nodes, self.router):
            server.start()
        self.world.run(4.0)
        self.machine = ClientMachine(self.world, "client1", run.routers, KEY)
        self.process = self.machine.boot()

    def separate(self, *kinds: str) -> None:
        for one, other in (link for kind in kinds for link in LINKS[kind]):
            for ends in ((one, other), (other, one)):
                self.world.network.path(*ends).distance_s = ROUND_TRIP_S / 2

    async def timed(self, call: Awaitable[Any]) -> tuple[float, Any]:
        began = self.world.now
        result = await call
        return (self.world.now - began) / ROUND_TRIP_S, result

    def result_of(self, process: Process, work: Callable[[], Awaitable[Any]]) -> Any:
        results = []

        async def main() -> None:
            results.extend(await asyncio.gather(work(), return_exceptions=True))

        process.spawn(main(), "test")
        self.world.run(self.world.now + 30, lambda: bool(results))
        if isinstance(results[0], BaseException):
            raise results[0]
        return results[0]

    def operate(self, operation: str, request: object) -> tuple[float, Any]:
        """Run an HTTP or gRPC request inside the router, and return its round trips and its result."""
        operations = self.router.router.operations
        call = getattr(operations, operation)
        return self.result_of(self.router.process, lambda: self.timed(call(operations.caller(KEY, "", b""), request)))


@pytest.fixture
def scene() -> Iterator[Scene]:
    run = Run(Plan(1, groups=2, routers=1, clients=(), faults=()))
    with run.simulated():
        yield Scene(run)
    run.world.dispose()


@pytest.mark.long
@pytest.mark.parametrize("kind", LINKS)
def test_concurrent_writes_and_reads_take_one_round_trip_soon_after_a_link_slows_down(scene: Scene, kind: str) -> None:
    client = scene.result_of(scene.process, lambda: scene.machine.connect(scene.process))
    chance = scene.world.stream("pauses")
    acquires, reads = [], []

    async def cycle(name: str, count: int) -> None:
        for _ in range(count):
            await asyncio.sleep(chance.random() / 10)
            lock = client.lock(name)
            acquires.append((await scene.timed(lock.acquire()))[0])
            reads.append((await scene.timed(client.get(name)))[0])
            await lock.release()

    scene.result_of(scene.process, lambda: asyncio.gather(*(cycle(f"{{a}}{n}", 1) for n in range(32))))
    scene.separate(kind)
    scene.result_of(scene.process, lambda: asyncio.gather(*(cycle(f"{{a}}{n}", 6) for n in range(32))))
    assert 1 <= median(acquires[-96:]) < 1.15
    assert 1 <= median(reads[-96:]) < 1.15


def test_first_acquire_takes_one_round_trip_and_a_new_waiter_receives_its_grant(scene: Scene) -> None:
    client = scene.result_of(scene.process, lambda: scene.machine.connect(scene.process))
    scene.separate("replicas")
    assert round(scene.operate("acquire", Acquire(name="a", ttl_ms=1000))[0]) == 1
    waited, _ = scene.result_of(scene.process, lambda: scene.timed(client.lock("a", ttl=60, wait=10).acquire()))
    assert waited * ROUND_TRIP_S < 1.5


def test_session_is_created_and_kept_in_two_steps(scene: Scene) -> None:
    scene.separate("router", "replicas")
    created, session = scene.operate("create_session", CreateSession(ttl_ms=30_000))
    acquired, _ = scene.operate("acquire", Acquire(name="a", session=session.session))
    kept, state = scene.operate("keep_session", KeepSession(session=session.session))
    assert (round(created / 2), round(kept / 2), len(state.locks)) == (2, 2, 1)
    assert round(acquired / 2) <= 6


def test_keepalive_leaves_out_a_silent_group_in_time_for_a_distant_caller(scene: Scene) -> None:
    scene.separate("router", "replicas")
    _, session = scene.operate("create_session", CreateSession(ttl_ms=30_000))
    scene.router.router._groups.of_locks[2].send_queued = lambda *_: None
    kept, _ = scene.operate("keep_session", KeepSession(session=session.session, seen=session.seen))
    assert (kept + 3) * ROUND_TRIP_S < 2, "the caller needs three round trips for TCP, TLS and its request"


def test_keepalive_does_not_start_again_when_a_group_with_its_locks_responds_late(scene: Scene) -> None:
    scene.separate("router", "replicas")
    _, session = scene.operate("create_session", CreateSession(ttl_ms=30_000))
    for name in "abcdef":
        scene.operate("acquire", Acquire(name=name, session=session.session))
    scene.operate("keep_session", KeepSession(session=session.session))
    scene.world.run(scene.world.now + 1)
    group, resume_at = scene.router.router._groups.of_locks[2], scene.world.now + 2 * ROUND_TRIP_S
    send_queued = group.send_queued
    group.send_queued = lambda *arguments: send_queued(*arguments) if scene.world.now >= resume_at else None
    kept, state = scene.operate("keep_session", KeepSession(session=session.session))
    assert len(state.locks) == 6
    assert (kept + 2) * ROUND_TRIP_S < 2, "the caller needs two round trips for TCP and its request"


def test_keepalive_with_news_is_in_time_although_a_stall_has_hidden_the_distance_of_one_group(scene: Scene) -> None:
    scene.separate("router", "replicas")
    _, session = scene.operate("create_session", CreateSession(ttl_ms=10_000))
    for name in "abcdef":
        scene.operate("acquire", Acquire(name=name, session=session.session))
    operations = scene.router.router.operations
    caller = operations.caller(KEY, "", b"")
    group = operations._core_of(caller.tenant).group_of("a")

    async def keep_behind_another_write() -> tuple[float, Any]:
        group.writes._window.distance.round_trip_s = 0.0
        other = asyncio.create_task(operations.acquire(operations.caller(KEY, "", b""), Acquire(name="{a}other")))
        await asyncio.sleep(0.01)
        kept = await scene.timed(operations.keep_session(caller, KeepSession(session=session.session)))
        await other
        return kept

    kept, _ = scene.result_of(scene.router.process, keep_behind_another_write)
    assert (kept + 3) * ROUND_TRIP_S < 2, "the caller needs three round trips for TCP, TLS and its request"
