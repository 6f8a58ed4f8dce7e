"""The comparison of two builds with ``loadtests.pairs``."""

import math
import subprocess
import sys

import pytest

from loadtests.harness.spread import interval
from loadtests.pairs import CPU, Side, Turn, figures, one_round

SOURCES = "clientsdk:infra:router:shard"


def test_confidence_interval_uses_the_t_distribution_around_the_geometric_mean():
    ratio, low, high = interval([math.exp(x) for x in (-1, 0, 1, 2, 3)])
    half = 2.776 * math.sqrt(2.5 / 5)
    assert list(map(math.log, (ratio, low, high))) == pytest.approx([1, 1 - half, 1 + half], abs=0.005)


def test_path_without_a_build_is_rejected(tmp_path):
    command = [sys.executable, "-m", "loadtests.pairs", SOURCES, str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 2
    assert f"{tmp_path} has no package holdfast" in done.stderr


@pytest.mark.long
def test_round_returns_every_result_for_both_builds():
    found = one_round([Side(SOURCES), Side(SOURCES)], [2], 1)
    assert len(found) == 7
    assert all(len(values) == 2 and min(values) > 0 for values in found.values())


@pytest.mark.long
@pytest.mark.soak
def test_only_the_build_with_telemetry_exports_spans():
    found = one_round([Side(SOURCES, 0.5), Side(SOURCES, 0.5, telemetry=True, children=1e9)], [2], 12)
    assert found[2, "traced in the SDK, per 10,000 operations"] == [0, pytest.approx(5000, rel=0.1)]
    off, on = found[2, "traced in servers, per second"]
    assert off == 0 < on


def test_cost_of_a_metrics_export_is_added_once_per_minute():
    assert figures([Turn(30, [1, 2, 3], [0.1] * 1000)], export_s=2)[CPU] == 7000
