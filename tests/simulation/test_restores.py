"""A restore in the simulator, under each of the circumstances that one of its guards is for."""

from __future__ import annotations

import pytest

from holdfast.protocol.levels import COORDINATING, NEWEST, OLDEST
from tests.simulation.plan import Plan
from tests.simulation.restores import DAY_S, Circumstances, Disaster
from tests.simulation.run import KEY, Run


def _check(how: Circumstances, *, level: int = NEWEST, old_nodes_ahead_s: float = 0.0) -> None:
    run = Run(Plan(1, groups=2, routers=1, clients=(), faults=(), level=level, upgrades=False))
    try:
        with run.simulated():
            for machine in run.nodes:
                machine.set_wall(old_nodes_ahead_s)
            for machine in (*run.nodes, *run.routers):
                machine.start()
            run.world.run(2.0)
            Disaster(run.logs, run.nodes, run.routers, KEY, how).check()
    finally:
        run.world.dispose()


def test_restore_with_slow_clocks_repeats_no_holder_token_or_job_and_loses_no_offer() -> None:
    _check(Circumstances(restorer_ahead_s=-55, nodes_ahead_s=-DAY_S, loses_disk=True))


@pytest.mark.long
def test_tokens_rise_although_the_old_cluster_had_clocks_that_were_ahead() -> None:
    _check(Circumstances(), old_nodes_ahead_s=DAY_S)


@pytest.mark.long
def test_restored_cluster_stays_closed_through_a_power_failure() -> None:
    _check(Circumstances(fault="power_all"))


@pytest.mark.long
@pytest.mark.parametrize("level", [OLDEST, COORDINATING])
def test_backup_of_an_older_level_is_restored_and_later_jobs_rerun_on_request(level: int) -> None:
    _check(Circumstances(rerun_windows=True), level=level)
