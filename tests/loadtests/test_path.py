"""The way of one acquire, counted."""

from __future__ import annotations

import re
import subprocess
import sys


def test_each_tier_is_counted_and_the_way_stays_short() -> None:
    told = subprocess.run(
        [sys.executable, "-m", "loadtests.path"], capture_output=True, text=True, timeout=60, check=True
    ).stdout
    counts = {tier: int(calls) for tier, calls in re.findall(r"^(\w+): (\d+) calls", told, re.MULTILINE)}
    assert counts["SDK"] + counts["router"] + counts["node"] == counts["together"]
    assert "Lock.acquire" in told
    assert counts["together"] < 200
    assert int(re.findall(r"in (\d+) files", told)[-1]) <= 30
