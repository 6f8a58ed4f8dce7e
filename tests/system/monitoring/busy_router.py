"""A router that is short of CPU time while a file exists: ``-m busy_router SWITCH holdfast_router …``."""

import runpy
import sys
from pathlib import Path

from holdfast_router import overload, turns

from .faulty_node import inflate_cpu_time


def delay_new_work(switch: Path) -> None:
    """Make all new work seem to have waited behind a large backlog."""
    admit, is_watching = overload.Overload.admit, overload.Overload.is_watching
    overload.Overload.admit = lambda self, tenant, operations, waited_s, now: admit(
        self, tenant, operations, waited_s + 5 * switch.exists(), now
    )
    overload.Overload.is_watching = lambda self, waited_s, now: switch.exists() or is_watching(self, waited_s, now)
    overload.ADMITTED_MIN, overload.REPORTED_S = 0, 5
    turns.Turns._count_waiting = lambda self: 2 * overload.BURST_OPERATIONS


if __name__ == "__main__":
    inflate_cpu_time(switch := Path(sys.argv.pop(1)))
    delay_new_work(switch)
    runpy.run_module(sys.argv.pop(1), run_name="__main__")
