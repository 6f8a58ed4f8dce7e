"""Run each mutant against its tests and show which test caught it: ``python -m tests.mutants``."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from contextlib import ExitStack
from pathlib import Path
from typing import TypeVar

from rich.console import Console
from rich.progress import Progress

from tests.support.sources import ROOT

from .catalogue import MUTANTS, mutant
from .catching import catch, trouble_without_mutant
from .mutant import Mutant, Selection
from .progress import Saved
from .table import markdown, table

T = TypeVar("T")

TABLE = ROOT / "load-reports" / "mutants.md"
PROGRESS = TABLE.with_suffix(".json")
WIDTH_UNSEEN = 200
"""The output width when stdout is not a terminal."""


def main() -> int:
    """Return 0 if all mutants were caught, 1 if one survived or a test fails without a mutant, and 2 for bad
    arguments."""
    arguments = _arguments()
    try:
        mutants = [mutant(name) for name in arguments.only] or list(MUTANTS)
    except LookupError as error:
        print(error, file=sys.stderr)
        return 2
    console = Console(width=None if sys.stdout.isatty() else WIDTH_UNSEEN)
    saved = Saved(None if arguments.only or arguments.every else PROGRESS)
    if saved.results:
        console.print(f"{len(saved.results)} mutants were caught before with the same sources", highlight=False)
    troubles = _run(mutants, saved, arguments.jobs, every=arguments.every)
    for trouble in troubles:
        console.print(trouble, markup=False, highlight=False)
    if troubles:
        return 1
    ordered = [saved.results[each.name] for each in mutants]
    console.print(table(ordered))
    arguments.markdown.parent.mkdir(parents=True, exist_ok=True)
    arguments.markdown.write_text(markdown(ordered))
    survivors = [result for result in ordered if not result.catches]
    for result in survivors:
        console.print(f"survived: {result.mutant.name}: {'; '.join(result.survived)}", markup=False, highlight=False)
    console.print(f"{len(ordered) - len(survivors)} of {len(ordered)} mutants caught", highlight=False)
    return 1 if survivors else 0


def _run(mutants: list[Mutant], saved: Saved, jobs: int, *, every: bool) -> list[str]:
    """Add the missing results to ``saved``. If test files fail without a mutant, return their errors instead."""
    left = [each for each in mutants if each.name not in saved.results]
    files = sorted({file for each in left for file in _files(each)} - saved.passed)
    troubles = []
    with ExitStack() as running:
        progress = running.enter_context(Progress(console=Console(stderr=True), transient=True))
        pool = ThreadPoolExecutor(jobs)
        running.callback(pool.shutdown, cancel_futures=True)
        checks = [pool.submit(lambda file: (file, trouble_without_mutant(file)), file) for file in files]
        for file, trouble in _ended(progress, "tests without a mutant", checks):
            if trouble:
                troubles.append(trouble)
            else:
                saved.add_passed(file)
        if not troubles:
            for result in _ended(progress, "mutants", [pool.submit(catch, each, every=every) for each in left]):
                saved.add(result)
    return troubles


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("--only", action="append", default=[], metavar="NAME", help="this mutant alone; repeatable")
    parser.add_argument("--every", action="store_true", help="ask every catcher, not only until one has caught it")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="processes at a time (%(default)s)")
    parser.add_argument(
        "--markdown", type=Path, metavar="FILE", default=TABLE, help="also write the table to FILE (%(default)s)"
    )
    return parser.parse_args()


def _files(each: Mutant) -> Iterator[str]:
    for catcher in each.caught_by:
        if isinstance(catcher, Selection):
            yield from catcher.files


def _ended(progress: Progress, what: str, futures: Sequence[Future[T]]) -> Iterator[T]:
    task = progress.add_task(what, total=len(futures))
    for future in as_completed(futures):
        progress.advance(task)
        yield future.result()


if __name__ == "__main__":
    sys.exit(main())
