"""A run of ``loadtests.bulk`` on tiny inputs, and the README's table that is made from it."""

from __future__ import annotations

import sys
from pathlib import Path

import msgspec
import pytest

from loadtests.bulk.__main__ import main
from loadtests.harness.tables import RECORD_VARIABLE, Recorded
from loadtests.measure import pages
from loadtests.measure.results import Result, Results
from tests.support.optional import needs


@needs("etcd")
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the CPU time of other processes")
@pytest.mark.long
@pytest.mark.usefixtures("cold")
def test_short_run_survives_a_killed_leader_and_fills_the_readme(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr("loadtests.bulk.__main__.BALANCED_S", 0)
    monkeypatch.setattr("loadtests.bulk.runs.DOWN_S", 0)
    monkeypatch.setenv(RECORD_VARIABLE, str(tmp_path / "record"))
    main(["--operations", "40000", "--samples", "1", "--seconds", "0.2"])
    long, samples = msgspec.json.Decoder(Recorded).decode_lines((tmp_path / "record").read_bytes())
    assert long.numbers("operations")[0] >= 40_000
    assert [row[-1] for row in long.rows] == ["0", "not checked"]
    assert samples.numbers("names per call") == [1024, 128, 128]
    results = Results(Results.load().setup, {"bulk": Result("", 0, [long, samples])})
    assert "| Holdfast | 1,024 | 40," in pages.page_with("<!-- results: bulk-speed -->\n<!-- end -->", results)
