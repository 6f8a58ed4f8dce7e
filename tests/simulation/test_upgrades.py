"""Short plans in which a cluster raises itself to the serving level, or is upgraded by its operator."""

from __future__ import annotations

import pytest

from holdfast_common.protocol.levels import NEWEST, OLDEST, SERVING_LEVEL
from tests.simulation.plan import Ambush, Client, Fault, Plan, Step
from tests.simulation.run import Run
from tests.simulation.upgrades import RAISE_PROPOSED

_WORKER = Client(True, ((Step("hold", "a", think=0.2), Step("look", "a")) * 5,))


def _check(level: int, *states: str, **shape) -> set[int]:
    """Run a cluster that starts at ``level``, and return the levels at which its replicas end."""
    run = Run(Plan(1, 2, 1, (_WORKER,), **{"faults": (), "level": level, "lasts_s": 3.0, **shape}))
    try:
        verdict = run.judge()
        assert verdict.violation == ""
        assert [state for state in ("granted", *states) if not verdict.counts[f"state: {state}"]] == []
        return {machine.level for each in run.nodes for machine in each.node.engine.machines.values()}
    finally:
        run.world.dispose()


@pytest.mark.parametrize("level", [OLDEST, SERVING_LEVEL - 1])
def test_cluster_raises_itself_before_it_serves(level: int) -> None:
    assert _check(level, RAISE_PROPOSED) == {SERVING_LEVEL}


@pytest.mark.parametrize(
    ("victim", "how"), [("leader", "isolate_node"), ("subject", "kill_node"), ("all", "power_node")]
)
def test_interrupted_raise_reaches_every_replica(victim: str, how: str) -> None:
    ambushes = (Ambush(RAISE_PROPOSED, victim, how, seconds=1.5),)
    assert _check(OLDEST, f"ambush: {RAISE_PROPOSED}", ambushes=ambushes) == {SERVING_LEVEL}


def test_upgrade_finishes_after_a_node_has_returned() -> None:
    faults = (Fault(0.9, "power_node", seconds=8.0),)
    assert _check(NEWEST - 1, "upgraded", faults=faults, upgrades=True) == {NEWEST}
