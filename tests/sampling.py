"""A pytest plugin that thins out the variants of long tests in a fixed way: ``--sample``.

CI passes the option unless it runs in full. Each test function keeps a third of its variants. In the holders' matrix,
each scenario and each way to hold a lock keeps an eighth. The long tests of our own tools, and most of those that run
older releases, are left out, as are Go's race detector and the holders behind real proxies.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable
from hashlib import blake2b
from itertools import filterfalse
from math import ceil

import pytest

from .suites import keep_only

MATRIX = "tests/system/holders/test_contract.py::test_holder_keeps_the_contract"
THINNED = re.compile(r"tests/(loadtests|sdk/fencing|simulation|system/(?!kubernetes|monitoring|repository))")
"""The folders in which each variant costs a cluster, a program or a simulated run."""
ALWAYS = re.compile(
    r"""
      _page\.py | test_sdk_guide_programs | test_tutorial\.py | test_example_applications\.py  # examples of the manual
    | test_simulated_run_violates | test_saved_plan_passes | test_logs\.py  # each variant is a scenario
    | \[(0\.10\.0|52c6bcf7)\]  # the newest release
    | \[steal- | \[proxy_vanishes-asyncio\] | simulation/test_(waiters|readiness|scenarios)\.py  # catchers of mutants
    | simulation/test_(moves|moving_clients|quotas|restores)\.py  # also catchers
    """,
    re.VERBOSE,
)
ONLY_IN_FULL = re.compile(
    r"""
      loadtests/test_(?!locust|floods|elastic) | tests/(compatibility|mutants)/  # tests of benchmarks and other tools
    | released/test_(backups|changing_shape|key_recover|moves|moving_slots|pools)\.py  # clusters with older releases
    | when_init_is_repeated\[0\.6\.0\]  # the oldest of these samples
    | test_documented_commands_install_earlier_release
    | holders/test_real_proxies\.py  # it waits for the kernel's TCP timers
    | test_go_client_has_no_data_race  # it compiles Go's standard library, which takes a minute
    """,
    re.VERBOSE,
)


def sample(tests: Iterable[str]) -> set[str]:
    """Return the node ids to keep. The choice depends only on the ids, and not on their order."""
    families, kept = defaultdict(list), set()
    for test in filterfalse(ONLY_IN_FULL.search, sorted(tests)):
        if ALWAYS.search(test) or not THINNED.match(test):
            kept.add(test)
        function, _, parameters = test.partition("[")
        for part in parameters.split("-") if function == MATRIX else [""]:
            families[function, part].append(test)
    for (function, _), variants in families.items():
        variants.sort(key=lambda test: (test not in kept, blake2b(test.encode()).digest()))
        kept.update(variants[: max(ceil(len(variants) / 8), 2) if function == MATRIX else ceil(len(variants) / 3)])
    return kept


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--sample", action="store_true", help="run a fixed sample of the variants of costly tests")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.option.sample:
        long = {
            item.nodeid for item in items if item.get_closest_marker("long") and not item.get_closest_marker("soak")
        }
        dropped = long - sample(long)
        keep_only(config, items, {item for item in items if item.nodeid not in dropped})
