"""The arguments and reports that the Python programs share."""

from __future__ import annotations

import argparse
import os
import select
import time
from pathlib import Path

STEP_S = 0.05
CLEAN_UP_S = 0.3
SAVES = "PYTEST_SAVES" in os.environ


def parser() -> argparse.ArgumentParser:
    common = argparse.ArgumentParser()
    common.add_argument("name")
    common.add_argument("ttl", type=int)
    common.add_argument("wait", type=int)
    common.add_argument("finish", type=Path)
    return common


def report(event: str, *details: object, at: float | None = None) -> None:
    """Write the line in one system call, because several threads report."""
    words = " ".join(str(word) for word in (event, at or time.monotonic(), *details))
    os.write(1, words.replace("\n", " ").encode() + b"\n")


def await_end_of_input() -> None:
    """Wait in steps, because a signal that another thread has received does not interrupt this one."""
    while not select.select([0], [], [], 0.2)[0] or os.read(0, 1024):
        pass
