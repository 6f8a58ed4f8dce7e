"""The tutorial's commands and programs run as written, and print what the page shows."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.system.integration.examples import assert_shape

pytestmark = pytest.mark.long
PAGE = (Path(__file__).parents[4] / "docs" / "guide" / "tutorial.md").read_text()


def blocks(language):
    return re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)


@pytest.fixture
def run(settings, tmp_path):
    environment = {**settings, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{settings['PATH']}"}

    def run(*command):
        done = subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=50, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    return run


def test_lock_command_prints_the_token_of_the_holder(run):
    status, lock = blocks("sh")
    run("sh", "-c", status)
    output = run("sh", "-c", lock)
    assert_shape(blocks("text")[0], output)
    first_line, _, holder = output.partition("\n")
    assert first_line.removeprefix("I have token ") in holder


def test_workers_take_turns(run):
    output = run(sys.executable, "-c", blocks("python")[0])
    assert re.fullmatch(r"(worker (\d) starts\nworker \2 ends\n){2}", output)
    assert_shape(blocks("text")[1], output)


@pytest.mark.parametrize("number", [0, 1], ids=["unfenced", "fenced"])
def test_late_write_has_the_result_that_the_page_shows(run, number):
    assert run(sys.executable, "-c", blocks("python")[number + 1]) == blocks("text")[number + 2]
