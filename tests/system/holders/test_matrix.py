"""The table in ``docs/guide/guarantees.md`` and the list of exemptions match what the suite runs."""

from __future__ import annotations

import re

import pytest

from .matrix import EXEMPTIONS
from .page import GUARANTEES, scenario_counts, table
from .scenarios import SCENARIOS
from .ways import CLIENTS, ROOT, WAYS

PAGE = ROOT / "docs" / "guide" / "guarantees.md"


def test_guarantees_page_contains_generated_table() -> None:
    assert f"\n\n{table()}\n" in PAGE.read_text(), "replace it with the output of: python -m tests.system.holders.page"


def test_table_has_a_column_for_each_guarantee() -> None:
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
        ("`/v1/hold`, hang up to release", "once"),
        ("`/v1/hold`, hang up to release", "kept"),
        ("HTTP and gRPC: claim", "once"),
        ("Redis protocol: redis-py", "once"),
        ("Redis protocol: redis-py", "order"),
    ]


def test_every_single_file_client_is_in_matrix() -> None:
    assert {folder.name for folder in CLIENTS.iterdir() if folder.is_dir()} <= {way.id for way in WAYS}


@pytest.mark.parametrize("exemption", EXEMPTIONS, ids=lambda exemption: exemption.scenarios[0])
def test_each_exemption_names_existing_scenarios_and_applies_to_only_some_holder_types(exemption) -> None:
    assert set(exemption.scenarios) <= {scenario.id for scenario in SCENARIOS}
    assert 0 < sum(map(exemption.covers, WAYS)) < len(WAYS)
