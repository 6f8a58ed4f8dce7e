"""A benchmark has a published table in ``make measure``, or it goes. ``test_measure.py`` checks the tables."""

from __future__ import annotations

import re

import pytest

from loadtests.measure.benchmarks import BENCHMARKS
from loadtests.measure.results import ROOT
from loadtests.scale import __main__ as scale

TOOLS = {"capacity", "locust.report", "measure", "measure.pages"}
"""The programs that run benchmarks or process their results, and measure nothing themselves."""
CHILD_PROCESSES = {
    "compare.load",
    "elastic.holder_process",
    "features.descendants",
    "features.holders",
    "harness.pausing_node",
    "harness.relay_process",
    "harness.released_worker",
    "harness.slow_node",
    "harness.surviving_holder",
    "interfaces.cluster",
    "scale.rows",
}
"""The programs that only a benchmark starts."""
COMMANDS = [benchmark.command.split() for benchmark in BENCHMARKS.values()]


def test_every_program_is_a_published_benchmark_or_serves_one() -> None:
    programs = {
        ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__main__")
        for path in (ROOT / "loadtests").rglob("*.py")
        if path.name == "__main__.py" or '__name__ == "__main__"' in path.read_text()
    }
    published = {module for module, *_ in COMMANDS}
    assert programs - published == {f"loadtests.{name}" for name in TOOLS | CHILD_PROCESSES}


def test_every_measurement_of_scale_is_published(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        scale.parse_options(["--help"])
    offered = re.findall(r"\{([\w,-]+)\}", capsys.readouterr().out)[0].split(",")
    assert set(offered) == {words[1] for words in COMMANDS if words[0] == "loadtests.scale"}
