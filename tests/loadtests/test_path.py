"""The way of one acquire, counted."""

from __future__ import annotations

import re
import subprocess
import sys


def test_calls_of_each_tier_are_counted() -> None:
    told = subprocess.run(
        [sys.executable, "-m", "loadtests.path"], capture_output=True, text=True, timeout=60, check=True
    ).stdout
    counts = {tier: int(calls) for tier, calls in re.findall(r"^(\w+): (\d+) calls", told, re.MULTILINE)}
    assert counts["SDK"] + counts["router"] + counts["node"] == counts["together"]
    assert "Lock.acquire" in told
