"""CI repeats only recognised timeouts of real-time tests, once, and prints their first failure."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.sources import ROOT

from .repeat import FILES_MAX, repeat

CONFTEST = """
import timeouts
timeouts.LIMIT_S_MIN = 0.05

def pytest_addoption(parser):
    parser.addoption("--no-skips", action="store_true")

def pytest_runtest_logreport(report):
    if getattr(report, "may_repeat", False):
        print(f"<{report.nodeid}>")
"""
HEADER = """
import asyncio, os, subprocess, pytest
from tests.support.polling import until, wait_until

def late():
    wait_until(bool, "the page", 0.05)

def wrong():
    assert False, "waited 20 s for the page"
"""
FIRST_TIME = "os.path.exists(__file__ + '.ran') or (os.mkdir(__file__ + '.ran'), late())"
REPEATED = {
    "wait_until": "late()",
    "loss_in_its_name": "wait_until(bool, 'the lock to be free', 0.05)",
    "until": "asyncio.run(until(bool, 0.05))",
    "process": "subprocess.run(['sleep', '60'], timeout=0.05, capture_output=True)",
    "cluster": "from holdfast.cluster import LocalCluster; LocalCluster().start(0)",
}
NOT_REPEATED = {
    "assertion": "wrong()",
    "assertion_in_condition": "wait_until(wrong, 'the page', 0.05)",
    "other_timeout": "raise TimeoutError",
    "short_bound": "wait_until(bool, 'the page', 0.01)",
    "simulated_clock": "raise subprocess.TimeoutExpired('program', 3600)",
    "cleanup": "try: wrong()\n    finally: late()",
    "crash_in_output": "print('Fatal Python error'); late()",
    "crash_in_log": "(tmp_path / 'node.log').write_text('Traceback (most recent call last):'); late()",
}


class Project:
    def __init__(self, root: Path) -> None:
        self.root, self.records = root, root / "records"
        self.records.mkdir()
        (root / "tests/support").mkdir(parents=True)
        (root / "tests/__init__.py").touch()
        shutil.copy(ROOT / "tests/support/polling.py", root / "tests/support")
        shutil.copy(ROOT / "tests/ci/timeouts.py", root)
        (root / "conftest.py").write_text(CONFTEST)
        (root / "pytest.ini").write_text("[pytest]\naddopts = -p timeouts --import-mode=importlib --tb=short")

    def add(self, folder: str, markers: str = "", **bodies: str) -> None:
        file = self.root / "tests" / folder / "test_it.py"
        file.parent.mkdir(parents=True)
        tests = "".join(f"def test_{name}(tmp_path):\n    {body}\n" for name, body in bodies.items())
        file.write_text(HEADER + markers + tests)

    def run(self, *options: str, defers: bool = True) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "pytest", *options, *[f"--defer-timeouts={self.records}"] * defers]
        return subprocess.run(command, cwd=self.root, capture_output=True, text=True, timeout=100, check=False)


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Project:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_ADDOPTS", f"--basetemp={tmp_path / 'temporary'}")
    return Project(tmp_path)


def test_only_recognised_timeouts_may_be_repeated_and_any_other_failure_fails_the_run(project):
    project.add("router/console", **REPEATED, **NOT_REPEATED)
    done = project.run()
    assert re.findall(r"<(tests/.*)>", done.stdout) == [
        f"tests/router/console/test_it.py::test_{name}" for name in REPEATED
    ]
    assert (done.returncode, os.listdir(project.records)) == (1, [])


def test_folder_and_marker_decide_which_timeouts_may_be_repeated(project):
    timeouts = {"wait": "late()", "start": REPEATED["cluster"]}
    for folder in ("agent", "system/holders", "system/languages", "system/monitoring"):
        project.add(folder, **timeouts)
    project.add("system/isolation", "pytestmark = pytest.mark.guarantee\n", **timeouts)
    repeated = re.findall(r"<tests/(.*)/test_it.py::test_(.*)>", project.run().stdout)
    starts = [(folder, "start") for folder in ("agent", "system/isolation", "system/monitoring")]
    assert sorted(repeated) == [*starts, ("system/monitoring", "wait")]


def test_timeout_fails_without_the_option(project):
    project.add("router/console", page=FIRST_TIME)
    assert project.run(defers=False).returncode == 1


@pytest.mark.parametrize("body", ["os._exit(1)", "invalid syntax"])
def test_crashed_worker_or_broken_file_beside_a_timeout_fails_the_run(project, body):
    project.add("router/console", page="late()")
    project.add("cli", page=body)
    assert project.run("-p", "xdist.plugin", "-n1", "--continue-on-collection-errors").returncode == 1


def test_timeouts_in_three_files_pass_when_repeated_and_are_printed_last(project, capfd):
    for number in range(FILES_MAX):
        project.add(f"router/console/part{number}", page=FIRST_TIME, other="pass")
    assert project.run("-p", "xdist.plugin", "-n1").returncode == 0
    assert repeat(project.records) is None
    end = capfd.readouterr().out.partition(f"{FILES_MAX} passed")[2]
    assert end.count("AssertionError: waited 0.05 s for the page") == FILES_MAX


def test_timeouts_in_four_files_are_not_repeated(project, capfd):
    for number in range(FILES_MAX + 1):
        project.add(f"router/console/part{number}", page=FIRST_TIME)
    project.run()
    assert "at most 3 files, got 4" in repeat(project.records)
    assert "repeating" not in capfd.readouterr().out


def test_second_timeout_fails(project):
    project.add("router/console", page="late()")
    project.run()
    assert "failed again" in repeat(project.records)
