"""Measure what one request of a router costs a leader: ``python -m loadtests.steady.requests``.

In the steady load, nearly every request has its own log entry, so a fit cannot tell their prices apart. A busy leader
of many routers instead finds several requests waiting, and puts them into one entry. This benchmark imitates that: it
pauses the leader while the same operations arrive through more or fewer routers.
"""

from __future__ import annotations

import argparse
import gc
import statistics
import sys
from collections.abc import Mapping, Sequence

import uvloop
from rich.table import Table

from loadtests.harness.spread import Spread
from loadtests.harness.tables import numbers, show, table_of, with_span
from loadtests.harness.workers import RunFailed

from .cases import ONE_GROUP, Case
from .results import BURST_COLUMNS, Turn
from .stage import stage_of

ROUTER_COUNTS = (1, 4, 16)
BURST = max(ROUTER_COUNTS)
HELD = 4_800
TITLE = f"A leader that finds {BURST} single operations waiting"


def request_table(turns: Mapping[int, Sequence[Turn]]) -> Table:
    """Return the work of one burst, by the number of routers."""
    table = table_of(TITLE, [])
    numbers(table, ["routers"], BURST_COLUMNS)
    for routers, taken in turns.items():
        rows = [
            [
                BURST * each / turn.tally.operations
                for each in (turn.requests, turn.entries, 1e6 * turn.leader_s, 1e6 * (turn.nodes_s - turn.leader_s))
            ]
            for turn in taken
        ]
        requests, entries, *used_us = zip(*rows, strict=True)
        counts = (f"{statistics.median(each):.1f}" for each in (requests, entries))
        table.add_row(str(routers), *counts, *(with_span(Spread.of(each)) for each in used_us))
    return table


async def measure(turn_count: int, bursts: int) -> dict[int, list[Turn]]:
    turns: dict[int, list[Turn]] = {routers: [] for routers in ROUTER_COUNTS}
    async with stage_of(ONE_GROUP, [Case(BURST, routers=BURST)], HELD, tls=True) as stage:
        for _ in range(turn_count):
            for routers, taken in turns.items():
                taken.append(turn := await stage.take_bursts(routers, BURST, bursts))
                if turn.tally.rejected:
                    raise RunFailed("the cluster was overloaded: stop other programs")
    return turns


def main(words: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m loadtests.steady.requests", description=__doc__)
    parser.add_argument("--turns", type=int, default=9, help="turns of each number of routers (default: %(default)s)")
    parser.add_argument("--bursts", type=int, default=50, help="bursts in a turn (default: %(default)s)")
    options = parser.parse_args(words)
    if min(options.turns, options.bursts) <= 0:
        parser.error(f"--turns and --bursts must be above 0, got {options.turns} and {options.bursts}")
    gc.disable()  # The collector would lengthen the leader's pauses.
    try:
        show(request_table(uvloop.run(measure(options.turns, options.bursts))))
    except RunFailed as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
