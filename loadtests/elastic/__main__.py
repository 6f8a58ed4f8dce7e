"""Change the nodes, replicas and groups of a cluster under load, and kill nodes at each step of such a change.

An SDK, an agent and the HTTP API run lock cycles throughout. Meanwhile, an SDK holds locks and waits for work, and an
HTTP session holds locks. The exit code is 1 if a call fails, a lock or an offer is lost, a token does not rise, the
cluster does not settle, or replicas differ. Latency is reported, but not checked.

A case repeats its changes, and a quiet turn follows each changing turn. The quiet turns give the usual p99.

The cases whose names start with ``kill-`` repeat a change, and kill a node at another step each time. To hit that step
exactly, the test pauses the node that logs it until the victim is dead. `cases` describes each case.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import sys
from contextlib import ExitStack
from math import nan
from statistics import median
from typing import NamedTuple

import uvloop
from rich.table import Table

import holdfast
from loadtests.harness.local_agent import local_agent
from loadtests.harness.mixed_load import (
    RATE_MAX,
    Cycle,
    connected,
    mixed_load,
    parse_with_load_options,
    released_worker,
)
from loadtests.harness.spread import Spread
from loadtests.harness.tables import numbers, show, span, table_of

from .cases import CASES
from .moves import Moves
from .stage import TIMEOUT_S, Cluster, Stage
from .turns import p99, times_ms

OFFERS_PER_CALL = 1000
PROBLEMS_SHOWN = 10


class Tables(NamedTuple):
    changes: Table
    """One row for each change."""
    kills: Table
    """One row for each case that kills nodes."""


async def offer_all(client: holdfast.Client, marks: int) -> int:
    """Store ``marks`` offers, so that a change has state to copy. Return how many of them were missing."""
    names = [f"orders/{number}" for number in range(marks)]
    return sum([await client.offer(*names[at : at + OFFERS_PER_CALL]) for at in range(0, marks, OFFERS_PER_CALL)])


def add_rows(table: Table, rate: int, stage: Stage, cycles: list[Cycle], moving: list[Cycle]) -> None:
    """Add a row for each change to the table. ``moving`` has those of the cycles whose slots were being moved."""
    quiet = times_ms(stage.quiet, cycles)
    for title, turns in stage.changing.items():
        times, moved = times_ms(turns, cycles), times_ms(turns, moving)
        settled_s = median(turn.seconds for turn in turns)
        counts = (f"{count:,}" for count in (rate, len(turns), len(times), len(quiet)))
        figures = (f"{value:.1f}" for value in (settled_s, p99(quiet), p99(times), max(times, default=nan)))
        table.add_row(title, *counts, *figures, f"{len(moved)}, up to {max(moved):.1f} ms" if moved else "")


def add_kills(table: Table, name: str, rate: int, stage: Stage, cycles: list[Cycle]) -> None:
    if kills := [turn for title in stage.unplanned for turn in stage.changing[title]]:
        usual_ms = p99(times_ms(stage.quiet, cycles))
        settled = Spread.of(turn.seconds for turn in kills)
        slow = Spread.of(p99(times_ms([turn], cycles)) for turn in kills)
        table.add_row(name, str(rate), str(len(kills)), span(settled, 1), f"{usual_ms:.1f}", span(slow, 1))


async def measure(
    name: str, rate: int, cluster: Cluster, agent_url: str, options: argparse.Namespace, tables: Tables
) -> list[str]:
    async with cluster.admin() as admin, connected(cluster, agent_url) as clients:
        stage = Stage(cluster, admin, options.rounds, options.seconds * options.rate / rate)
        await offer_all(clients.holder, options.marks)
        await stage.settled()
        async with mixed_load(cluster, clients, rate) as load:
            await CASES[name].run(stage)
        if lost := await offer_all(clients.holder, options.marks):
            load.problems.append(f"{lost} offers were lost")
    diverged = (await asyncio.to_thread(cluster.status, TIMEOUT_S)).diverged()
    moving = Moves(cluster.directory / "logs").affected(load.cycles)
    add_rows(tables.changes, rate, stage, load.cycles, moving)
    add_kills(tables.kills, name, rate, stage, load.cycles)
    return [*load.problems, *stage.problems, *diverged]


def run(name: str, rate: int, options: argparse.Namespace, tables: Tables) -> list[str]:
    """Run a case on a new cluster, and return its problems."""
    with Cluster(shape=CASES[name].shape) as cluster, local_agent(cluster) as (_, agent_url), ExitStack() as workers:
        for path in () if CASES[name].splits_slots else options.sdk:
            workers.enter_context(released_worker(cluster, path))
        return uvloop.run(measure(name, rate, cluster, agent_url, options, tables))


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m loadtests.elastic", description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"any of {', '.join(CASES)} (default: all)")
    parser.add_argument("--marks", type=int, default=10_000, help="number of stored offers (default: 10,000)")
    parser.add_argument("--rounds", type=int, default=3, help="fewest repetitions of a change (default: 3)")
    parser.add_argument(
        "--seconds", type=float, default=25.0, help="total time to measure each planned change (default: 25)"
    )
    parser.add_argument(
        "--second-rate", type=int, metavar="RATE", help="run the cases again at this rate, for as many cycles"
    )
    options = parse_with_load_options(parser, arguments)
    if unknown := [name for name in options.cases if name not in CASES]:
        parser.error(f"CASE must be one of {', '.join(CASES)}, got {unknown[0]}")
    for name, least in (("marks", 1), ("rounds", 1), ("seconds", 0)):
        if not getattr(options, name) >= least:
            parser.error(f"--{name} must be at least {least}, got {getattr(options, name)}")
    rates = [options.rate] if options.second_rate is None else [options.rate, options.second_rate]
    if not 0 < rates[-1] <= RATE_MAX:
        parser.error(f"--second-rate must be between 1 and {RATE_MAX}, got {options.second_rate}")
    tables = Tables(table_of("Lock cycles during each change", ["change"]), table_of("Changes with a kill", ["case"]))
    numbers(tables.changes, ["rate", "turns", "cycles", "quiet cycles", "settled after, s", "usual p99, ms"])
    numbers(tables.changes, ["p99, ms", "slowest, ms", "in moving slots"])
    numbers(tables.kills, ["rate", "kills", "settled after, s", "usual p99, ms", "p99, ms"])
    problems = [
        f"{name} at rate {rate}: {problem}"
        for rate in rates
        for name in options.cases or CASES
        for problem in run(name, rate, options, tables)
    ]
    show(*tables)
    print(f"{len(problems)} problems")
    for problem in problems[:PROBLEMS_SHOWN]:
        print(problem, file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    gc.freeze()  # A scan of all modules would pause the clients, and count as the cluster's latency.
    sys.exit(main())
