"""Short runs of ``python -m loadtests.elastic``, and the figures in its table."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from holdfast.cluster import LocalCluster, Shape
from loadtests.elastic import __main__ as elastic
from loadtests.elastic.cases import CASES
from loadtests.elastic.holders import Holders, HoldersFailed
from loadtests.elastic.stage import Stage
from loadtests.elastic.turns import Turn
from loadtests.harness.mixed_load import Cycle
from tests.system.released.checkout import LAST_RELEASE, check_out

IN_CI = ("replace", "replicas", "kill-target")


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "case", [pytest.param(name, marks=() if name in IN_CI else pytest.mark.soak) for name in CASES]
)
def test_change_under_load_fails_no_call_and_loses_no_lock(case, tmp_path, monkeypatch):
    monkeypatch.setattr("loadtests.elastic.cases.POOL_S_MAX", float("inf"))
    sdk = f"--sdk={check_out(LAST_RELEASE, tmp_path / 'released')}/clientsdk"
    assert elastic.main([case, "--marks", "100", "--rate", "5", "--rounds", "1", "--seconds", "0", sdk]) == 0


@pytest.mark.long
def test_holder_process_counts_its_locks_and_fails_the_measurement_if_it_cannot_acquire() -> None:
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        assert Holders(cluster, 150, ttl_s=60).release() == 150
        with pytest.raises(HoldersFailed):
            Holders(cluster, 10, ttl_s=0.001)


def test_row_counts_the_slowest_turn_and_the_cycles_in_moving_slots():
    turns, table = [Turn(second, 1.0) for second in range(8)], Mock()
    stage = Stage(Mock(), Mock(), 1, 0.0, changing={"grow": turns[::2]}, quiet=turns[1::2])
    moving = [Cycle(2.5, 0, 30.0)] * 20
    cycles = [*(Cycle(number / 100, 1, 2.0) for number in range(800)), *moving]
    elastic.add_rows(table, 100, stage, cycles, moving)
    table.add_row.assert_called_once_with(
        "grow", "100", "4", "420", "400", "1.0", "2.0", "30.0", "30.0", "20, up to 30.0 ms"
    )


def test_second_rate_runs_each_case_again_and_its_problems_fail_the_run(monkeypatch, capsys):
    run = Mock(side_effect=[[], [], [], ["held/1 was lost"]])
    monkeypatch.setattr(elastic, "run", run)
    assert elastic.main(["nodes", "groups", "--second-rate", "100"]) == 1
    assert [call.args[:2] for call in run.call_args_list] == [
        ("nodes", 20),
        ("groups", 20),
        ("nodes", 100),
        ("groups", 100),
    ]
    assert capsys.readouterr().err == "groups at rate 100: held/1 was lost\n"


@pytest.mark.parametrize("rate", ["0", "101"])
def test_second_rate_out_of_range_is_rejected(rate, capsys):
    with pytest.raises(SystemExit):
        elastic.main(["--second-rate", rate])
    assert f"--second-rate must be between 1 and 100, got {rate}" in capsys.readouterr().err


def test_rounds_continue_until_the_shortest_planned_change_has_its_time():
    stage = Stage(Mock(), Mock(), rounds_min=2, seconds_min=1.0, unplanned={"kill"})
    for _ in stage.rounds():
        for title, seconds in (("grow", 2.0), ("shrink", 0.25), ("kill", 0.125)):
            stage.changing.setdefault(title, []).append(Turn(0.0, seconds))
    assert len(stage.changing["shrink"]) == 4
