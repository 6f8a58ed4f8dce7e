"""Each section of the tour runs as written, and shows the feature for which the README links to it."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator

import pytest

from holdfast.cluster import LocalCluster, Shape
from tests.support.optional import needs
from tests.system.integration.examples import BIN, ROOT, commands, run

PAGE = "docs/guide/tour.md"
OUTPUTS = {
    "Hashing": r"group 1 holds [3-6]\d\ngroup 2 holds [3-6]\d\n",
    "Batching": r"operations per entry.*operations per entry",
    "Cache": r"usec per loop.*usec per loop",
    "Agent": r"\bhere\b.* 100 +[1-9]\d*%",
    "Rate limits": r"200 OK.*429 Too Many Requests\nretry-after: \d",
    "Metrics": r'grants_total\{tenant="default"\} [1-9]',
    "Traces": r"router acquire.*leader.*commit",
}


@pytest.fixture
def terminal() -> Iterator[dict[str, str]]:
    """Yield the environment for a new cluster that traces requests, as that of ``make up`` does."""
    with LocalCluster(shape=Shape(1, 2, 1), trace_ratio=1, history_size="16MiB", history_interval=0.5) as cluster:
        yield {**os.environ, **cluster.environment, "PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}"}


def test_readme_links_to_every_section() -> None:
    assert re.findall(r"(?m)^## (.+)", (ROOT / PAGE).read_text()) == list(OUTPUTS)
    linked = re.findall(rf"{PAGE}#([\w-]+)", (ROOT / "README.md").read_text())
    assert linked == [heading.lower().replace(" ", "-") for heading in OUTPUTS]


@pytest.mark.long
@needs("curl")
@pytest.mark.parametrize("heading", OUTPUTS)
def test_section_shows_its_feature(terminal: dict[str, str], heading: str) -> None:
    (script,) = commands(PAGE, heading)
    output = run(["sh", "-c", script], terminal)
    assert re.search(OUTPUTS[heading], output, re.DOTALL), output
