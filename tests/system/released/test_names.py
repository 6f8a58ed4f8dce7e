"""Programs written for a release can still import its classes and functions from the modules that had them."""

from __future__ import annotations

import subprocess
import sys
from importlib import import_module

import pytest

from .record_names import file_of

REMOVED_INTERNALS = {
    "holdfast.agent.blocking.AgentConnection",
    "holdfast.agent.hold.LinkOfHolds",
    "holdfast.exit_handlers.exit_on_sigterm",
    "holdfast_router.console.activity.Sample",
    "holdfast_router.http.application.Paths",
}
"""Undocumented names of 0.4.0 that only its packages could use, and that their old modules no longer have."""


@pytest.mark.parametrize(
    ("version", "removed"), [("0.4.0", REMOVED_INTERNALS), pytest.param("0.5.0", set(), marks=pytest.mark.long)]
)
def test_released_classes_and_functions_are_importable_from_their_old_modules(version, removed):
    missing = set()
    for line in file_of(version).read_text().splitlines():
        path, _, names = line.partition(":")
        module = import_module(path)
        missing |= {f"{path}.{name}" for name in names.split() if not hasattr(module, name)}
    assert missing == removed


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
