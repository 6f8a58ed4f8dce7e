"""Run the simulator over many seeds, replay one seed, or shrink a failing seed."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import Annotated

import msgspec
import typer
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeRemainingColumn
from rich.progress import Progress as Bar

from tests.simulation.plan import Plan
from tests.simulation.progress import Progress
from tests.simulation.run import run
from tests.simulation.search import SHARE_MIN, Tally, WorkerCrashed, search
from tests.simulation.seeds import make_plan, seeds_from
from tests.simulation.shrink import shrink

FAILURES = Path("sim-failures")
TRACE_SHOWN = 60
SAVED_EVERY = 20
"""The number of seeds between two saves of the progress file."""

app = typer.Typer(add_completion=False, no_args_is_help=True, help=__doc__)
out = Console(soft_wrap=True)


@app.command()
def many(
    seeds: int = 1000,
    first: int = 0,
    jobs: Annotated[int, typer.Option(help="processes; 0 for one on each core")] = 0,
    keep: Annotated[int, typer.Option(help="failures to stop at")] = 5,
    anew: Annotated[bool, typer.Option(help="do not go on where an interrupted run stopped")] = False,
    changes: Annotated[bool, typer.Option(help="only seeds in which the cluster changes")] = False,
) -> None:
    """Run SEEDS seeds, and fail if a guarantee is violated, a worker crashes or a state is reached too rarely.

    An interrupted run resumes from load-reports/sim-FIRST.json if the sources have not changed.
    """
    progress = Progress(first, only_changes=changes)
    if anew:
        progress.tally = Tally(first, first)
    tally = progress.tally
    if progress.outdated:
        out.print("the sources have changed since the last run: from the beginning")
    elif tally.seeds:
        out.print(f"{tally.seeds} seeds were run before: on from seed {tally.following}")
    left = seeds_from(tally.following, seeds - tally.seeds, only_changes=changes)
    if left and len(tally.failed) < keep:
        try:
            _run_all(progress, left, jobs or os.cpu_count() or 1, keep)
        except WorkerCrashed as crash:
            progress.save()
            out.print(str(crash), style="red", markup=False)
            out.print(f"again: python -m tests.simulation replay {crash.seed}", markup=False)
            raise typer.Exit(1) from None
    _summary(tally)
    for failure in tally.failed[:1]:
        _make_small(make_plan(failure.seed), failure.rule)
    raise typer.Exit(bool(tally.failed or tally.missed()))


def _run_all(progress: Progress, seeds: list[int], jobs: int, keep: int) -> None:
    tally = progress.tally
    before = time.monotonic()
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    with Bar(*columns, console=out) as bars:
        bar = bars.add_task("seeds", total=len(seeds))
        for verdict in search(seeds, jobs):
            tally.add(verdict)
            now = time.monotonic()
            tally.minutes += (now - before) / 60
            before = now
            bars.advance(bar)
            if verdict.violation:
                out.print(f"seed {verdict.seed}: {verdict.violation}", style="red", markup=False)
            if verdict.violation or tally.seeds % SAVED_EVERY == 0 or verdict.seed == seeds[-1]:
                progress.save()
            if len(tally.failed) >= keep:
                break


@app.command()
def replay(what: str) -> None:
    """Replay a seed or a saved plan and print its trace."""
    verdict = run(_plan(what), trace=True)
    sys.stdout.write("\n".join(verdict.trace) + "\n")
    raise typer.Exit(bool(verdict.violation))


@app.command()
def small(what: str) -> None:
    """Shrink a failing seed or plan to a smaller plan that still fails."""
    plan = _plan(what)
    verdict = run(plan)
    if not verdict.violation:
        out.print("every promise was kept")
        raise typer.Exit(0)
    _make_small(plan, verdict.rule)
    raise typer.Exit(1)


def _plan(what: str) -> Plan:
    return make_plan(int(what)) if what.isdecimal() else msgspec.json.decode(Path(what).read_bytes(), type=Plan)


def _make_small(plan: Plan, rule: str) -> None:
    with out.status(f"shrinking seed {plan.seed}"):
        plan = shrink(plan, rule)
    FAILURES.mkdir(exist_ok=True)
    path = FAILURES / f"seed-{plan.seed}.json"
    path.write_bytes(msgspec.json.format(msgspec.json.encode(plan)))
    verdict = run(plan, trace=True)
    steps = sum(len(steps) for client in plan.clients for steps in client.workers)
    out.print(
        f"\nseed {plan.seed} made small: {steps} steps, {len(plan.faults)} faults; {verdict.violation}", markup=False
    )
    out.print("\n".join(verdict.trace[-TRACE_SHOWN:]), markup=False)
    out.print(f"\nagain: python -m tests.simulation replay {path}   (whole: replay {plan.seed})", markup=False)


def _summary(tally: Tally) -> None:
    hours = tally.simulated_s / 3600
    rate = hours / max(tally.minutes, 1e-9)
    out.print(
        f"\n{tally.seeds} seeds, {hours:.1f} simulated hours in {tally.minutes:.1f} minutes ({rate:.2f} per minute)"
    )
    out.print(f"{tally.counts.get('operations', 0)} operations of clients, {tally.counts.get('faults', 0)} faults")
    out.print(f"{len(tally.failed)} failed")
    for title, prefix in (("faults", "fault: "), ("states reached", "state: "), ("outcomes", "outcome: ")):
        out.print(f"\n{title:42} {'times':>10} {'% of seeds':>11}")
        for what in sorted(what for what in tally.counts if what.startswith(prefix)):
            share = tally.reached[what] / tally.seeds
            out.print(f"  {what.removeprefix(prefix):40} {tally.counts[what]:10} {100 * share:11.1f}", highlight=False)
    for what in tally.missed():
        out.print(f"reached in less than {SHARE_MIN:.0%} of the seeds: {what}", style="red")


if __name__ == "__main__":
    app()
