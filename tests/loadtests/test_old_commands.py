"""The ``python -m`` commands of release 0.4.0 still work after their modules have moved."""

import subprocess
import sys

import pytest


@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "option"), [("loadtests.extent", "expiring"), ("loadtests.http_cost", "--connections")]
)
def test_old_command_runs_the_moved_module(command, option):
    done = subprocess.run(
        [sys.executable, "-m", command, "--help"], capture_output=True, text=True, timeout=60, check=True
    )
    assert option in done.stdout
