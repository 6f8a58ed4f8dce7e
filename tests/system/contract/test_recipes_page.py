"""The examples of recipes in ``docs/reference/http.md`` print what their comments say."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.support.optional import needs
from tests.system.integration.examples import blocks

PAGE = (Path(__file__).parents[3] / "docs" / "reference" / "http.md").read_text()
FUNCTIONS = blocks(PAGE, "sh")[0]
EXAMPLES = blocks(PAGE.split("\n## Recipes\n")[1], "sh")


def _case(example):
    request = re.search(r"api '?(\w+)", example)[1]
    return pytest.param(example, id=request, marks=[pytest.mark.long] if "--max-time" in example else [])


@needs("curl")
@pytest.mark.parametrize("example", [_case(example) for example in EXAMPLES])
@pytest.mark.long
def test_example_prints_its_comments(cluster, example):
    settings = {"PATH": os.environ["PATH"], "HOLDFAST_API_KEY": cluster.api_key, "HOLDFAST_HTTP_URL": cluster.http_url}
    ran = subprocess.run(
        ["sh", "-c", FUNCTIONS + example], env=settings, capture_output=True, text=True, timeout=60, check=False
    )
    assert (ran.stdout.splitlines(), ran.stderr) == (re.findall(r"^# → (.*)", example, re.MULTILINE), "")
