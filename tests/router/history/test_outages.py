"""A loss names the outage during which its lease expired, and no other."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from holdfast_common.protocol.levels import TOKENS_PER_SECOND_BITS, stamp_of
from holdfast_common.protocol.records import Incident, Party
from holdfast_common.servers.health import Finding
from holdfast_router.history.episodes import DOWNTIMES_MAX, QUIET_MS
from holdfast_router.history.outages import Outages, is_unrenewed
from tests.router.history.store import DAY, START, Store
from tests.router.history.test_events import DOWN, NO_META, ROUND, World

NEW_PIDS, NEW_ROUTER = {1: 21, 2: 22}, {"y": "r:1"}


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    with closing(Store(tmp_path)) as store:
        made = World(store)
        store.time_ms = START + 200 * DAY  # Earlier leaders did not raise the tokens.
        yield made


def leaderless(*groups: int) -> list[Finding]:
    return [Finding("leaderless", f"group {group} has no ready leader", group=group) for group in groups]


async def outage_of(
    world: World, at_s: int, *, held_s: int = 3600, elected_s: int = -3600, group: int = 1
) -> tuple[str, int, int | None] | None:
    """Return the outage of a loss. All times are seconds after the world's start."""
    zero_ms = START + 200 * DAY
    at_ms, token = zero_ms + 1000 * at_s, stamp_of(zero_ms / 1000 + elected_s) << TOKENS_PER_SECOND_BITS
    downtimes, _ = await world.new_courier().find_downtimes(1, at_ms, at_ms)
    found = Outages(downtimes).find(Incident("expired", 1000 * held_s, Party(), token + 1), at_ms, group)
    return found and (found.cause, (found.from_ms - zero_ms) // 1000, found.to_ms and (found.to_ms - zero_ms) // 1000)


@pytest.mark.parametrize("down_s", [20, 240, 86_400])
async def test_outage_of_everything_explains_the_leases_that_were_shorter(world: World, down_s: int) -> None:
    await world.round()
    world.store.time_ms += 1000 * down_s - ROUND
    await world.round(couriers=(world.new_courier(),), pids=NEW_PIDS, routers=NEW_ROUTER)
    for _ in range(QUIET_MS // ROUND):
        await world.round()
    end_s = 10 + down_s
    for at_s in (end_s - 2, end_s + down_s):
        assert await outage_of(world, at_s, held_s=200_000) == ("service", 10, end_s)
    assert await outage_of(world, 12) is None  # The nodes still ran.
    assert await outage_of(world, end_s + down_s + 1, held_s=200_000) is None
    assert await outage_of(world, end_s - 1, held_s=2, elected_s=end_s - 5) is None


async def test_outage_of_the_routers_explains_only_the_losses_within_it(world: World) -> None:
    await world.round()
    world.store.time_ms += 23 * ROUND
    await world.round(routers=NEW_ROUTER)
    assert await outage_of(world, 15) == await outage_of(world, 130, held_s=30) == ("service", 10, 250)
    assert [await outage_of(world, 9), await outage_of(world, 251), await outage_of(world, 249, held_s=2)] == [None] * 3


@pytest.mark.parametrize(
    ("serving_s", "changes", "end_s"),
    [
        pytest.param(-60, {}, None, id="stalled duty or clock step"),
        pytest.param(-60, {"pids": NEW_PIDS}, None, id="history off and on"),
        pytest.param(100, {"courier": "y", "routers": {"x": "r:1", "y": "r:2"}}, None, id="new courier"),
        pytest.param(245, {}, 250, id="hung routers"),
        pytest.param(251, {}, 251, id="return just before the observation"),
        pytest.param(245, {"courier": "y", "routers": {"x": "r:1", "y": "r:2"}, "pids": NEW_PIDS}, 250, id="no nodes"),
        pytest.param(60, {"courier": "y", "routers": NEW_ROUTER}, 88, id="recorder that returns late"),
    ],
)
async def test_unobserved_time_is_an_outage_only_while_no_router_served(
    world: World, serving_s: int, changes: dict[str, Any], end_s: int | None
) -> None:
    zero_ms = world.store.time_ms
    await world.round(courier="x")
    world.store.time_ms += 23 * ROUND
    await world.round(serving_ms=zero_ms + 1000 * serving_s, **changes)
    assert await outage_of(world, 50) == (end_s and ("service", 10, end_s))
    assert (await outage_of(world, 200) is not None) == (end_s in (250, 251))


async def test_short_outage_of_all_nodes_explains_a_loss(world: World) -> None:
    await world.round(courier="x")
    world.store.time_ms += ROUND
    await world.round(serving_ms=world.store.time_ms + ROUND // 2, pids=NEW_PIDS)
    assert await outage_of(world, 35) == ("service", 10, 30)


async def test_groups_that_return_after_the_routers_extend_the_outage(world: World) -> None:
    await world.round()
    world.store.time_ms += 5 * ROUND
    await world.round(*leaderless(1), pids={}, routers=NEW_ROUTER)
    await world.round(pids=NEW_PIDS)
    assert await outage_of(world, 145) == ("service", 10, 80)


async def test_each_group_has_its_own_outage(world: World) -> None:
    await world.round()
    for groups in [range(1, 200), range(2, 201), [2], [2], [2], [2]]:
        await world.round(*leaderless(*groups))
    assert await outage_of(world, 75, group=2) == ("group", 20, None)
    await world.round()
    found = [await outage_of(world, 35, group=group) for group in (1, 199, 200, 201)]
    assert found == [("group", 20, 30), ("group", 20, 40), ("group", 30, 40), None]
    assert [await outage_of(world, 85, group=group) for group in (1, 2)] == [None, ("group", 20, 80)]


async def test_outage_of_a_group_explains_a_grant_from_just_before_it_but_none_from_after_it(world: World) -> None:
    await world.round()
    for _ in range(3):
        await world.round(*leaderless(1))
    await world.round()
    # The group returned at 52 s, just before the observation that is dated 50 s. Its clock had stood still.
    assert await outage_of(world, 62, held_s=10) == ("group", 20, 50)
    assert await outage_of(world, 62, held_s=10, elected_s=51) is None
    assert await outage_of(world, 66, held_s=10) is None


async def test_faults_of_a_node_a_router_or_the_meta_group_explain_no_loss(world: World) -> None:
    await world.round(routers={"x": "r:1", "z": "r:2"})
    await world.round(DOWN, NO_META, Finding("router", "router r:1 does not respond"), routers={"z": "r:2"})
    world.store.time_ms += ROUND
    await world.round(routers={"y": "r:1", "z": "r:2"})
    await world.round(routers={"v": "r:1", "w": "r:2"})
    assert [await outage_of(world, at_s) for at_s in range(5, 70, 5)] == [None] * 13


async def test_flapping_group_keeps_its_latest_outages_apart(world: World) -> None:
    for _ in range(DOWNTIMES_MAX + 10):
        for findings in (leaderless(1), [], [], []):
            await world.round(*findings)
    assert [await outage_of(world, at_s) for at_s in (2025, 2035)] == [("group", 2010, 2020), None]
    assert await outage_of(world, 265) is None


@pytest.mark.parametrize(
    ("reason", "detail", "expected"),
    [
        ("expired", "", True),
        ("expired", "the lease could not be renewed in time", True),
        ("expired", "it was held for its max_duration of 5 s", False),
        ("forced", "", False),
    ],
)
def test_only_a_missing_renewal_can_be_due_to_an_outage(reason: str, detail: str, expected: bool) -> None:
    assert is_unrenewed(Incident(reason, 1, Party(), 1, detail)) == expected
