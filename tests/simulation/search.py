"""Runs many seeds, in this process or in several others."""

from __future__ import annotations

import faulthandler
import gc
import multiprocessing
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from multiprocessing.connection import Connection, wait
from typing import NamedTuple, cast

from tests.simulation.failures import BrokenScenario
from tests.simulation.kinds import KINDS, kind_of, make_plan
from tests.simulation.plan import Plan
from tests.simulation.run import Verdict, run

FAULTS_MIN = 5
"""The minimum number of faults for a run to count."""
COLLECT_EVERY = 10


class Result(NamedTuple):
    kind: str
    verdict: Verdict
    cpu_s: float


def first_failure(seeds: Iterable[int], kind: str = "") -> Verdict | None:
    """Return the verdict on the first seed that fails."""
    return next((verdict for seed in seeds if (verdict := run_seed(seed, kind).verdict).cause), None)


def run_seed(seed: int, kind: str = "") -> Result:
    """Run a seed's plan of this kind, or of the kind that the default mix draws."""
    began, kind = time.process_time(), kind or kind_of(seed)
    plan = make_plan(seed, kind)
    verdict = run(plan)
    if seed % COLLECT_EVERY == 0:
        gc.collect()
    if not verdict.cause:
        verdict = _checked_for_effort(plan, kind, verdict)
    return Result(kind, verdict, time.process_time() - began)


def _checked_for_effort(plan: Plan, kind: str, verdict: Verdict) -> Verdict:
    """Fail a run that has passed with too few calls or faults to prove anything."""
    operations, faults = verdict.counts["operations"], verdict.counts[KINDS[kind].proof]
    if plan.founds or (operations >= plan.operations_min and faults >= FAULTS_MIN):
        return verdict
    failure = BrokenScenario("a run proves something", f"only {operations} operations and {faults} faults")
    return replace(verdict, violation=str(failure), cause=failure.cause)


class WorkerCrashed(Exception):
    """A worker process has exited without a verdict on its seed."""

    def __init__(self, seed: int, how: str) -> None:
        super().__init__(f"seed {seed}: the worker process {how}")
        self.seed = seed


def search(seeds: Sequence[int], jobs: int, kind: str = "") -> Iterator[Result]:
    """Run the seeds and yield their results in order. Raise :class:`WorkerCrashed` if a worker process dies."""
    run_one = partial(run_seed, kind=kind)
    if jobs == 1:
        yield from map(run_one, seeds)
        return
    waiting, results = iter(seeds), dict[int, Result | WorkerCrashed]()
    with ExitStack() as running:
        # Each worker gets its next seed when it is free. Fixed shares would be uneven, because runs differ in length.
        busy = [running.enter_context(closing(_Worker(run_one, seed))) for seed in islice(waiting, jobs)]
        for seed in seeds:
            while seed not in results:
                for worker in cast(list[_Worker], wait(busy)):
                    results[worker.seed] = found = worker.result()
                    if isinstance(found, WorkerCrashed) or (following := next(waiting, None)) is None:
                        busy.remove(worker)
                    else:
                        worker.begin(following)
            if isinstance(result := results.pop(seed), WorkerCrashed):
                raise result
            yield result


class _Worker:
    """A process that runs one seed at a time. ``multiprocessing.Pool`` would wait forever for one that has crashed."""

    def __init__(self, run_one: Callable[[int], Result], seed: int) -> None:
        context = multiprocessing.get_context("spawn")
        self._line, theirs = context.Pipe()
        self._process = context.Process(target=_work, args=(theirs, run_one), daemon=True)
        with theirs:
            self._process.start()
        self.begin(seed)

    def fileno(self) -> int:
        return self._line.fileno()

    def begin(self, seed: int) -> None:
        self.seed = seed
        with suppress(OSError):  # If the process has died, its result says so.
            self._line.send(seed)

    def result(self) -> Result | WorkerCrashed:
        """Wait for the result of the current seed."""
        try:
            result: Result = self._line.recv()
        except (EOFError, OSError):
            self._process.join()
            code = self._process.exitcode or 0
            how = f"was killed by signal {-code}" if code < 0 else f"exited with status {code}"
            return WorkerCrashed(self.seed, how)
        return result

    def close(self) -> None:
        self._process.kill()
        self._process.join()
        self._line.close()


def _work(line: Connection, run_one: Callable[[int], Result]) -> None:
    faulthandler.enable()
    gc.freeze()  # so that garbage collections do not have to scan the imported modules
    with suppress(EOFError):
        while True:
            line.send(run_one(line.recv()))
