"""Runs a node with smaller journal segments: ``small_segments_node.py BYTES PYTHON -m holdfast_shard …``."""

from __future__ import annotations

import runpy
import sys

from holdfast_shard.node.process import CONFIG


def main() -> None:
    # The node has no such setting, and its configuration is frozen.
    object.__setattr__(CONFIG, "segment_bytes", int(sys.argv[1]))
    del sys.argv[1:5]
    runpy.run_module("holdfast_shard", run_name="__main__")


if __name__ == "__main__":
    main()
