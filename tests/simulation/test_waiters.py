"""Tests that a waiter gets a lock soon after it becomes free, even if the grant event is lost."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import pytest

import holdfast
from holdfast.core.lease import GroupClient
from holdfast_common.protocol.messages import GroupRole
from tests.simulation.loop import Process
from tests.simulation.plan import Plan
from tests.simulation.processes import ClientMachine, forever_connect
from tests.simulation.run import KEY, Run

IDLE_S = 3.0
"""The time for which a free lock may stay unused while a client is waiting, regardless of its TTL."""
TTL_S = 3600.0


class Scene:
    """One group, with a holder and a waiter that use different routers."""

    def __init__(self, seed: int) -> None:
        self.run = Run(Plan(seed, groups=1, routers=2, clients=(), faults=()))
        self.world, self.network = self.run.world, self.run.world.network
        for node in self.run.nodes:
            node.start()
        for router in self.run.routers:
            router.start()
        self.machines = [ClientMachine(self.world, f"client{at + 1}", [self.run.routers[at]], KEY) for at in range(2)]
        self.processes = [machine.boot() for machine in self.machines]
        self.held: holdfast.Lock | None = None
        self.clients: list[holdfast.Client] = []
        self.waiting = self.had = False

    async def connect(self, at: int) -> holdfast.Client:
        client = await forever_connect(self.machines[at], self.processes[at])
        self.clients.append(client)
        return client

    async def hold(self) -> None:
        client = await self.connect(0)
        self.held = await client.lock("a", ttl=TTL_S).acquire()

    async def wait(self) -> None:
        client = await self.connect(1)
        async with client.lock("registered"):
            pass
        self.waiting = True
        with contextlib.suppress(holdfast.ClientClosed):
            async with client.lock("a", ttl=TTL_S):
                self.had = True

    async def release(self) -> None:
        assert self.held is not None
        await self.held.release()

    def begin(self) -> None:
        self.processes[0].spawn(self.hold(), "hold")
        assert self.world.run(self.world.now + 10, lambda: self.held is not None)
        self.processes[1].spawn(self.wait(), "wait")
        assert self.world.run(self.world.now + 10, lambda: self.waiting)
        self.world.run(self.world.now + 1)

    def free(self) -> None:
        self.processes[0].spawn(self.release(), "release")

    def passes_on(self) -> bool:
        return self.world.run(self.world.now + IDLE_S, lambda: self.had)

    @property
    def leader(self) -> str:
        return next(each.host for each in self.run.nodes if each.node and each.node.engine.host.replicas[1].ready)

    @contextlib.contextmanager
    def not_read(self, writer: str, reader: str) -> Iterator[None]:
        """Apply backpressure to ``writer`` during the block, as if ``reader`` had stopped reading."""
        (half,) = self.network.halves(writer, reader)
        assert half._protocol is not None
        half.process.call(half._protocol.pause_writing)
        self.world.run(self.world.now + 0.1)
        yield
        half.process.call(half._protocol.resume_writing)


@pytest.fixture
def scene(request: pytest.FixtureRequest) -> Iterator[Scene]:
    scene = Scene(request.param)
    with scene.run.simulated():
        scene.begin()
        yield scene
    scene.world.dispose()


seeds = pytest.mark.parametrize("scene", range(1, 5), indirect=True)


@seeds
def test_waiter_gets_the_lock_after_the_connection_from_router_to_leader_is_reset(scene: Scene) -> None:
    router = scene.run.routers[1].host
    scene.network.reset(scene.leader, router)
    scene.network.reset(router, scene.leader)
    scene.free()
    assert scene.passes_on()


@seeds
def test_waiter_gets_the_lock_if_its_query_after_a_reconnect_shares_a_batch_with_another_read(scene: Scene) -> None:
    scene.run.routers[1].kill()
    scene.world.run(scene.world.now + 0.5)
    scene.processes[1].spawn(scene.clients[1].get("other"), "get")
    scene.run.routers[1].start()
    scene.world.run(scene.world.now + 5)
    scene.free()
    assert scene.passes_on()


@seeds
@pytest.mark.parametrize("told", ["after the break", "during the break"])
def test_holder_learns_of_a_release_by_a_third_party_after_a_connection_reset(scene: Scene, told: str) -> None:
    assert scene.held is not None
    lock_id = scene.held.id
    scene.network.reset(scene.leader, scene.run.routers[0].host)
    if told == "after the break":
        scene.world.run(scene.world.now + 2)
    scene.processes[1].spawn(scene.clients[1].release(lock_id), "release")
    assert scene.passes_on()


@seeds
def test_waiter_gets_lock_after_router_resumes_reading(scene: Scene) -> None:
    with scene.not_read(scene.leader, scene.run.routers[1].host):
        scene.free()
        scene.world.run(scene.world.now + 1)
        assert not scene.had
    assert scene.passes_on()


@pytest.mark.long
@seeds
def test_waiter_asks_for_its_status_at_most_once_a_second_when_the_router_keeps_stalling(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = [f"b{number}" for number in range(10)]
    locks: list[holdfast.Lock] = []
    asked: list[float] = []
    role = GroupClient.on_role

    def count(self: GroupClient, heard: GroupRole) -> None:
        asked.append(scene.world.now)
        role(self, heard)

    async def hold() -> None:
        locks.extend([await scene.clients[1].lock(name, ttl=TTL_S).acquire() for name in names])

    scene.processes[1].spawn(hold(), "hold")
    assert scene.world.run(scene.world.now + 10, lambda: len(locks) == len(names))
    monkeypatch.setattr(GroupClient, "on_role", count)
    began = scene.world.now
    for name in names:
        with scene.not_read(scene.leader, scene.run.routers[1].host):
            scene.processes[0].spawn(scene.clients[0].force_release(name), "break")
            scene.world.run(scene.world.now + 0.1)
    assert scene.world.run(scene.world.now + IDLE_S, lambda: not any(lock.held for lock in locks))
    assert 1 <= len(asked) <= scene.world.now - began + 1


@pytest.mark.long
@seeds
def test_waiter_gets_lock_after_client_resumes_reading(scene: Scene) -> None:
    with scene.not_read(scene.run.routers[1].host, scene.machines[1].host):
        scene.free()
        scene.world.run(scene.world.now + 1)
        assert not scene.had
    assert scene.passes_on()


@pytest.mark.long
@seeds
def test_waiter_gets_the_lock_when_the_table_of_event_routes_is_full(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast_router.sdk.routes.ROUTES_MAX", 1)
    another = ClientMachine(scene.world, "client3", [scene.run.routers[1]], KEY)
    done: list[bool] = []

    async def take(process: Process) -> None:
        async with (await forever_connect(another, process)).lock("b"):
            done.append(True)

    process = another.boot()
    process.spawn(take(process), "take")
    assert scene.world.run(scene.world.now + 10, lambda: bool(done))
    scene.free()
    assert scene.passes_on()


@pytest.mark.long
@seeds
def test_waiter_gets_the_lock_after_a_late_duplicate_arrives_through_its_old_router(scene: Scene) -> None:
    """The node receives the request through the client's new router first, and through the old router afterwards."""
    mover = ClientMachine(scene.world, "client3", scene.run.routers, KEY)
    had: list[float] = []
    ready: list[holdfast.Client] = []

    async def register(process: Process) -> None:
        client = await forever_connect(mover, process)
        async with client.lock("b"):
            ready.append(client)

    async def wait() -> None:
        async with ready[0].lock("a", ttl=TTL_S):
            had.append(scene.world.now)

    async def look() -> None:
        await ready[0].get("c")

    process = mover.boot()
    process.spawn(register(process), "register")
    assert scene.world.run(scene.world.now + 10, lambda: bool(ready))
    scene.world.run(scene.world.now + 1)
    scene.processes[1].spawn(scene.clients[1].close(), "leave")
    scene.world.run(scene.world.now + 1)
    (before,) = [router.host for router in scene.run.routers if scene.network.halves(mover.host, router.host)]
    leader = scene.leader
    scene.network.cut(before, leader)
    process.spawn(wait(), "wait")
    scene.world.run(scene.world.now + 0.1)
    scene.network.reset(mover.host, before)
    process.spawn(look(), "look")  # a connection that was reset ends when something is written
    assert scene.world.run(scene.world.now + 3, lambda: not scene.network.halves(mover.host, before))
    scene.world.run(scene.world.now + 1)
    scene.network.mend(before, leader)
    scene.world.run(scene.world.now + 1)
    scene.free()
    assert scene.world.run(scene.world.now + IDLE_S, lambda: bool(had))
