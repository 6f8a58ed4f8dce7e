"""Programs written for release 0.4.0 can still import its classes and functions from the modules that had them."""

from __future__ import annotations

import subprocess
import sys
from importlib import import_module
from pathlib import Path

RECORDED = Path(__file__).with_name("names_0_4_0.txt")
"""One line for each module of 0.4.0, with the public classes and functions that the module defined."""

REMOVED_INTERNALS = {
    "holdfast.agent.blocking.AgentConnection",
    "holdfast.agent.hold.LinkOfHolds",
    "holdfast.exit_handlers.exit_on_sigterm",
    "holdfast_router.console.activity.Sample",
    "holdfast_router.http.application.Paths",
}
"""Undocumented names that only the packages themselves could use, and that their old modules no longer have."""


def test_classes_and_functions_of_0_4_0_are_importable_from_their_old_modules():
    missing = set()
    for line in RECORDED.read_text().splitlines():
        path, _, names = line.partition(":")
        module = import_module(path)
        missing |= {f"{path}.{name}" for name in names.split() if not hasattr(module, name)}
    assert missing == REMOVED_INTERNALS


def test_old_modules_are_attributes_of_the_package_without_their_own_import():
    program = """
import holdfast
assert holdfast.client.Client is holdfast.Client
assert holdfast.info.LockInfo is holdfast.LockInfo
assert holdfast.lock.Lock is holdfast.Lock
assert holdfast.recipes.claims.Claim is holdfast.Claim
assert holdfast.recipes.once.Once is holdfast.Once
assert holdfast.session.Session is holdfast.Session
assert holdfast.signals.Signal is holdfast.Signal
holdfast.lock_per_task.Shared, holdfast.watch.Watching
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
