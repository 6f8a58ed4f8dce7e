"""Ties a process's life to that of its parent."""

from __future__ import annotations

import contextlib
import importlib
import os
import signal
import sys
from typing import Final

_PR_SET_PDEATHSIG: Final = 1


def die_with(parent_pid: int) -> None:
    """Have Linux kill this process when its parent exits, even if it hangs. Exit if that has already happened."""
    if sys.platform == "linux":
        with contextlib.suppress(ImportError):
            importlib.import_module("ctypes").CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent_pid:
        sys.exit(0)
