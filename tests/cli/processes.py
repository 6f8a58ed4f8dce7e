"""Helpers that wait for processes."""

from __future__ import annotations

import os
import sys
from pathlib import Path


def gone(pid: int) -> bool:
    """Return whether the process has exited, even if its parent has not reaped it yet."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return True
    stat = Path(f"/proc/{pid}/stat")
    try:
        return sys.platform == "linux" and stat.read_text().rpartition(")")[2].split()[0] in ("Z", "X")
    except OSError:
        return True
