"""The suite checks every guarantee in ``docs/guide/guarantees.md``, and its exemptions are valid."""

from __future__ import annotations

import re

import pytest

from .matrix import EXEMPTIONS, combinations
from .scenarios import SCENARIOS
from .ways import CLIENTS, ROOT, WAYS, Trait

PAGE = ROOT / "docs" / "guide" / "guarantees.md"
GUARANTEES = ("one holder", "tokens", "durable", "once", "order", "errors", "losses", "kept", "passed on", "fenced")


def scenario_counts() -> dict[str, list[int]]:
    """Return for each row how many scenarios check each guarantee in all of the row's variants."""
    runs = combinations()
    counts = {}
    for row in dict.fromkeys(way.row for way in WAYS):
        shared = set.intersection(*({s for s, played in runs if played is way} for way in WAYS if way.row == row))
        numbers = range(1, len(GUARANTEES) + 1)
        counts[row] = [sum(number in scenario.guarantees for scenario in shared) for number in numbers]
        if any(way.has(Trait.HANG_UP) for way in WAYS if way.row == row):
            counts[row][GUARANTEES.index("kept")] = 0  # The guarantee excludes this mode.
    return counts


def test_suite_knows_each_documented_guarantee() -> None:
    numbered = re.findall(r"^\d+\. \*\*", PAGE.read_text().partition("\n## ")[0], re.MULTILINE)
    assert len(numbered) == len(GUARANTEES)


def test_every_guarantee_is_checked_for_every_holder_type_that_offers_it() -> None:
    unchecked = [
        (row, GUARANTEES[column])
        for row, counts in scenario_counts().items()
        for column, count in enumerate(counts)
        if not count
    ]
    assert unchecked == [
        ("`lock_all`", "fenced"),
        ("`lock_all` with `skip_held`", "once"),
        ("`lock_all` with `skip_held`", "order"),
        ("`lock_all` with `skip_held`", "fenced"),
        ("`/v1/hold`, hang up to release", "once"),
        ("`/v1/hold`, hang up to release", "kept"),
        ("HTTP and gRPC: claim", "once"),
        ("Redis protocol: redis-py", "once"),
        ("Redis protocol: redis-py", "order"),
        ("Redis protocol: redis-py", "fenced"),
        ("Redis protocol: Redisson", "once"),
        ("Redis protocol: Redisson", "order"),
        ("Redis protocol: Redisson", "fenced"),
        ("PHP client", "fenced"),
        ("PHP client without its helper", "fenced"),
        ("PHP client without its helper, `maxStepMs`", "fenced"),
        ("Ruby client", "fenced"),
        ("Ruby client, `max_step`", "fenced"),
        ("shell client", "fenced"),
    ]


def test_only_the_exceptions_of_guarantee_9_may_keep_a_lock_while_unreachable() -> None:
    checked = {way for scenario, way in combinations() if scenario.id == "holder_unreachable"}
    raw_holds = {way.id for way in WAYS if way.id.endswith(("_resumable", "_hang_up"))}
    assert {way.id for way in set(WAYS) - checked} == {*raw_holds, "grpc_attach", "php_no_helper", "ruby"}


def test_every_single_file_client_is_in_matrix() -> None:
    assert {folder.name for folder in CLIENTS.iterdir() if folder.is_dir()} <= {way.id for way in WAYS}


@pytest.mark.parametrize("exemption", EXEMPTIONS, ids=lambda exemption: exemption.scenarios[0])
def test_each_exemption_names_existing_scenarios_and_applies_to_only_some_holder_types(exemption) -> None:
    assert set(exemption.scenarios) <= {scenario.id for scenario in SCENARIOS}
    assert 0 < sum(map(exemption.covers, WAYS)) < len(WAYS)
