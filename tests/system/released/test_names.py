"""Programs written for a release can still import its public classes and functions from the modules that had them."""

from __future__ import annotations

import subprocess
import sys
from importlib import import_module

import pytest

import holdfast
import holdfast.sync

from .record_names import file_of, lines

VERSIONS = ("0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0", "0.11.0")


def names_of(version):
    return {
        path: names.split() for path, names in (line.split(": ") for line in file_of(version).read_text().splitlines())
    }


@pytest.mark.parametrize("version", VERSIONS)
def test_released_public_names_are_importable_from_their_old_modules(version):
    modules = {path: names for path, names in names_of(version).items() if path != "holdfast.locust"}
    missing = [f"{path}.{name}" for path in modules for name in modules[path] if not hasattr(import_module(path), name)]
    assert set(missing) <= {"holdfast.locust"}


@pytest.mark.long
def test_released_names_of_locust_are_importable():
    """Locust patches the threads and sockets of the process that imports it, so it gets a process of its own."""
    names = {name for version in VERSIONS for name in names_of(version).get("holdfast.locust", ())}
    subprocess.run([sys.executable, "-c", f"from holdfast.locust import {', '.join(names)}"], check=True, timeout=100)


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
assert holdfast.watch.Watching is holdfast.Watching
assert holdfast.wire.errors.Unavailable is holdfast.Unavailable
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


@pytest.mark.parametrize("cls", [holdfast.Lock, holdfast.sync.Lock, holdfast.LockSet, holdfast.sync.Leadership])
def test_old_methods_of_public_classes_reach_the_renamed_ones(cls):
    assert (cls.give_up, cls.take, cls.abandon) == (cls.release_or_raise, cls.run_acquire, cls.cancel_or_release)


def test_next_release_records_only_public_names():
    recorded = dict(line.split(": ") for line in lines())
    assert {"connect", "Lock", "current_token"} <= set(recorded["holdfast"].split())
    assert not [path for path in recorded if path.startswith(("holdfast_", "holdfast.core", "holdfast.protocol"))]
