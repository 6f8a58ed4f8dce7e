"""Compare Holdfast with other lock services on the same machine, under the same load and with the same clock.

Run ``make compare``, or for a short run ``python -m loadtests.compare --peers holdfast redis --concurrency 1 64
--seconds 2 --repetitions 1``. The command prints tables, and ``--json`` saves every repetition. A service that is not
installed is skipped with a message.

Besides the peers in loadtests/METHODS.md, there are ``holdfast-resp`` (redis-py on the router's Redis
port), ``redis-aof`` (Redis with ``appendfsync always``), and ``redlock-3`` and ``redlock`` (pottery on three or five
servers). Ratios are taken within a repetition. If clients run in several processes, the best result counts. The column
"vs servers only" compares Holdfast, including its clients, with what the other servers could do if their clients used
no CPU. If "other cores busy" is high, the result is unreliable.

Processes with one caller each run with reused names and with names that are used once, both without work and with a 10
ms sleep under the lock. Reused names are locked twice before the warm-up. For a new name, kazoo must also create the
parent node. The wake-ups of a client process are its voluntary context switches.
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
from pathlib import Path

import msgspec

from loadtests.harness.tables import Recorded, show

from .chart import svg
from .load_processes import LOAD_S_MAX
from .peers import PEERS
from .results import OURS, Comparison
from .runner import Options, Run
from .summaries import best_table
from .tables import tables


def parse_options(words: list[str] | None) -> tuple[Options, argparse.Namespace]:
    usual = Options()
    parser = argparse.ArgumentParser(
        prog="python -m loadtests.compare", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--peers",
        nargs="+",
        choices=list(PEERS),
        default=usual.peers,
        metavar="NAME",
        help="the services to compare: %(choices)s",
    )
    parser.add_argument(
        "--concurrency",
        nargs="*",
        type=int,
        default=usual.concurrency,
        metavar="CLIENTS",
        help="numbers of concurrent callers",
    )
    parser.add_argument(
        "--processes",
        nargs="+",
        type=int,
        default=usual.processes,
        help="numbers of client processes to spread the callers over",
    )
    alone = "numbers of single-caller processes to measure"
    parser.add_argument("--alone", nargs="*", type=int, default=usual.alone, metavar="PROCESSES", help=alone)
    parser.add_argument("--only-alone", action="store_true", help="measure only the single-caller processes")
    parser.add_argument(
        "--turns", type=int, default=usual.turns, help="number of times to measure the single-caller processes"
    )
    parser.add_argument(
        "--work-ms",
        nargs="+",
        type=float,
        default=usual.work_ms,
        help="times for which single-caller processes sleep under each lock, in milliseconds",
    )
    parser.add_argument("--seconds", type=float, default=usual.seconds, help="duration of each measurement in seconds")
    parser.add_argument(
        "--warm-up", type=float, default=usual.warm_up_s, help="seconds of load before each measurement starts"
    )
    parser.add_argument(
        "--cold", action="store_true", help="skip the warm-up of the servers, which makes the results unreliable"
    )
    parser.add_argument(
        "--repetitions", type=int, default=usual.repetitions, help="number of times to measure each service"
    )
    parser.add_argument(
        "--hold-ms",
        nargs="*",
        type=float,
        default=usual.hold_ms,
        help="hold times for the hand-over test, in milliseconds",
    )
    parser.add_argument(
        "--kills", type=int, default=usual.kills, help="number of leaders to kill with SIGKILL per repetition"
    )
    parser.add_argument(
        "--stops", type=int, default=usual.stops, help="number of leaders to suspend with SIGSTOP per repetition"
    )
    parser.add_argument("--json", type=Path, help="save the results in this JSON file")
    parser.add_argument("--chart", type=Path, help="write a throughput chart to this SVG file")
    parser.add_argument("--again", type=Path, help="show the results saved in this JSON file instead of measuring")
    chosen = parser.parse_args(words)
    if sys.platform != "linux" and not chosen.again:
        parser.error("the comparison runs only on Linux, because it reads the CPU time of other processes")
    if not 0 < chosen.seconds <= LOAD_S_MAX / 2 or chosen.warm_up > LOAD_S_MAX / 4:
        parser.error(
            f"--seconds must be above 0 and at most {LOAD_S_MAX / 2:g}, and --warm-up at most {LOAD_S_MAX / 4:g}"
        )
    if min([*chosen.concurrency, *chosen.processes, *chosen.alone, chosen.repetitions, chosen.turns]) < 1:
        parser.error("--concurrency, --processes, --alone, --repetitions and --turns must be at least 1")
    options = Options(
        peers=tuple(chosen.peers),
        concurrency=tuple(sorted(chosen.concurrency)),
        processes=tuple(sorted(chosen.processes)),
        alone=tuple(sorted(chosen.alone)),
        only_alone=chosen.only_alone,
        turns=chosen.turns,
        work_ms=tuple(sorted(chosen.work_ms)),
        seconds=chosen.seconds,
        warm_up_s=chosen.warm_up,
        warm_servers=not chosen.cold,
        repetitions=chosen.repetitions,
        hold_ms=tuple(sorted(chosen.hold_ms)),
        kills=chosen.kills,
        stops=chosen.stops,
    )
    return options, chosen


def measured(options: Options, keep: Path | None) -> Comparison:
    """Run the comparison. Save the results after every repetition, so that they survive an interrupted run."""
    with tempfile.TemporaryDirectory(prefix="holdfast-compare-") as directory:
        run = Run(options, Path(directory) / "lean")
        for _ in run.steps():
            if keep is not None:
                keep.parent.mkdir(parents=True, exist_ok=True)
                keep.write_bytes(msgspec.json.format(msgspec.json.encode(run.found), indent=1))
    return run.found


def foot(found: Comparison) -> str:
    machine = found.machine
    where = f"{machine.cores} cores of {machine.processor}, servers and clients on one machine"
    runs = f"{found.repetitions} repetitions of {found.seconds:g} s, {found.at[:10]}"
    return f"{where}; {runs}; Holdfast {found.servers.get(OURS, 'not measured')}"


def main(words: list[str] | None = None) -> None:
    options, chosen = parse_options(words)
    # Turn SIGTERM into SystemExit, so that the servers are stopped.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    if chosen.again:
        found = msgspec.json.decode(chosen.again.read_bytes(), type=Comparison)
    else:
        found = measured(options, chosen.json)
    titles = {name: peer.title for name, peer in PEERS.items()}
    show(*tables(found, titles))
    if chosen.chart:
        chosen.chart.parent.mkdir(parents=True, exist_ok=True)
        chosen.chart.write_text(svg(Recorded.of(best_table(found, titles)), foot(found)))


if __name__ == "__main__":
    main()
