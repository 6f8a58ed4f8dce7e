"""A router that reports the use of a whole core while a file exists: ``-m busy_router SWITCH holdfast_router …``."""

import runpy
import sys
from pathlib import Path

from .faulty_node import inflate_cpu_time

if __name__ == "__main__":
    inflate_cpu_time(Path(sys.argv.pop(1)))
    runpy.run_module(sys.argv.pop(1), run_name="__main__")
