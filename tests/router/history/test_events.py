"""Each event is listed once and ends, whatever happens to the couriers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from holdfast_common.protocol.admin.events import ClusterEvent, ListEvents
from holdfast_common.protocol.relay import RouterState
from holdfast_common.protocol.status import ClusterStatus, GroupStatus, NodeStatus, RouterStatus
from holdfast_common.servers.health import Finding
from holdfast_router.history.episodes import QUIET_MS, SEPARATE_MAX, Observation
from holdfast_router.history.events import EventLog, Observer
from holdfast_router.meta.directory import Directory
from tests.router.history.store import DAY, HOUR, START, THE_OPERATOR, Store

ROUND = 10_000
DOWN = Finding("down", "node 2 does not respond", (2,))
NO_META = Finding("leaderless", "group 0 has no ready leader", group=0)


class World:
    def __init__(self, store: Store) -> None:
        self.store: Any = store
        self.directory = Directory(lambda: 0.0)
        self.directory.cluster_clock = self.store
        nodes = {1: ("a:1", "a"), 2: ("b:1", "b")}
        self.seen = Observation(0, 0, 6, {0: 1, 1: 1}, {0: (1,), 1: (1,)}, nodes, {1: 11, 2: 12}, {"x": "r:1"})
        self.courier = self.new_courier()

    def new_courier(self) -> EventLog:
        return EventLog(self.directory, self.store)

    async def round(self, *findings: Finding, couriers: tuple[EventLog, ...] = (), **changes: Any) -> None:
        self.store.time_ms += ROUND
        self.seen = replace(self.seen, at_ms=self.store.time_ms, **changes)
        for courier in couriers or [self.courier]:
            await courier.record(self.seen, findings, ROUND)

    async def events(self, **fields: Any) -> list[ClusterEvent]:
        """Return the events after the first, oldest first."""
        request = ListEvents(**fields)
        events: list[ClusterEvent] = []
        while True:
            page = await self.new_courier().list_events(THE_OPERATOR, request)
            events += page.events
            if not page.cursor:
                return [each for each in events[::-1] if each.kind != "start"]
            request = replace(request, cursor=page.cursor)

    async def summary(self, **fields: Any) -> list[tuple[str, int, int | None]]:
        """Return each event's kind, and its times as numbers of rounds."""
        events = await self.events(**fields)
        return [(e.kind, (e.from_ms - START) // ROUND, e.to_ms and (e.to_ms - START) // ROUND) for e in events]


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    with closing(Store(tmp_path)) as store:
        yield World(store)


async def test_fault_is_one_event_across_couriers(world: World) -> None:
    first, second = world.courier, world.new_courier()
    await world.round()
    await world.round(DOWN, couriers=(first, second))
    await world.round(DOWN, couriers=(second,))
    assert await world.summary() == [("down", 2, None)]
    await world.round(couriers=(world.new_courier(),))
    await world.round(couriers=(first, second))
    assert await world.summary() == [("down", 2, 4)]


def only_node() -> NodeStatus:
    return NodeStatus(1, up=True, groups=[GroupStatus(1, "leader", 1, 1, ready=True, commit=9, applied=9)])


def observer_of(node: NodeStatus, world: World, *routers: RouterStatus) -> Observer:
    async def status() -> Any:
        return msgspec.to_builtins(ClusterStatus(RouterStatus("r:1"), [node], whole=True, routers=list(routers)))

    record, router = SimpleNamespace(groups=[], nodes=[]), SimpleNamespace(identity="x", state=RouterState.UP)
    directory: Any = SimpleNamespace(cluster_clock=world.store, record=record, is_confirmed=True, restored_ms=0)
    peers: Any = SimpleNamespace(own_record=router, others=tuple, name_of=lambda _: "r:1")
    return Observer(world.courier, directory, peers, status, lambda: ROUND, lambda: START)


async def test_router_that_reaches_no_node_records_an_outage_of_the_service(world: World) -> None:
    node = only_node()
    observer = observer_of(node, world)
    for is_up in (True, False, False, False, True):
        node.up = is_up
        world.store.time_ms += ROUND
        await observer.observe()
    assert await world.summary() == [("unobserved", 1, 5)]
    downtimes, _ = await world.courier.find_downtimes(1, START, world.store.time_ms)
    assert [(each.is_total, each.to_ms) for each in downtimes] == [(True, world.store.time_ms)]


@pytest.mark.parametrize("role", ["leader", "router"])
async def test_server_that_is_short_of_cpu_is_one_event(role: str, world: World) -> None:
    leader, router = only_node(), RouterStatus("r:1", name="r:1")
    observer = observer_of(leader, world, router)
    server = leader if role == "leader" else router
    for cores in (None, 0.85, 0.95, 0.5):
        server.cpu_cores = cores
        world.store.time_ms += ROUND
        await observer.observe()
    assert [each for each in await world.summary() if each[0] == "cpu"] == [("cpu", 2, 4)]


async def test_flapping_node_becomes_one_event_with_a_count(world: World) -> None:
    for _ in range(50):
        await world.round(DOWN)
        await world.round()
    events = await world.events()
    assert [each.count for each in events] == [1] * SEPARATE_MAX + [50 - SEPARATE_MAX]
    for _ in range(QUIET_MS // ROUND):
        await world.round()
    await world.round(DOWN)
    assert (await world.events(limit=2))[:-1] == events


async def test_many_groups_make_one_short_event(world: World) -> None:
    groups = range(1, 257)
    await world.round(leaders=dict.fromkeys(groups, 1))
    await world.round(*(Finding("leaderless", f"group {n} has no ready leader", group=n) for n in groups), leaders={})
    await world.round(leaders=dict.fromkeys(groups, 2))
    leaderless, leader = await world.events()
    assert leaderless.text.endswith("group 6 has no ready leader and 250 more")
    assert leader.text == "node 2 leads groups 1, 2, 3, 4, 5, 6 and 250 more instead of node 1"


async def test_events_during_an_outage_of_the_recorders_are_stored_afterwards(world: World) -> None:
    await world.round()
    world.store.working = []
    for _ in range(9):
        await world.round(NO_META)
    await world.round()
    world.store.working = [1]
    await world.round()
    assert await world.summary() == [("leaderless", 2, 11)]


async def test_router_that_was_cut_off_drops_its_own_view(world: World) -> None:
    await world.round()
    for _ in range(2):
        world.store.working = []
        await world.round(DOWN, NO_META)
        world.store.working = [1]
        await world.new_courier().record(world.seen, [], ROUND)
    await world.round()
    assert await world.events() == []


async def test_outage_of_all_routers_is_listed_in_every_range_that_it_overlaps(world: World) -> None:
    await world.round()
    world.store.time_ms += DAY
    await world.round(couriers=(world.new_courier(),))
    for _ in range(QUIET_MS // ROUND):
        await world.round()
    outage = [("unobserved", 1, 2 + DAY // ROUND)]
    assert await world.summary() == await world.summary(since_ms=START + 5 * HOUR, until_ms=START + 6 * HOUR) == outage
    assert await world.summary(since_ms=world.store.time_ms) == []


async def test_changes_are_described(world: World) -> None:
    await world.round()
    await world.round(level=7)
    await world.round(nodes={1: ("a:1", "a"), 3: ("c:1", "c")})
    await world.round(voters={0: (1,), 1: (3,), 2: (1,)})
    await world.round(pids={1: 21})
    await world.round(routers={"y": "r:1", "z": "r:2"})
    assert [each.text for each in await world.events()] == [
        "the cluster was upgraded from level 6 to 7",
        "node 2 was removed",
        "node 3 at c:1 has joined",
        "the cluster has added group 2; node 1 has left group 1; node 3 has joined group 1",
        "node 1 has restarted",
        "router r:1 has restarted; router r:2 has started",
    ]


async def test_restore_ends_the_faults_of_the_old_cluster(world: World) -> None:
    await world.round(DOWN)
    await world.round(DOWN)
    await world.round(restored_ms=START + 3 * ROUND, nodes={1: ("n:1", "n")})
    assert await world.summary() == [("down", 1, 2), ("restore", 3, 3)]
