"""Runs a node whose syncs are delayed while a file exists: ``slow_node.py FILE SECONDS PYTHON -m holdfast_shard …``."""

from __future__ import annotations

import os
import runpy
import sys
import time
from pathlib import Path


def main() -> None:
    switch, delay_s, sync = Path(sys.argv[1]), float(sys.argv[2]), os.fdatasync

    def delayed(descriptor: int) -> None:
        if switch.exists():
            time.sleep(delay_s)
        sync(descriptor)

    # The node looks the function up when it is imported, so this also works with compiled modules.
    os.fdatasync = delayed  # type: ignore[assignment]  # injects the slow disk
    del sys.argv[1:6]
    runpy.run_module("holdfast_shard", run_name="__main__")


if __name__ == "__main__":
    main()
