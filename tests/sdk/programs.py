"""Runs a Python program in a subprocess against the test's service."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys

from tests.sdk.service import KEY

UNTIL = """
import time as _time

def until(condition):
    deadline = _time.monotonic() + 30
    while not condition():
        assert _time.monotonic() < deadline, "the condition did not come true"
        _time.sleep(0.002)
"""
"""Source code that defines ``until(condition)``, to be prepended to a program."""


async def output_at(url: str, program: str, key: str = KEY) -> str:
    """Run a program and return its output. In a subprocess, signals reach the main thread and a hang can be ended."""
    environment = {**os.environ, "HOLDFAST_URL": url, "HOLDFAST_API_KEY": key}
    done = await asyncio.to_thread(
        subprocess.run, [sys.executable, "-c", program], env=environment, capture_output=True, text=True, timeout=100
    )
    assert done.returncode == 0, done.stderr[-3000:]
    assert "Traceback" not in done.stderr, done.stderr[-3000:]
    return done.stdout.strip()
