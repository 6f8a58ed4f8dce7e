"""Runs a node whose syncs are delayed by the seconds in a file: ``slow_node.py FILE PYTHON -m holdfast_shard …``.

The node runs in this process. While the file is missing or empty, its syncs are not delayed.
"""

from __future__ import annotations

import os
import runpy
import select
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path


def delayed(sync: Callable[[int], None], delay: Path) -> Callable[[int], None]:
    def call(descriptor: int) -> None:
        with suppress(FileNotFoundError):
            select.select([], [], [], float(delay.read_text() or 0))  # time.sleep fails under libfaketime.
        sync(descriptor)

    return call


def main() -> None:
    # The node looks the functions up when it is imported, so this also works with compiled modules.
    for name in ("fsync", "fdatasync"):
        setattr(os, name, delayed(getattr(os, name), Path(sys.argv[1])))
    module = sys.argv[4]
    del sys.argv[1:5]
    runpy.run_module(module, run_name="__main__")


if __name__ == "__main__":
    main()
