"""A run passes only if exactly the listed tests fail."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys

import pytest

from . import expected_failures

pytestmark = pytest.mark.long

TESTS = """
import pytest

@pytest.mark.parametrize("value", [0, 1])
def test_value(value):
    assert value

class TestGroup:
    def test_fails(self):
        assert False
"""
FAILING = ["test_a.py::test_value[0]", "test_a.py::TestGroup::test_fails", "test_b.py"]


@pytest.mark.parametrize(
    ("listed", "kind", "options", "code", "output"),
    [
        (FAILING, "internal", [], 0, "1 passed, 1 skipped, 2 xfailed"),
        (FAILING, "internal", ["test_a.py::test_value[1]"], 0, "1 passed in"),
        (FAILING[1:], "internal", [], 1, "FAILED test_a.py::test_value[0]"),
        (FAILING[:2], "internal", [], 2, "ERROR test_b.py"),
        ([*FAILING, "test_a.py::test_value"], "internal", [], 1, "XPASS(strict)"),
        ([*FAILING, "test_a.py"], "internal", [], 2, "test_a.py can be imported"),
        ([*FAILING, "test_a.py::test_value[2]"], "internal", [], 2, "test_value[2] matches no test"),
        ([*FAILING, "test_a.py::TestGroup::test_f"], "internal", [], 2, "test_f matches no test"),
        ([*FAILING, "test_c.py::test_value"], "internal", [], 4, "test_c.py::test_value matches no test"),
        (FAILING, "inconvenient", [], 4, "a kind in"),
    ],
)
def test_run_passes_only_with_exact_list(tmp_path, listed, kind, options, code, output):
    shutil.copy(expected_failures.__file__, tmp_path)
    (tmp_path / expected_failures.LIST.name).write_text(f"[['1.0']]\nkind = '{kind}'\nreason = 'r'\ntests = {listed}")
    (tmp_path / "pytest.ini").write_text("[pytest]\ntestpaths = .")
    (tmp_path / "test_a.py").write_text(TESTS)
    (tmp_path / "test_b.py").write_text("from os import removed_name")
    command = [sys.executable, "-m", "pytest", "-p", "expected_failures", "--release=1.0", *options]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert output in done.stdout + done.stderr
    assert done.returncode == code
