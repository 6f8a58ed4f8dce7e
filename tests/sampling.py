"""A pytest plugin that thins out the holders' matrix in a fixed way: ``--sample``.

CI passes the option unless it runs in full. Each scenario and each way to hold a lock keeps an eighth of its long
combinations, and at least two. The suite's other tests wait for the kernel's TCP timers, and are left out.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from hashlib import blake2b
from math import ceil

import pytest

from .suites import keep_only, suite_of

MATRIX = "tests/system/holders/test_contract.py::test_holder_keeps_the_contract["
CATCHERS_OF_MUTANTS = (f"{MATRIX}steal-", f"{MATRIX}proxy_vanishes-asyncio]")


def sample(tests: Iterable[str]) -> set[str]:
    """Return the node ids to keep. The choice depends only on the ids, and not on their order."""
    families, kept = defaultdict(list), set()
    for test in sorted(tests):
        if test.startswith(CATCHERS_OF_MUTANTS):
            kept.add(test)
        for part in test.removeprefix(MATRIX).split("-"):
            families[part].append(test)
    for variants in families.values():
        variants.sort(key=lambda test: (test not in kept, blake2b(test.encode()).digest()))
        kept.update(variants[: max(ceil(len(variants) / 8), 2)])
    return kept


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--sample", action="store_true", help="run a fixed sample of the holders' matrix")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.option.sample:
        long = {item.nodeid for item in items if suite_of(item) == "holders"}
        dropped = long - sample(test for test in long if test.startswith(MATRIX))
        keep_only(config, items, {item for item in items if item.nodeid not in dropped})
