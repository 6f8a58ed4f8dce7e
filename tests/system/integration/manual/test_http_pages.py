"""The examples in the pages about HTTP print what their comments say."""

from __future__ import annotations

import json
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.cluster import LocalCluster, Shape
from tests.support.optional import needs
from tests.system.integration.examples import blocks, run

pytestmark = pytest.mark.long

DOCS = Path(__file__).parents[4] / "docs"


@pytest.fixture(scope="module")
def environment() -> Iterator[dict[str, str]]:
    """Yield the variables of a separate cluster, because the examples use fixed lock names and leave locks held."""
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        yield {**os.environ, **cluster.environment}


def programs(*pages: str) -> list[object]:
    """Return each example of the pages, preceded by the first code block, which has their shared definitions."""
    # The recipes over HTTP are the last section of their page. The contract tests run them.
    text = "".join((DOCS / page).read_text().partition("\n## Recipes\n")[0] for page in pages)
    shared, *examples = re.findall(r"```sh\n(.*?)```", text, re.DOTALL)
    return [pytest.param(shared + example, id=str(number)) for number, example in enumerate(examples, 1)]


def check_output(command: list[str], environment: dict[str, str]) -> None:
    """Run a program, and compare its output with its comments. Numbers in JSON may differ, and ``…`` omits text."""
    ran = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
    shown = "\n".join(re.findall(r"^# → (.*)", command[-1], re.MULTILINE))
    pattern = re.sub(r":\d+", r":\\d+", re.escape(shown)).replace("…", r'[^"\s]+')
    assert ran.stderr == ""
    assert shown
    assert re.fullmatch(pattern, ran.stdout.strip()), ran.stdout


@needs("curl")
def test_first_curl_commands_acquire_and_show_lock(environment: dict[str, str]) -> None:
    (commands,) = blocks((DOCS / "reference/http.md").read_text(), "shell")
    grant, lock = map(json.loads, run(["sh", "-ec", commands], environment).splitlines())
    (holder,) = lock["holders"]
    assert (grant["name"], holder["token"], holder["why"]) == ("invoices/7", grant["token"], "free")


@needs("curl")
@pytest.mark.parametrize("program", programs("reference/http.md", "internals/http-clients.md"))
def test_http_example_prints_its_comments(environment: dict[str, str], program: str) -> None:
    check_output(["sh", "-c", program], environment)
