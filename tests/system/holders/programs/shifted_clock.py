"""Run a Python program whose lease clock can be moved forward: ``shifted_clock FILE COMMAND...``.

The size of FILE is the shift in hours. Reports use another clock, and keep the real time.
"""

from __future__ import annotations

import runpy
import sys
import time
from pathlib import Path


def main():
    file, *command = sys.argv[1:]
    read = time.clock_gettime
    time.clock_gettime = lambda clock: read(clock) + 3600 * Path(file).stat().st_size
    if command[:2] == [sys.executable, "-m"]:
        sys.argv = command[2:]
        runpy.run_module(sys.argv[0], run_name="__main__")
    else:
        sys.argv = command
        runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
