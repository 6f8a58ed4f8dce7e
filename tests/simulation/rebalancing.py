"""Counts the moves of SDKs and agents between healthy routers, and makes them frequent in some plans."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace
from unittest import mock

from holdfast._transport import dialing, handover
from holdfast._transport.dialing import Attempt, DialPlan
from tests.simulation.plan import Plan
from tests.simulation.world import World


def with_rebalancing(plan: Plan) -> Plan:
    return replace(plan, rebalance_s=4.0 if plan.lasts_s else 1.0)


@contextlib.contextmanager
def rebalancing(world: World, interval_s: float) -> Iterator[None]:
    """With an ``interval_s``, make clients dial a random router that often, as if all were behind a balancer."""
    start_rebalance, on_connected = DialPlan.start_rebalance, DialPlan.on_connected
    chance = world.stream("rebalancing")

    def start_anywhere(plan: DialPlan, now_s: float) -> Attempt | None:
        if attempt := start_rebalance(plan, now_s):
            attempt.host = chance.choice(plan.hosts)
        return attempt

    def count(plan: DialPlan, attempt: Attempt, now_s: float) -> None:
        if attempt.is_rebalance:
            world.count("state: moved between healthy routers")
        on_connected(plan, attempt, now_s)

    with contextlib.ExitStack() as patches:
        patches.enter_context(mock.patch.object(DialPlan, "on_connected", count))
        if interval_s:
            patches.enter_context(mock.patch.object(DialPlan, "start_rebalance", start_anywhere))
            patches.enter_context(mock.patch.multiple(dialing, REBALANCE_S=interval_s, REBALANCE_S_MAX=interval_s))
            # The clients still time both routers, but also move to a distant one.
            patches.enter_context(mock.patch.object(handover, "SLOWER_FACTOR", 1e6))
        yield
