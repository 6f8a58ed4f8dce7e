"""The two ways in which a group's level rises: its leader's raise to the serving level, and the operator's upgrade."""

from __future__ import annotations

import random
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from unittest import mock

import msgspec

from holdfast_common.protocol import changes
from holdfast_common.protocol.admin.cluster import SetCluster
from holdfast_common.protocol.errors import Unavailable
from holdfast_common.protocol.levels import NEWEST
from holdfast_router.admin import cluster
from holdfast_router.meta.upgrade import Upgrade
from tests.simulation.change_plans import BLOWS
from tests.simulation.plan import Ambush, Plan

RAISED_FIRST = "a group serves only after its raise"
RAISE_PROPOSED = "raise proposed"
"""The moment at which a leader appends an entry to a group that is below the serving level."""
VICTIMS = ("leader", "leader", "subject", "all")
"""The nodes that an ambush can hit. The subject is a follower, which then misses the raise."""


def with_interrupted_raise(plan: Plan) -> Plan:
    """Add faults that wait for a raise, which would otherwise be over before the first fault."""
    chance = random.Random(f"{plan.seed}/raise")
    ambushes = (
        Ambush(RAISE_PROPOSED, chance.choice(VICTIMS), chance.choice(BLOWS), skips, round(chance.random(), 3))
        for skips in chance.sample(range(4), 2)
    )
    return replace(plan, ambushes=(*plan.ambushes, *ambushes))


@contextmanager
def serving_below_newest() -> Iterator[None]:
    """Act as a release that has added a level, because the operator's upgrade has nothing to do in any other."""
    with ExitStack() as patches:
        for name, module in list(sys.modules.items()):
            if name.startswith(("holdfast", "tests.simulation")) and "SERVING_LEVEL" in vars(module):
                patches.enter_context(mock.patch.object(module, "SERVING_LEVEL", NEWEST - 1))
        yield


@contextmanager
def interrupted_upgrades(may_raise: Callable[[int], bool]) -> Iterator[None]:
    """Make an upgrade fail at each group that it may not raise yet."""
    raise_level = Upgrade._raise_level

    async def raise_or_fail(upgrade: Upgrade, group: int) -> None:
        if not may_raise(group):
            raise Unavailable(f"the upgrade is interrupted before group {group}")
        await raise_level(upgrade, group)

    with mock.patch.object(Upgrade, "_raise_level", raise_or_fail):
        yield


@contextmanager
def ending_old_claims() -> Iterator[None]:
    """Log ``end_old_claims`` with each change of groups, as routers up to 0.12.0 could."""
    validated = cluster._validated_change

    def with_flag(request: SetCluster) -> changes.SetCluster:
        change = validated(request)
        return change if change.groups is None else msgspec.structs.replace(change, end_old_claims=True)

    with mock.patch.object(cluster, "_validated_change", with_flag):
        yield
