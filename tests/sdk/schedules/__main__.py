"""Search the schedules of threads, pool jobs, tasks and greenlets for faults of the SDK."""

from __future__ import annotations

import argparse
import faulthandler
import itertools
import platform
import shlex
import sys
import time
from collections import Counter, defaultdict
from contextlib import ExitStack

from tests.support.environment import isolate

from .places import HAS_GIL

COMMAND = "python -m tests.sdk.schedules"
SIMULATED = ["threads", "tasks"]
GROUPS = {
    "simulated": SIMULATED,
    "real": ["threads-direct", "threads-agent", "tasks-direct", "tasks-agent"],
    "greenlets": ["greenlets-direct", "greenlets-agent"],
}
STUCK_S = 180
"""The real time after which one program ends the search with the stacks of all threads."""


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    add = parser.add_argument
    modes = [*GROUPS, *itertools.chain(*GROUPS.values())]
    add("--mode", choices=modes, default="simulated", help="a mode, or a group of modes (default: %(default)s)")
    add("--first", type=int, default=0, metavar="SEED", help="the first seed (default: %(default)s)")
    length = parser.add_mutually_exclusive_group()
    length.add_argument("--count", type=int, help="the programs in each mode (default: 1000, or 1 with --replay)")
    length.add_argument("--minutes", type=float, help="the time for all modes together")
    add("--replay", type=int, metavar="SEED", help="run only this seed, and print its trace")
    add("--keep-going", action="store_true", help="continue after a failure, and list the seeds of each fault")
    add(
        "--without",
        nargs="+",
        default=[],
        metavar="WORD",
        help="leave out kinds, forms, events or habits, as traces name them",
    )
    add("--traces", action="store_true", help="print the trace of every program")
    add("--counts", action="store_true", help="print the numbers of each kind of lock, call, event and error")
    add("--servers-python", default=sys.executable, metavar="PATH", help="the Python that runs the real servers")
    return parser.parse_args()


def run_mode(mode: str, run_seed, options: argparse.Namespace, seconds: float | None) -> bool:
    """Run and report the programs of one mode, and return whether all have passed."""
    is_replay = options.replay is not None
    seeds = itertools.repeat(options.replay) if is_replay else itertools.count(options.first)
    counts, failures, started_s, cpu_s = Counter(), defaultdict(list), time.monotonic(), time.process_time()
    for seed in seeds if seconds else itertools.islice(seeds, options.count or (1 if is_replay else 1000)):
        faulthandler.dump_traceback_later(STUCK_S, exit=True)
        record = run_seed(seed)
        counts.update(record.counts)
        counts.update(["programs", f"kind {record.plan.kind_name}"])
        if record.faults:
            failures[record.faults[0]].append(f"{seed} ({record.plan.kind_name})")
            # A real node's timing does not replay, so the first trace of each fault is worth keeping.
            if len(failures[record.faults[0]]) == 1:
                without = f" --without {shlex.join(options.without)}" if options.without else ""
                print(record, f"To replay: {COMMAND} --mode {mode} --replay {seed}{without}\n", sep="\n", flush=True)
        elif options.traces:
            print(record, end="\n\n")
        if (failures and not options.keep_going) or (seconds and time.monotonic() > started_s + seconds):
            break
    if is_replay and not failures:
        print(record)
    print(
        f"{mode}: {sum(map(len, failures.values()))} of {counts['programs']} programs failed in "
        f"{time.monotonic() - started_s:.1f} s ({time.process_time() - cpu_s:.1f} s of CPU without servers), "
        f"Python {platform.python_version()} {'with' if HAS_GIL() else 'without'} the GIL",
        *(f"  * {len(seeds)} x {fault}: {', '.join(seeds[:8])}" for fault, seeds in failures.items()),
        *(f"{count:10} {name}" for name, count in sorted(counts.items()) if options.counts),
        sep="\n",
        flush=True,
    )
    return not failures


def main() -> int:
    options = parse_options()
    modes = GROUPS.get(options.mode, [options.mode])
    isolate()
    if options.mode.startswith("greenlets"):
        from gevent import monkey  # noqa: PLC0415 - the other modes do not need gevent

        monkey.patch_all()
    from .search import Search, Servers  # noqa: PLC0415 - gevent must patch ssl before it is imported

    has_passed = True
    with ExitStack() as cleanup:
        servers = None if modes[0] in SIMULATED else Servers(cleanup, options.servers_python)
        for mode in modes:
            if has_passed or options.keep_going:
                with Search(mode, servers, options.without) as search:
                    has_passed &= run_mode(
                        mode, search.run, options, options.minutes and 60 * options.minutes / len(modes)
                    )
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
