"""Compares a real scrape with ``docs/reference/metrics.md``."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from docs.generate.pages import complete

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "metrics.md"
IMPLIED_LABELS = {"group": "group", "tenant": "tenant", "agent": "key"}
"""The label that the page states once for all metrics whose name has this second word."""


@cache
def published_page() -> str:
    """Return the page with its generated tables. The generator needs a thread without a running event loop."""
    return complete(PAGE.read_text())


def undocumented_metrics(scrape: str) -> list[str]:
    """Return the metrics of a server that the page lacks, and the labels that their descriptions do not name."""
    descriptions = dict(re.findall(r"^\| `(holdfast_\w+)` \| \w+ \| (.+)", published_page(), re.MULTILINE))
    missing = []
    for family in text_string_to_metric_families(scrape):
        name = family.name + ("_total" if family.type == "counter" else "")
        if name in descriptions:
            labels = {label for sample in family.samples for label in sample.labels}
            labels -= {"le", "process", IMPLIED_LABELS.get(name.split("_")[1])}
            missing += [f"{name}{{{label}}}" for label in labels if f"`{label}`" not in descriptions[name]]
        elif name.startswith("holdfast_"):
            missing.append(name)
    return missing
