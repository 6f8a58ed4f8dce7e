"""Tests that a router reaches a leader through another node while its own link to that leader is cut."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from unittest import mock

import pytest

from holdfast_router.process import Router
from tests.simulation import processes
from tests.simulation.plan import Plan
from tests.simulation.run import KEY, Run


class Scene:
    """A cluster with two routers, and a client of each. The controller moves no leader, so only tunnels can help."""

    def __init__(self, run: Run) -> None:
        self.run, self.world = run, run.world
        self.routers: list[Router] = []

    def start(self) -> None:
        for server in (*self.run.nodes, *self.run.routers):
            server.start()
            self.wait(0.01)
        for machine in self.run.nodes:
            machine.node.executor.keeps_leaders = True
        self.wait(3)
        first, second = (processes.ClientMachine(self.world, "client1", [each], KEY) for each in self.run.routers)
        self.process = first.boot()
        self.client = self.call(lambda: first.connect(self.process))
        self.other = self.call(lambda: second.connect(self.process))

    def new_router(self, *arguments, **options) -> Router:
        self.routers.append(Router(*arguments, **options))
        return self.routers[-1]

    def call(self, function, within_s=5.0):
        """Await the result of a function in the clients' process."""
        results = []

        async def call() -> None:
            results.append(await function())

        self.process.spawn(call(), "call")
        self.until(lambda: results, within_s)
        return results[0]

    def wait(self, seconds: float) -> None:
        self.world.run(self.world.now + seconds)

    def until(self, condition, within_s: float) -> None:
        assert self.world.run(self.world.now + within_s, condition), list(self.world.unretrieved())

    def leader(self, group: int = 1) -> str:
        return next(each.host for each in self.run.nodes if group in each.replicas and each.replicas[group].ready)

    def followers(self) -> list[str]:
        return [each.host for each in self.run.nodes if each.host != self.leader()]

    def cut(self, host: str, *others: str) -> None:
        for other in others:
            self.world.network.cut(host, other)
            self.world.network.cut(other, host)


@contextlib.contextmanager
def running(**plan) -> Iterator[Scene]:
    scene = Scene(Run(Plan(1, **{"groups": 1, "routers": 2, "clients": (), "faults": ()} | plan)))
    try:
        with scene.run.simulated(), mock.patch.object(processes, "Router", scene.new_router):
            scene.start()
            yield scene
    finally:
        scene.world.dispose()


@pytest.mark.parametrize("cut", ["both ways", "requests", "responses", "between zones", "all but a chain"])
def test_holder_keeps_its_lock_when_its_only_router_loses_the_leader(cut: str) -> None:
    with running() as scene:
        lock = scene.call(lambda: scene.client.lock("a", ttl=10).acquire())
        leader, (near, far) = scene.leader(), scene.followers()
        scene.wait(3.3)
        if cut != "responses":
            scene.world.network.cut("router1", leader)
        if cut != "requests":
            scene.world.network.cut(leader, "router1")
        if cut in ("between zones", "all but a chain"):
            scene.cut(near, leader)
        if cut == "all but a chain":
            scene.cut("router1", far)
        scene.wait(15)
        assert lock.held
        assert scene.leader() == leader
        assert scene.routers[0].is_fully_ready


def test_grants_and_watches_arrive_through_a_tunnel_without_delay() -> None:
    with running() as scene:

        async def hand_over() -> bool:
            held = await scene.other.lock("a", ttl=60).acquire()
            watch = scene.client.watch("a")
            await anext(watch)
            waiting = asyncio.ensure_future(scene.client.lock("a", ttl=60).acquire())
            await asyncio.sleep(0.5)
            scene.cut("router1", scene.leader())
            await asyncio.sleep(6)
            await held.release()
            async with asyncio.timeout(0.2):
                granted = await waiting
                while [holder.token for holder in (await anext(watch)).holders] != [granted.token]:
                    pass
            return granted.held

        assert scene.call(hand_over, 10)


def test_router_changes_the_node_in_the_middle_and_returns_to_a_repaired_link() -> None:
    with running() as scene:
        lock = scene.call(lambda: scene.client.lock("a", ttl=10).acquire())
        leader, (first, second) = scene.leader(), scene.followers()
        for reached in (first, second, leader):
            scene.world.network.calm()
            scene.cut("router1", *sorted({leader, first, second} - {reached}))
            scene.wait(11)
            assert lock.held
            assert [each.state.name for each in scene.routers[1].peers.others()] == ["UP"]


def test_router_that_starts_behind_a_cut_link_serves_all_groups() -> None:
    with running() as scene:
        scene.run.routers[0].kill()
        scene.cut("router1", scene.leader(0), scene.leader(1))
        scene.run.routers[0].start()
        scene.wait(1.5)
        assert scene.routers[-1].is_fully_ready


def test_router_in_a_zone_that_is_cut_off_is_not_ready() -> None:
    with running() as scene:
        leader, followers = scene.leader(), scene.followers()
        for host in ("router1", leader):
            scene.cut(host, "router2", *followers)
        scene.until(lambda: [router.ready for router in scene.routers] == [False, True], 5)


def test_router_without_a_group_is_ready_only_if_the_other_routers_lack_that_group_too() -> None:
    with running(groups=3, replicas=1) as scene:
        host = scene.leader()
        scene.cut(host, "router1", *scene.followers())
        scene.until(lambda: [router.ready for router in scene.routers] == [False, True], 8)
        scene.cut(host, "router2")
        scene.wait(8)
        assert [router.ready for router in scene.routers] == [True, True]


@pytest.mark.parametrize("fault", ["majority", "only router", "zone", "all links"])
def test_router_sends_holders_away_only_if_another_router_may_serve_them(fault: str) -> None:
    with running() as scene:
        leader, followers = scene.leader(), scene.followers()
        if fault == "majority":
            scene.cut(leader, *followers)
            scene.cut(*followers)
        elif fault == "zone":
            for host in ("router1", leader):
                scene.cut(host, "router2", *followers)
        else:
            if fault == "only router":
                scene.run.routers[1].terminate()
                scene.wait(5)
            scene.cut("router1", leader, *followers)
        for _ in range(4):
            scene.wait(2.5)
            assert scene.routers[0].operations.has_alternative() == (fault in ("zone", "all links"))
