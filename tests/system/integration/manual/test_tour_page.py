"""Each section of the tour runs as written, prints what the page shows, and demonstrates its feature."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from holdfast.cluster import LocalCluster, Shape
from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.system.integration.examples import BIN, ROOT, assert_shape, commands, outputs

PAGE = "docs/guide/tour.md"
VALUES = {
    "Hashing": r"group 1 holds [3-6]\d\ngroup 2 holds [3-6]\d\n",
    "Batching": r"operations per entry.*operations per entry",
    "Cache": r"took \d+ ms.*took \d+ ms",
    "Agent": r"\bhere\b.* 100 +[1-9]\d*%",
    "Rate limits": r"200 OK.*429 Too Many Requests\nretry-after: \d",
    "Metrics": r'grants_total\{tenant="default"\} [1-9]',
}
"""The patterns that each section's output must match, because its shape allows any number."""
HEADINGS = [*VALUES, "Traces", "Failover"]


def run(script: str, environment: Mapping[str, str]) -> str:
    """Run a script, and return its standard output and error together, as a terminal shows them."""
    environment = {**environment, "PATH": f"{BIN}{os.pathsep}{environment['PATH']}"}
    command = ["sh", "-c", f"exec 2>&1\n{script}"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stdout
    return done.stdout


@pytest.fixture
def terminal() -> Iterator[dict[str, str]]:
    """Yield the environment for a new cluster that traces requests, as that of ``make up`` does."""
    with LocalCluster(shape=Shape(1, 2, 1), trace_ratio=1, history_size="16MiB", history_interval=0.5) as cluster:
        yield {**os.environ, **cluster.environment}


def test_readme_links_to_every_section() -> None:
    assert re.findall(r"(?m)^## (.+)", (ROOT / PAGE).read_text()) == HEADINGS
    linked = re.findall(rf"{PAGE}#([\w-]+)", (ROOT / "README.md").read_text())
    assert linked == [heading.lower().replace(" ", "-") for heading in HEADINGS]


@pytest.mark.long
@needs("curl")
@pytest.mark.parametrize("heading", VALUES)
def test_section_shows_its_feature(terminal: dict[str, str], heading: str) -> None:
    (script,) = commands(PAGE, heading)
    (shown,) = outputs(PAGE, heading)
    output = run(script, terminal)
    assert_shape(shown, output)
    assert re.search(VALUES[heading], output, re.DOTALL), output


@pytest.mark.long
@needs("curl")
def test_trace_of_one_request_shows_its_steps(terminal: dict[str, str]) -> None:
    request, lookup = commands(PAGE, "Traces")
    response, trace = outputs(PAGE, "Traces")
    assert_shape(response, run(request, terminal))
    wait_until(lambda: "tour/traced" in run(f"{lookup.strip()} || true", terminal), "the trace", 60, interval_s=1)
    assert_shape(trace, run(lookup, terminal))


@pytest.mark.long
def test_holder_keeps_its_token_when_the_leader_is_killed(tmp_path: Path) -> None:
    (script,) = commands(PAGE, "Failover")
    (shown,) = outputs(PAGE, "Failover")
    output = run(script, {**os.environ, "XDG_STATE_HOME": str(tmp_path)})
    assert_shape(shown, output)
    token_before, token_after = re.findall(r"(?m)^tour/kept +(\d+)", output)
    old_leader, new_leader = re.findall(r"leader(?:,| has) pid (\d+)", output)
    assert token_before == token_after
    assert old_leader != new_leader
