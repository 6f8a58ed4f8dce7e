"""A slice of the zone check. ``make zones`` runs all its faults."""

from __future__ import annotations

from pathlib import Path

import pytest

from .zones import check_zones

SLICE = ("zone-a/servers", "restart-nodes")


@pytest.mark.long
@pytest.mark.timeout(600)
def test_holders_keep_their_locks_through_a_zone_cut_and_a_rolling_restart(tmp_path: Path) -> None:
    results = check_zones(tmp_path / "cluster", SLICE, round_trip_ms=30, megabits=20)
    for name in SLICE:
        assert results[name].violations == []
        assert results[name].kept or results[name].starved, name
