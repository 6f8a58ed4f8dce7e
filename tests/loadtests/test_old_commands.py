"""The ``python -m`` commands of earlier releases still work after their modules have moved or were replaced."""

import subprocess
import sys

import pytest


@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "option"),
    [
        ("loadtests.extent", "expiring"),
        ("loadtests.http_cost", "--connections"),
        ("loadtests.compare.http_cost", "--batches"),
        ("loadtests.compare.resp_cost", "--repetitions"),
    ],
)
def test_old_command_runs_the_moved_module(command, option):
    done = subprocess.run(
        [sys.executable, "-m", command, "--help"], capture_output=True, text=True, timeout=60, check=True
    )
    assert option in done.stdout
