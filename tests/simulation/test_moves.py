"""Short plans in which nodes change their addresses. A run fails unless every router reaches every group afterwards."""

from __future__ import annotations

import pytest

from holdfast_common.protocol.levels import NEWEST, OLDEST
from tests.simulation.plan import Client, Fault, Plan, Step
from tests.simulation.run import run


def _check(*faults: Fault, level: int = NEWEST) -> None:
    client = Client(True, ((Step("hold", "a", think=1.0, number=1),),))
    plan = Plan(1, groups=1, routers=1, clients=(client,), faults=faults, level=level)
    assert run(plan).violation == ""


@pytest.mark.long
@pytest.mark.parametrize("level", [OLDEST, NEWEST])
def test_cluster_recovers_from_a_power_failure_after_every_node_has_moved(level: int) -> None:
    moves = (Fault(1.0 + 1.5 * node, "move_node", node) for node in range(3))
    _check(*moves, Fault(6.0, "power_all"), level=level)


def test_majority_that_moves_at_once_is_found_by_the_highest_node_and_a_new_router() -> None:
    _check(Fault(1.0, "move_node", 0), Fault(1.0, "move_node", 1), Fault(1.0, "kill_router"))


@pytest.mark.parametrize("amount", [0.7, 0.9], ids=["damaged", "lost"])
def test_node_without_its_file_and_with_a_slow_clock_is_found_after_a_second_move(amount: float) -> None:
    _check(Fault(1.0, "move_node"), Fault(2.5, "wall_clock", 0, 1), Fault(2.6, "move_node", 0, 6, amount=amount))
