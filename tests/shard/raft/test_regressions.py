"""Runs the scenario for each audited PySyncObj defect, both with its fix and with the fix disabled."""

from __future__ import annotations

import pytest

from holdfast_shard.raft import ReplicaHalted
from tests.shard.raft.regressions import ROWS, Row


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.name)
def test_defect_scenario_passes_with_fix(row: Row) -> None:
    row.scenario()


@pytest.mark.seeds_bugs
@pytest.mark.parametrize("row", [row for row in ROWS if row.disable], ids=lambda row: row.name)
def test_defect_scenario_fails_without_fix(row: Row, monkeypatch: pytest.MonkeyPatch) -> None:
    assert row.disable is not None
    row.disable(monkeypatch)
    with pytest.raises((AssertionError, ReplicaHalted)):
        row.scenario()
