"""Programs written for a release can still import its modules by their old paths."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from holdfast_common.extensions import PACKAGES, PURE_VARIABLE
from holdfast_common.old_paths import current_path
from tests.support.sampling import mostly_long

MODULES = Path(__file__).with_name("modules.txt")
"""The modules of the releases up to 0.9.0. Later releases promise only the public modules of ``test_names.py``."""


@pytest.mark.parametrize("variant", mostly_long(["default", "pure", "locust"]))
def test_every_released_module_can_be_imported(variant: str) -> None:
    """Locust patches the threads and sockets of the process that imports it, so it gets a process of its own."""
    names = [
        name for name in MODULES.read_text().split() if name.startswith("holdfast.locust") == (variant == "locust")
    ]
    program = """
import importlib, sys
for name in sys.stdin.read().split():
    module = importlib.import_module(name)
    assert module is importlib.import_module(module.__spec__.name), name
    package, _, last = name.rpartition(".")
    if package:
        found = {}
        exec(f"from {package} import {last}", found)
        assert found[last] is module or callable(found[last]), name  # holdfast.connect, say
"""
    environment = {**os.environ, PURE_VARIABLE: "1" if variant == "pure" else ""}
    run = [sys.executable, "-c", program]
    subprocess.run(run, input=" ".join(names), text=True, env=environment, timeout=60, check=True)


def test_old_path_is_alias_of_moved_module() -> None:
    program = """
import holdfast_shard.logs
import holdfast_common.servers.logs
assert holdfast_shard.logs is holdfast_common.servers.logs
assert holdfast_shard.logs.__name__ == holdfast_shard.logs.__spec__.name == "holdfast_common.servers.logs"
"""
    subprocess.run([sys.executable, "-c", program], timeout=60, check=True)


def test_moved_program_runs_under_its_old_path() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "holdfast.bench.load"], input=b"", capture_output=True, timeout=60, check=False
    )
    assert b"holdfast_cli/bench/load.py" in done.stderr  # It has started, and found no job on its input.


def test_no_old_path_hides_a_current_module() -> None:
    for package in PACKAGES:
        folder = Path(import_module(package).__path__[0])
        for file in folder.rglob("*.py"):
            path = ".".join(file.relative_to(folder.parent).with_suffix("").parts).removesuffix(".__init__")
            assert current_path(path) == path
