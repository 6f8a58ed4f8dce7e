"""Bugs that make Prometheus miss a tenant's first operations, or count old ones again."""

from __future__ import annotations

from holdfast.servers.telemetry import _first_samples

from .mutant import Mutant, Promise, Selection, patch

_TESTS = (Selection(("tests/servers/test_first_samples.py",)),)

MUTANTS = tuple(
    Mutant(f"first samples: {name}", Promise.COUNTED, patch(_first_samples, constant, value), _TESTS)
    for name, constant, value in (
        ("a new series starts at its value", "FIRST_USE_LABELS", frozenset()),
        ("a slower scraper misses the zero", "TIMEOUTS_PER_INTERVAL_MAX", 0),
        ("old counts look like a burst", "GAP_S_MAX", float("inf")),
    )
)
