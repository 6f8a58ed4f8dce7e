"""Runs many seeds, either to find the first violation or to count the states that they reach."""

from __future__ import annotations

import faulthandler
import gc
import multiprocessing
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from itertools import islice
from multiprocessing.connection import Connection, wait
from typing import cast

import msgspec
import pytest

from tests.simulation.key_plans import has_keys
from tests.simulation.plan import FAULT_KINDS, RECIPE_STEPS
from tests.simulation.run import Verdict, run
from tests.simulation.seeds import CHANGE_FAULTS, MOMENTS, has_changes, has_foundings, make_plan
from tests.simulation.tenant_plans import TENANTS_FROM, has_pools
from tests.simulation.tenures import SURVIVED
from tests.simulation.totals import RESOURCES
from tests.simulation.zone_plans import ZONE_FAULTS, is_spaced

FAULTS_MIN = 5
"""The minimum number of faults for a run to count."""
SHARE_MIN = 0.01
"""The minimum fraction of runs that must reach each state."""
COLLECT_EVERY = 10

STATES = (
    "acquire cancelled",
    "another tenant ended a large session",
    "another tenant left many marks",
    "another tenant released a tree",
    "asked again under one id",
    "body cancelled by a loss",
    "broken by the operator",
    "delegated",
    "disk replaced",
    "ended, expired",
    "ended, timed_out",
    "expired under a partition",
    "held by one of several tasks",
    "nested by its task",
    "held twice by its session",
    "journal rotted",
    "known absent",
    "leader elected",
    "leader moved by the controller",
    "leader transfer",
    "log truncated",
    "lost before its release",
    "lost from a session over HTTP",
    "lost, expired",
    "lost, forced",
    "lost, session_ended",
    "lost, stolen",
    "node stopped by JournalDamaged",
    "node stopped by JournalFailed",
    "node stopped by JournalFull",
    "operation repeated",
    "power lost in the midst of a write",
    "recall lost",
    "refused by a node that does not lead",
    "release without an answer",
    "released by another",
    "said goodbye",
    "batch of unknown outcome",
    "batch rejected",
    "session ended by another",
    "session ended by its owner",
    "session ended over HTTP",
    "released lazily",
    "share moved",
    "share used up",
    "snapshot installed",
    "snapshot written",
    "stolen now",
    "stolen",
    "tenants wait for each other",
    "torn tail cut",
    "upgraded",
    "waiter granted",
    "work deferred",
    # Of losses, and of holds that are taken with ``now``.
    "acquire repeated at the next agent",
    "an agent was silent until the deadline",
    "delegated hold taken at once",
    "granted after a hold was taken at once",
    "loss reported",
    "released by force at once",
    "robbed holder beside the next one",
    # Of ``/v1/hold``, ``Attach`` and repeated requests.
    "ended session refused beside its successor",
    "hold by a connection",
    "hold fell back to a connection",
    "hold granted without a stream",
    "hold renewed by its router",
    "hold resumed",
    "hold told of its loss",
    "late copy refused",
    "late copy refused through a restarted router",
    "lost from an attached session",
    "released for a third party",
    "released with the holder's proof",
    "resumable hold",
    "session kept by Attach",
    "session sealed",
    # Of outages and changes of leader.
    "lease outlived its leader",
    "lock group down",
    "meta group down",
    # Of the recipes.
    "Claim lost in its block",
    "Leadership lost in its block",
    "LockSet lost in its block",
    "claimed by a prefix",
    "claimed from a list",
    "gate refused a token",
    "job skipped",
    "job skipped while it runs",
    "job started again",
    "leader observed",
    "locks of several groups held together",
    "nothing to claim",
    "offer finished in one step",
    "offer of unknown outcome",
    "offer refused",
    "offered again while claimed",
    "recipe cancelled",
    "recipe through an agent",
    "tree lock waits for another name",
    "tree locks held side by side",
    "tunnel ended by its agent",
    "value proclaimed",
    "window finished in one step",
    "work done",
    "work done without waiting",
    *(f"{recipe} checked after the faults" for recipe in RECIPE_STEPS),
)
"""The states that a set of runs must reach, in addition to every kind of fault."""

CHANGE_STATES = (
    *MOMENTS,
    *(f"ambush: {moment}" for moment in MOMENTS),
    "all first nodes gone",
    "change settled",
    "dead node removed",
    "disk of a changing cluster replaced",
    "gate moved",
    "leader zone set",
    "list of voters truncated",
    "name moved",
    "newcomer withdrawn",
    "node replaced by its address",
    "node stopped by NodeRemoved",
    "node stopped by OldCopy",
    "offer moved",
    "operation answered MOVED",
    "removal cancelled",
    "replica deleted and created again",
    "slot stayed, pinned",
    "sole voter got a partner",
    "two disks of a changing cluster replaced",
    "voters of the meta group changed",
    "window moved",
)
"""The states that the runs with changes of the cluster must reach."""

KEY_STATES = (
    "foreign name left alone",
    "key created after a recall",
    "key extended",
    "key granted",
    "key handed over",
    "key lost its TTL",
    "key moved",
    "key refused",
    "key set by a transaction",
    "key shortened",
    "key without a TTL granted",
    "key without a TTL moved",
    "key without a TTL not revoked",
    "keys restored",
    "member of a sorted set",
    "release of a hash repeated",
    "revoked key looks foreign",
    "two keys renewed by one script",
)
"""The states that the runs with Redis clients must reach."""

SPACED_STATES = ("covered hold kept", "fault survived by a hold", "rolling restart finished")
"""The states that the runs within the assumptions of guarantee 8 must reach."""

QUOTA_STATES = (
    *(state.format(each) for each in RESOURCES for state in ("refused by the quota of {}", "total of {} reached")),
    "quotas changed",
    "shares at rest",
    "tenant created",
)
"""The states that the runs with further tenants must reach."""

POOL_STATES = (
    "another pool down",
    "group refused a tenant of another pool",
    "pool founded",
    "pools restored",
    "slots moved in an added pool",
    "tenant created in a pool",
)
"""The states that the runs with pools must reach."""

FOUNDING_STATES = (
    "empty node joined",
    "formation passed on",
    "founded again after a total loss",
    "founding begun again",
    "founding continued",
    "init ended with ClusterExists",
    "init ended with FoundersLost",
    "init killed",
    "init killed with its record",
    "old key rejected",
    "power lost before the formation",
    "restored by init",
)
"""The states that the runs with foundings must reach."""


@dataclass(frozen=True, slots=True)
class Found:
    seed: int
    violation: str
    seeds_run: int


def first_failure(seeds: Iterable[int], apply: Callable[[pytest.MonkeyPatch], None] | None = None) -> Found | None:
    """Return the first seed that violates a guarantee, with the patch ``apply`` in effect."""
    with pytest.MonkeyPatch.context() as patch:
        if apply is not None:
            apply(patch)
        for count, seed in enumerate(seeds, start=1):
            verdict = _run(seed)
            if verdict.violation:
                return Found(seed, verdict.violation, count)
    return None


class Failure(msgspec.Struct, frozen=True):
    seed: int
    rule: str
    violation: str


class Tally(msgspec.Struct):
    """The combined results of the seeds from ``first`` up to ``following``."""

    first: int
    following: int
    simulated_s: float = 0.0
    minutes: float = 0.0
    counts: dict[str, int] = {}
    reached: dict[str, int] = {}
    """The number of runs that reached each state."""
    failed: list[Failure] = []
    seeds: int = 0
    with_changes: int = 0
    """The number of runs in which the cluster changed."""
    with_keys: int = 0
    spaced: int = 0
    with_quotas: int = 0
    with_pools: int = 0
    with_foundings: int = 0

    def add(self, verdict: Verdict) -> None:
        self.following = verdict.seed + 1
        self.seeds += 1
        self.with_changes += has_changes(verdict.seed)
        self.with_keys += has_keys(verdict.seed) and not is_spaced(verdict.seed)
        self.spaced += is_spaced(verdict.seed)
        self.with_quotas += verdict.seed >= TENANTS_FROM
        self.with_pools += has_pools(verdict.seed)
        self.with_foundings += has_foundings(verdict.seed)
        self.simulated_s += verdict.seconds
        for what, times in verdict.counts.items():
            self.counts[what] = self.counts.get(what, 0) + times
            self.reached[what] = self.reached.get(what, 0) + 1
        if verdict.violation:
            self.failed.append(Failure(verdict.seed, verdict.rule, verdict.violation))

    def missed(self) -> list[str]:
        """Return the states and faults that too few of the runs that are meant for them have reached."""
        ordinary = self._missed(
            STATES, (*FAULT_KINDS, "flaky", "move_node"), self.seeds - self.with_changes - self.spaced
        )
        changing = self._missed(CHANGE_STATES, CHANGE_FAULTS, self.with_changes)
        spaced = self._missed(SPACED_STATES, ZONE_FAULTS, self.spaced)
        tenants = self._missed(QUOTA_STATES, (), self.with_quotas) + self._missed(POOL_STATES, (), self.with_pools)
        foundings = self._missed(FOUNDING_STATES, (), self.with_foundings)
        return ordinary + changing + spaced + tenants + foundings + self._missed(KEY_STATES, (), self.with_keys)

    def _missed(self, states: Iterable[str], faults: Iterable[str], runs: int) -> list[str]:
        if runs < 5 / SHARE_MIN:
            return []  # There are too few runs to judge.
        wanted = [f"state: {state}" for state in states] + [f"fault: {kind}" for kind in faults]
        return [what for what in wanted if self.reached.get(what, 0) < runs * SHARE_MIN]


class WorkerCrashed(Exception):
    """A worker process has exited without a verdict on its seed."""

    def __init__(self, seed: int, how: str) -> None:
        super().__init__(f"seed {seed}: the worker process {how}")
        self.seed = seed


def search(seeds: Sequence[int], jobs: int) -> Iterator[Verdict]:
    """Run the seeds and yield their verdicts in order. Raise :class:`WorkerCrashed` if a worker process dies."""
    if jobs == 1:
        yield from map(_run, seeds)
        return
    waiting, verdicts = iter(seeds), dict[int, Verdict | WorkerCrashed]()
    with ExitStack() as running:
        # Each worker gets its next seed when it is free. Fixed shares would be uneven, because even seeds are shorter.
        busy = [running.enter_context(closing(_Worker(seed))) for seed in islice(waiting, jobs)]
        for seed in seeds:
            while seed not in verdicts:
                for worker in cast(list[_Worker], wait(busy)):
                    verdicts[worker.seed] = found = worker.result()
                    if isinstance(found, WorkerCrashed) or (following := next(waiting, None)) is None:
                        busy.remove(worker)
                    else:
                        worker.begin(following)
            if isinstance(verdict := verdicts.pop(seed), WorkerCrashed):
                raise verdict
            yield verdict


class _Worker:
    """A process that runs one seed at a time. ``multiprocessing.Pool`` would wait forever for one that has crashed."""

    def __init__(self, seed: int) -> None:
        context = multiprocessing.get_context("spawn")
        self._line, theirs = context.Pipe()
        self._process = context.Process(target=_work, args=(theirs, _run), daemon=True)
        with theirs:
            self._process.start()
        self.begin(seed)

    def fileno(self) -> int:
        return self._line.fileno()

    def begin(self, seed: int) -> None:
        self.seed = seed
        with suppress(OSError):  # If the process has died, its result says so.
            self._line.send(seed)

    def result(self) -> Verdict | WorkerCrashed:
        """Wait for the verdict on the current seed."""
        try:
            verdict: Verdict = self._line.recv()
        except (EOFError, OSError):
            self._process.join()
            code = self._process.exitcode or 0
            how = f"was killed by signal {-code}" if code < 0 else f"exited with status {code}"
            return WorkerCrashed(self.seed, how)
        return verdict

    def close(self) -> None:
        self._process.kill()
        self._process.join()
        self._line.close()


def _work(line: Connection, run_seed: Callable[[int], Verdict]) -> None:
    faulthandler.enable()
    gc.freeze()  # so that garbage collections do not have to scan the imported modules
    with suppress(EOFError):
        while True:
            line.send(run_seed(line.recv()))


def _run(seed: int) -> Verdict:
    plan = make_plan(seed)
    verdict = run(plan)
    if seed % COLLECT_EVERY == 0:
        gc.collect()
    faults = verdict.counts[SURVIVED if is_spaced(seed) else "faults"]
    if not verdict.violation and (verdict.counts["operations"] < plan.operations_min or faults < FAULTS_MIN):
        text = f"only {verdict.counts['operations']} operations and {faults} faults"
        return Verdict(seed, f"a run proves something: {text}", "a run proves something", 0.0, verdict.counts, [])
    return verdict
