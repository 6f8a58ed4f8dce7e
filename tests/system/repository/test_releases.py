"""The workflows are valid, and they, the manual and the package agree on the supported versions."""

from __future__ import annotations

import json
import re
import subprocess

import pytest
import yaml

import holdfast
from tests.support.bounds import PROJECT, oldest_versions
from tests.support.optional import needs
from tests.support.sources import ROOT

WORKFLOWS = ROOT / ".github" / "workflows"
PAGE = ROOT / "docs/guide/install.md"


@needs("actionlint")
def test_workflows_pass_actionlint() -> None:
    subprocess.run(["actionlint", *WORKFLOWS.iterdir()], cwd=ROOT, check=True, timeout=100)


def test_chart_and_javascript_client_have_the_package_version() -> None:
    chart = yaml.safe_load((ROOT / "infra/helm/holdfast/Chart.yaml").read_text())
    package = json.loads((ROOT / "clientsdk/languages/javascript/package.json").read_text())
    assert chart["version"] == chart["appVersion"] == package["version"] == holdfast.__version__


def test_release_has_a_compiled_wheel_for_each_supported_python() -> None:
    matrix = yaml.safe_load((WORKFLOWS / "release.yml").read_text())["jobs"]["wheels"]["strategy"]["matrix"]
    minors = re.findall(r"Python :: 3\.(\d+)", " ".join(PROJECT["classifiers"]))
    assert matrix["python"] == [f"cp3{minor}" for minor in minors]


@pytest.mark.parametrize("extra", ["cli", "grpc", "otel", "telemetry", "redis", "s3", "locust"])
def test_manual_lists_the_lower_bounds_of_an_extra(extra: str) -> None:
    (row,) = (line for line in PAGE.read_text().splitlines() if line.startswith(f"| `{extra}` |"))
    listed = dict(re.findall(r"([\w-]+) (\d[\d.]*)", row))
    assert listed == dict(oldest_versions(extra).items() - oldest_versions().items())
