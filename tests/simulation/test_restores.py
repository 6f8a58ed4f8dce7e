"""A restore in the simulator, under each of the circumstances that one of its guards is for."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from holdfast_common.protocol.levels import NEWEST, OLDEST
from holdfast_common.protocol.messages import slot_owners
from tests.simulation.plan import Plan
from tests.simulation.restores import DAY_S, Circumstances, Disaster
from tests.simulation.run import KEY, Run


@contextmanager
def _running(level: int = NEWEST, old_nodes_ahead_s: float = 0.0) -> Iterator[Run]:
    run = Run(Plan(1, groups=2, routers=1, clients=(), faults=(), level=level))
    try:
        with run.simulated():
            for machine in run.nodes:
                machine.set_wall(old_nodes_ahead_s)
            for machine in (*run.nodes, *run.routers):
                machine.start()
            run.world.run(2.0)
            yield run
    finally:
        run.world.dispose()


def _check(how: Circumstances, *, level: int = NEWEST, old_nodes_ahead_s: float = 0.0) -> None:
    with _running(level, old_nodes_ahead_s) as run:
        Disaster(run.logs, run.nodes, run.routers, KEY, how).check()


def _newest(nodes, group: int):
    machines = [each.node.engine.machines[group] for each in nodes if group in each.node.engine.machines]
    return max(machines, key=lambda machine: machine.applied_index)


def test_restore_with_slow_clocks_repeats_no_holder_token_or_job_and_loses_no_offer() -> None:
    _check(Circumstances(restorer_ahead_s=-55, nodes_ahead_s=-DAY_S, loses_disk=True))


@pytest.mark.long
def test_restore_by_two_killed_inits_gives_one_cluster_and_no_second_holder() -> None:
    _check(Circumstances(by_init=True, has_keys=True))


@pytest.mark.long
def test_restore_gives_no_redis_key_a_second_holder() -> None:
    _check(Circumstances(has_keys=True))


@pytest.mark.long
def test_tokens_rise_although_the_old_cluster_had_clocks_that_were_ahead() -> None:
    _check(Circumstances(), old_nodes_ahead_s=DAY_S)


@pytest.mark.long
def test_restored_cluster_stays_closed_through_a_power_failure() -> None:
    _check(Circumstances(fault="power_all"))


@pytest.mark.long
def test_backup_of_a_raised_cluster_is_restored_and_later_jobs_rerun_on_request() -> None:
    _check(Circumstances(rerun_windows=True), level=OLDEST)


@pytest.mark.long
@pytest.mark.parametrize(("groups", "has_imported"), [(3, False), (1, True)], ids=["exported", "imported"])
def test_backup_from_the_middle_of_a_move_is_restored_and_the_change_goes_on(groups: int, has_imported: bool) -> None:
    with _running() as run:
        world = run.world

        def is_at_the_step() -> bool:
            move = _newest(run.nodes, 0).move
            if move is None or move.number < 30:
                return False
            done = [
                _newest(run.nodes, group).move_status().last.move == move.number for group in (move.source, move.target)
            ]
            return done == [True, has_imported]

        def begin_the_change() -> None:
            run.operator.start()
            run.operator.spawn(run.operator.insist({"type": "cluster.set", "groups": groups}), "setting the groups")
            assert world.run(world.now + 30, is_at_the_step)

        nodes = Disaster(run.logs, run.nodes, run.routers, KEY, Circumstances()).check(begin_the_change)

        def has_even_slots() -> bool:
            counts = Counter(slot_owners(_newest(nodes, 0).table))
            return len(counts) == groups and max(counts.values()) - min(counts.values()) <= 1

        assert any(world.run(world.now + 1) or has_even_slots() for _ in range(90))
