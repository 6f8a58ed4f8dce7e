"""Run real processes under injected faults and check the recorded history: ``python -m tests.chaos``."""

from __future__ import annotations

import argparse
import math
import random
import secrets
import shutil
import signal
import sys
import tempfile
from functools import partial
from pathlib import Path

from rich.console import Console
from rich.progress import BarColumn, Progress, TaskID, TextColumn, TimeRemainingColumn

from holdfast_common.protocol.limits import PROCESSES_MAX

from .events import now
from .faults import FAULTS
from .keep import keep
from .keeping import add_network_options
from .nemesis import Nemesis
from .run import InPool, Plan, make
from .summary import summary


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", default=secrets.token_hex(4), help="decides the faults and what the clients do")
    parser.add_argument("--workers", type=int, default=4, help="client processes without an agent")
    parser.add_argument("--agents", type=int, default=2, help="each with two more client processes")
    parser.add_argument("--callers", type=int, default=4, help="concurrent callers in each")
    parser.add_argument(
        "--processes", type=int, default=1, help="nodes of each machine, and processes of each router (default: 1)"
    )
    names = [fault.name for fault in FAULTS]
    parser.add_argument("--faults", nargs="+", choices=names, default=names, metavar="NAME", help="only these faults")
    parser.add_argument("--out", type=Path, help="a new folder for all that is kept; else one in the temporary folder")
    parser.add_argument("--keep", action="store_true", help="keep the folder also when nothing is wrong")
    parser.add_argument("--proxies", action="store_true", help="links through relays, as where there is no root")
    parser.add_argument("--spaced", type=int, help="number of faults that come one at a time (default: one per minute)")
    parser.add_argument(
        "--in-pool", type=InPool, choices=list(InPool), help="clients in a second pool (default: decided by the seed)"
    )
    parser.add_argument("--new", action="store_true", help="begin at once with a new cluster, instead of a used one")
    add_network_options(parser, round_trip_ms=0, megabits=0)
    options = parser.parse_args()
    if not 1 <= options.processes <= PROCESSES_MAX:
        parser.error(f"--processes must be from 1 to {PROCESSES_MAX}, got {options.processes}")
    # Turn SIGTERM into SystemExit, so that the network namespaces are removed.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    directory = options.out or Path(tempfile.mkdtemp(prefix=f"chaos-{options.seed}-"))
    plan = Plan(
        options.minutes * 60,
        options.seed,
        directory,
        options.workers,
        options.callers,
        options.proxies,
        agents=options.agents,
        faults=tuple(fault for fault in FAULTS if fault.name in options.faults),
        spaced=math.ceil(options.minutes) if options.spaced is None else options.spaced,
        round_trip_ms=options.round_trip_ms,
        megabits=options.megabits,
        in_pool=options.in_pool or random.Random(f"{options.seed}/pool").choice(list(InPool)),
        processes=options.processes,
        is_used=not options.new,
    )
    console = Console(stderr=True)
    console.print(f"seed {plan.seed}, {options.minutes:g} minutes, second pool: {plan.in_pool}, in {directory}")
    with Progress(TextColumn("{task.description}"), BarColumn(), TimeRemainingColumn(), console=console) as bar:
        task = bar.add_task("starting", total=plan.seconds)
        report = make(plan, partial(_show, bar, task, now()))
    print(summary(report))
    if report.violations or options.keep:
        keep(plan, report)
        print(f"kept in {directory}: begin with {directory / 'timeline.html'}")
    else:
        shutil.rmtree(directory)
    return bool(report.violations)


def _show(bar: Progress, task: TaskID, began: float, nemesis: Nemesis) -> None:
    under_way = [
        f"{span.fault} ({span.chose})" if span.chose else span.fault for span in nemesis.spans if not span.ended
    ]
    bar.update(task, completed=now() - began, description=f"{len(nemesis.spans)} faults; {', '.join(under_way) or '-'}")


if __name__ == "__main__":
    sys.exit(main())
