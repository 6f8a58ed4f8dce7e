"""pytest runs the edited tests and those named by id, and an empty run passes unless an argument is mistyped."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys

import pytest

from . import only_edited

pytestmark = pytest.mark.long

TESTS = """
import pytest

def test_edited(): pass

@pytest.mark.parametrize("value", [0, 1])
def test_same(value): pass

class TestGroup:
    def test_same(self): pass
"""
EDITED = {
    "a/test_a.py::test_edited": True,
    "a/test_a.py::test_same": False,
    "a/test_a.py::TestGroup::test_same": False,
    "b/test_broken.py::test_same": False,
    "b/test_c.py::test_same": False,
}


@pytest.mark.parametrize(
    ("options", "code", "output"),
    [
        ("", 0, "1 passed, 3 deselected"),
        ("-n 2 a b/test_broken.py", 0, "1 passed"),
        ("b", 0, "Nothing to run"),
        ("b/test_broken.py", 0, "Nothing to run"),
        ("-n 2 b/test_broken.py", 0, "Nothing to run"),
        ("a/test_a.py::test_same[1] a/test_a.py::TestGroup ./b/test_c.py::test_same", 0, "3 passed"),
        ("-n 2 b/test_c.py::test_same", 0, "1 passed"),
        ("-n 2 b/test_c.py::test_typo", 5, "No test has that id"),
        ("-n 2 a typo", 4, "must exist in the release, got typo"),
        ("-k typo", 5, "No edited test matches -k"),
    ],
)
def test_run_has_only_edited_and_named_tests(tmp_path, options, code, output):
    shutil.copy(only_edited.__file__, tmp_path)
    files = {
        only_edited.LIST.name: json.dumps(EDITED),
        "pytest.ini": "[pytest]\ntestpaths = a b",
        "a/test_a.py": TESTS,
        "b/test_broken.py": "raise ImportError",
        "b/test_c.py": "def test_same(): pass",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    command = [sys.executable, "-m", "pytest", "-p", "xdist.plugin", "-p", "only_edited", *options.split()]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert output in done.stdout + done.stderr
    assert done.returncode == code
