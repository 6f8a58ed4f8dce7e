"""A recorder sums the counts of all tenants, in pages."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.history import Point
from holdfast_common.protocol.tenants import OPERATOR
from holdfast_shard.recorder import queries

from .store import ROUND_MS, START_MS, Refused, Store, admitted


def test_counts_of_all_writers_are_summed_by_tenant_and_by_step(tmp_path: Path) -> None:
    store = Store(tmp_path)
    store.report(1, {OPERATOR: Point({"admitted": 100}), 1: Point({"admitted": 1}), 2: Point({"refused.rate": 2})})
    store.restart()
    store.report(2, {1: Point({"admitted": 4, "lost.expired": 1})})
    for step_ms, expected_ms, steps in ((0, ROUND_MS, [1, 4]), (30_000, 300_000, [5]), (720_000, 3_600_000, [5])):
        series = store.series(all_tenants=True, step_ms=step_ms)
        assert series.tenants == [((1, 5), {"admitted": 5, "lost.expired": 1}), ((2, 5), {"refused.rate": 2})]
        assert (series.step_ms, [step.point.counts["admitted"] for step in series.steps]) == (expected_ms, steps)
    assert store.series().tenants is None


@pytest.mark.parametrize(("limit", "next_ms"), [(2, START_MS + 2 * ROUND_MS), (3, 0)])
def test_page_ends_at_its_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: int, next_ms: int) -> None:
    monkeypatch.setattr(queries, "PAGE_POINTS", limit)
    store = Store(tmp_path)
    for number in (1, 2, 3):
        store.report(number, admitted(1))
    series = store.series(all_tenants=True)
    assert (series.tenants, series.next_ms) == ([((1, 5), {"admitted": limit})], next_ms)


def test_changed_point_is_not_summed(tmp_path: Path) -> None:
    store = Store(tmp_path)
    store.report(1, admitted(1))
    store.restart()
    with closing(sqlite3.connect(tmp_path / "history.sqlite")) as db, db:
        db.execute("UPDATE points SET body = ?", (encode(Point({"admitted": 9})),))
    with pytest.raises(Refused, match="damaged"):
        store.series(all_tenants=True)
