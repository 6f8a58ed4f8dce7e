"""Tests for ``python -m loadtests.distance``."""

from __future__ import annotations

import pytest

from loadtests.distance.__main__ import Report, measure, parse_options
from loadtests.distance.latency import Latency
from loadtests.distance.snapshot import Transfer, measure_transfer
from loadtests.harness.tables import Recorded


@pytest.mark.parametrize(("excess", "missed"), [(0, 0), (1, 3)])
def test_report_lists_only_the_aims_that_holdfast_misses(excess: int, missed: int) -> None:
    report = Report()
    for service in ("Holdfast", "etcd"):
        report.add_latency(150, service, "client", Latency(150, 187.5 + excess, 300))
        report.add_elections(150, service, [0.5, 3.0 + excess])
    report.add_transfer(30, Transfer(100, 120 + excess, 1.0))
    assert len(report.missed) == missed


@pytest.mark.long
@pytest.mark.timeout(300)
async def test_snapshot_crosses_a_narrow_link_between_real_nodes_once() -> None:
    transfer = await measure_transfer(150, locks=2000)
    assert 2e6 < transfer.size_bytes < transfer.sent_bytes < 1.2 * transfer.size_bytes


@pytest.mark.soak
@pytest.mark.long
@pytest.mark.timeout(300)
async def test_short_run_crosses_the_distance_in_every_measurement() -> None:
    options = parse_options(["--without-etcd", "--round-trips=30", "--seconds=0.2", "--kills=1", "--locks=500"])
    report = await measure(options)
    assert min(Recorded.of(report.acquires).numbers("alone: ms")) >= 30
    assert min(Recorded.of(report.elections).numbers("median ms")) >= 60
    assert min(Recorded.of(report.snapshots).numbers("sent / size")) >= 1
