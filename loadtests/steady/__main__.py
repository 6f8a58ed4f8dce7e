"""Measure each role's CPU time per operation while calls arrive at random times and many locks are held.

Run ``python -m loadtests.steady``. loadtests/METHODS.md describes the method. The exit code is 1 if a
cluster was overloaded, because an overloaded group has larger and cheaper entries.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import sys
from collections.abc import Sequence
from pathlib import Path

import uvloop

from holdfast.cluster import Shape
from loadtests.harness.tables import show
from loadtests.harness.workers import RunFailed

from .cases import ONE_GROUP, PUBLISHED, SYNTAX, Case, parse_case
from .leader import leader_table
from .results import TITLE, Turn, cost_table, is_overloaded, ratio_table
from .stage import Schedule, stage_of, take_turns

SCHEDULE_HELP = {
    "held": "number of held locks",
    "turns": "turns of each load",
    "seconds": "length of a turn",
    "warm_up": "seconds of load before each turn",
}


def parse_options(words: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m loadtests.steady", description=__doc__)
    parser.add_argument(
        "cases", nargs="*", type=parse_case, metavar=SYNTAX,
        help="operations per second and per call, through one router unless ROUTERS is given "
        "(default: the published loads, and the highest rate of one leader)",
    )  # fmt: skip
    parser.add_argument("--groups", type=int, default=1, help="shard groups for the given loads (default: %(default)s)")
    for name, default in Schedule()._asdict().items():
        text = f"{SCHEDULE_HELP[name]} (default: {default})"
        parser.add_argument(f"--{name.replace('_', '-')}", type=type(default), default=default, help=text)
    parser.add_argument("--baseline", type=Path, metavar="PACKAGES", help="compare with the build in this directory")
    parser.add_argument("--tls", action="store_true", help="use TLS for the given loads, as the published ones do")
    options = parser.parse_args(words)
    options.schedule = Schedule(*(getattr(options, name) for name in Schedule._fields))
    if min(options.groups, *options.schedule) <= 0:
        parser.error("all values must be above 0")
    if options.baseline:
        folders = [Path(each).resolve() for each in str(options.baseline).split(":")]
        if not any((folder / "holdfast_shard").is_dir() for folder in folders):
            parser.error(f"--baseline must contain the package holdfast_shard, got {options.baseline}")
        options.baseline = Path(":".join(map(str, folders)))
    return options


async def measure(options: argparse.Namespace) -> bool:
    """Run the loads and show their tables. Return whether all clusters have carried them."""
    builds, schedule = [None, *filter(None, [options.baseline])], options.schedule
    sides: list[dict[tuple[int, Case], list[Turn]]] = [{} for _ in builds]
    leaders, tls = [], options.tls or not options.cases
    for shape, cases in ({Shape(groups=options.groups): options.cases} if options.cases else PUBLISHED).items():
        async with contextlib.AsyncExitStack() as stack:
            stages = [
                await stack.enter_async_context(stage_of(shape, cases, schedule.held, each, tls=tls)) for each in builds
            ]
            for side, taken in zip(sides, await take_turns(stages, cases, schedule), strict=True):
                side |= {(shape.groups, case): turns for case, turns in taken.items()}
            if shape == ONE_GROUP and not options.cases:
                leaders.append(await leader_table(stages[0], schedule))
    ours, *baseline = sides
    show(cost_table(ours, f"{TITLE} with TLS" if tls else TITLE), *leaders)
    for each in baseline:
        show(cost_table(each, "The baseline"), ratio_table(ours, each))
    return not any(is_overloaded(turns) for side in sides for turns in side.values())


def main(words: Sequence[str] | None = None) -> None:
    options = parse_options(words)
    gc.disable()  # The collector's pauses would bunch the calls.
    try:
        if not uvloop.run(measure(options)):
            sys.exit("a cluster was overloaded: stop other programs, or choose a lower rate")
    except RunFailed as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
