"""Markers for tests that need more than ``make install`` provides. A test is skipped if a requirement is missing.

``-m needs`` selects these tests. With ``--no-skips``, which CI passes once it has installed everything, a skip is a
failure.
"""

from __future__ import annotations

import importlib.util
import os
import shutil
from collections.abc import Callable
from functools import cache

import pytest

Probe = Callable[[], str]
"""A function that returns what is missing and how to install it, or an empty string if nothing is missing."""

HAPROXY = os.environ.get("HAPROXY") or "haproxy"
"""The program that the tests of the proxies run. Set the variable to try another version."""


def needs(*requirements: str | Probe) -> pytest.MarkDecorator:
    """Mark a test with the programs that it needs on PATH, and with probes for anything else."""
    return pytest.mark.needs.with_args(*requirements)


def module(name: str) -> Probe:
    """Return a probe for a Python module that ``make optional`` installs."""
    return lambda: "" if importlib.util.find_spec(name) else f"{name} is not installed: make optional"


def require(*requirements: str | Probe) -> None:
    """Skip the running test at the first requirement that is not met."""
    for requirement in requirements:
        if reason := _why_unmet(requirement):
            pytest.skip(reason)


@cache
def _why_unmet(requirement: str | Probe) -> str:
    if callable(requirement):
        return requirement()
    return "" if shutil.which(requirement) else f"{requirement} is not on PATH"
