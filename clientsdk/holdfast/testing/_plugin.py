"""Hooks for pytest. They keep the process away from real clusters while no fixture of the kit is active.

That covers imports, fixtures of a wider scope, and the time between two tests.
"""

from __future__ import annotations

from collections.abc import Generator
from functools import partial
from typing import Final

import pytest

from ._isolation import isolation

OPTION: Final = "holdfast_isolation"
MODES: Final = ("fixtures", "all", "off")
FIXTURES: Final = frozenset({"holdfast_sim", "holdfast_sync_sim", "holdfast_cluster", "holdfast_tenant"})

_mode_key: Final = pytest.StashKey[str]()


def pytest_addoption(parser: pytest.Parser) -> None:
    text = "tests to keep from real clusters: 'fixtures' (default: those using Holdfast's), 'all' or 'off'"
    parser.addini(OPTION, text, default=MODES[0])


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> Generator[None, object, object]:
    """Start isolating before ``conftest.py`` and Django's settings are imported. This needs ``-p holdfast.testing``."""
    _start_isolation(early_config)
    return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    _start_isolation(config)


def _start_isolation(config: pytest.Config) -> None:
    """Read the isolation mode once and, unless it is off, block real clusters (seal the process)."""
    if _mode_key in config.stash:
        return
    mode = config.getini(OPTION)
    if mode not in MODES:
        raise pytest.UsageError(f"{OPTION} must be one of {', '.join(MODES)}, got {mode!r}")
    config.stash[_mode_key] = mode
    if mode != "off":
        config.add_cleanup(partial(isolation.set_seal, *isolation.seal))
        isolation.set_seal(is_sealed=True, is_in_test=False)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Block real clusters (seal the process) for a test that uses the kit's fixtures, or for any in mode ``all``."""
    mode = item.config.stash[_mode_key]
    if mode == "off":
        return (yield)
    is_sealed = mode == "all" or not FIXTURES.isdisjoint(getattr(item, "fixturenames", ()))
    isolation.set_seal(is_sealed=is_sealed, is_in_test=True)
    try:
        return (yield)
    finally:
        isolation.set_seal(is_sealed=is_sealed, is_in_test=False)
