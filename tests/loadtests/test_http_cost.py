"""A short run of ``loadtests.compare.http_cost``, and the ratios in its tables."""

from __future__ import annotations

import sys
from pathlib import Path

import msgspec
import pytest

from loadtests.compare import http_cost
from loadtests.compare.http_cost import BARE, BATCHED, HTTP, SDK, Measured

OPTIONS = "--connections 2 --batches 1 --repetitions 2 --seconds 0.2"


@pytest.mark.usefixtures("cold")
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the CPU time of other processes")
@pytest.mark.long
def test_each_round_measures_a_bare_endpoint_as_well_as_http_batches_and_the_sdk(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    kept = tmp_path / "kept" / "http-cost.json"
    http_cost.main([*OPTIONS.split(), "--json", str(kept)])
    shown = capsys.readouterr().out
    rounds = msgspec.json.decode(kept.read_bytes(), type=list[list[Measured]])
    asked = [(one.what, one.at_once) for one in rounds[0]]
    assert asked == [(BARE, 2), (HTTP, 2), (SDK, 2), (BATCHED, 1), (SDK, 100)]
    assert [(one.what, one.at_once) for one in rounds[1]] == asked
    assert all(one.operations_per_s > 0 and one.total_us > 0 for some in rounds for one in some)
    assert "bare/router" in shown
    assert "/v1/batch of 100" in shown


def test_http_ratios_are_taken_within_each_round() -> None:
    """The ratio of the medians would be 50 / 500 = 10 %, but those medians come from different rounds."""
    rounds = [
        [Measured(BARE, 1, bare, 10, 0, 5), Measured(HTTP, 1, http, 20, 0, 5), Measured(SDK, 1, 1, 1, 1, 1)]
        for bare, http in ((1000, 10), (500, 100), (200, 50))
    ]
    cells = [list(column.cells) for column in http_cost.one_by_one_table(rounds, [1]).columns]
    assert cells[:4] == [["1"], ["500"], ["50"], ["20 %"]]
    assert cells[6] == ["50 %"], "the bare server's CPU time divided by the router's"
