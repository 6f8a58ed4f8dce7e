"""The benchmark of overload runs on every interface, with holders and a quiet tenant."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from loadtests.tenants.overload import INTERFACES
from tests.support.sources import ROOT


@pytest.mark.long
@pytest.mark.timeout(300)
def test_each_interface_gets_a_result():
    options = [
        "--seconds",
        "1",
        "--peak-seconds",
        "1",
        "--rounds",
        "1",
        "--tenants",
        "2",
        "--lines",
        "4",
        "--callers",
        "20",
        "--clients",
        "obeying",
    ]
    command = [sys.executable, "-m", "loadtests.tenants.overload", *options, "--interfaces", *INTERFACES]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0, done.stderr
    found = json.loads("[" + done.stdout.replace("}\n{", "},{") + "]")
    assert [each["interface"] for each in found] == list(INTERFACES)
    for each in found:
        (result,) = each["obeying"]["rounds"]
        assert result["overload"]["cycles_per_s"] > 0
        assert result["failed_renewals"] == 0
