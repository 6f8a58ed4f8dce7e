"""A pytest plugin that gives every machine the same random inputs, unless ``--seed`` asks for others."""

from __future__ import annotations

import random

import hypothesis
import pytest
from hypothesis.internal.conjecture import providers

_names = random.Random()


def unique_text() -> str:
    """Return eight hex digits for a lock name. They depend only on the test, so the name always has the same slot."""
    return _names.randbytes(4).hex()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--seed", type=int, default=0, help="draw other random inputs, as make search does")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    seed = config.option.seed
    if seed:
        config.option.hypothesis_seed = str(seed)
    # The profile "ci" has no deadlines, which a busy machine would miss, and saves no examples for later runs.
    is_fixed = config.option.hypothesis_seed is None
    hypothesis.settings.register_profile("holdfast", hypothesis.settings.get_profile("ci"), derandomize=is_fixed)
    hypothesis.settings.load_profile("holdfast")
    # Hypothesis draws constants from all imported modules, so a test's examples would depend on the tests before it.
    # It has no setting for that.
    providers.is_local_module_file = lambda path: False


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    for generator in (random, _names):
        generator.seed(f"{item.config.option.seed} {item.nodeid}")


@pytest.fixture
def first_seed(pytestconfig: pytest.Config) -> int:
    """The first of the seeds over which a test loops."""
    return pytestconfig.option.seed
