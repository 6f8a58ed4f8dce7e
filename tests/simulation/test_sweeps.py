"""Random plans in which each node sweeps its files again and again, during all other faults."""

from __future__ import annotations

import pytest

from holdfast_shard.node import sweeps
from tests.simulation.kinds import make_plan
from tests.simulation.processes import NodeMachine
from tests.simulation.run import run


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 2])
def test_sweeps_violate_no_guarantee(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    swept: list[str] = []
    monkeypatch.setattr(NodeMachine, "sweep_period_s", 2.0)
    monkeypatch.setattr(sweeps, "CATCH_UP_S", 0.1)
    monkeypatch.setattr(sweeps.log, "info", lambda event, **_: swept.append(event))
    assert run(make_plan(seed, "locks")).violation == ""
    assert "swept the snapshots and the journal" in swept
