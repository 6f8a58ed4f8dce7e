"""The command's replays, and fixed seeds with a real node."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.support.sources import ROOT

from .search import BATCH

pytestmark = pytest.mark.long


def output_of(*options: str, **environment: str) -> str:
    command = [sys.executable, "-m", "tests.sdk.schedules", *options]
    done = subprocess.run(command, cwd=ROOT, env=os.environ | environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_seeds_have_the_same_traces_in_a_process_that_starts_later() -> None:
    def traces(first: int) -> list[str]:
        output = output_of("--traces", f"--first={first}", f"--count={BATCH + 22 - first}", PYTHONHASHSEED=str(first))
        return [part[part.index("seed ") :] for part in output.split("\n\n")[:-1]]

    whole, later = traces(BATCH - 1), traces(BATCH + 2)
    assert len(later) == 2 * 20
    assert "".join(later).count("is held up") > 20
    assert [trace for trace in later if trace not in whole] == []


@pytest.mark.parametrize(("mode", "count"), [("real", 25), ("greenlets", 20)])
def test_programs_with_a_real_node_pass_all_checks(mode: str, count: int) -> None:
    assert f"0 of {count} programs failed" in output_of(f"--mode={mode}", f"--count={count}")
