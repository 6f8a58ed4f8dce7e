"""Programs written for the first release can still import its modules by their old names."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast._util.extensions import PURE_VARIABLE
from tests.support.sampling import mostly_long

MODULES = Path(__file__).with_name("modules.txt")
"""The list of all modules in the first release."""


@pytest.mark.parametrize("pure", mostly_long(["", "1"]))
def test_every_module_of_the_first_release_can_be_imported(pure: str) -> None:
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
    environment = {**os.environ, PURE_VARIABLE: pure}
    run = [sys.executable, "-c", program]
    subprocess.run(run, input=MODULES.read_bytes(), env=environment, timeout=60, check=True)


def test_old_module_name_is_alias_of_renamed_module() -> None:
    program = """
import holdfast_shard.logs
import holdfast.servers.logs
assert holdfast_shard.logs is holdfast.servers.logs
assert holdfast.servers.logs.__name__ == holdfast.servers.logs.__spec__.name == "holdfast.servers.logs"
"""
    subprocess.run([sys.executable, "-c", program], timeout=60, check=True)
