"""Measure what a lock cycle, a read, a poll and a renewal cost over each of Holdfast's interfaces, beside etcd.

One lean client, written in Go, calls all of them. Each round starts new servers and measures every load once. For a
short run, pass ``--connections 8 --repetitions 1 --seconds 0.2``. If a measurement fails, the others continue and the
exit code is 1.

With ``--baseline``, each build has its own clusters, and the two alternate in every
turn. The gain is the baseline's server CPU time per operation divided by that of this build, as the geometric mean of
the rounds with its 95 % confidence interval. A build's CPU time includes what its idle servers use during the other's
turns, because followers postpone some work. That adds a few percent to Holdfast's results in such a run.
"""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import msgspec

from loadtests.compare import lean_client
from loadtests.compare.peers.base import Peer
from loadtests.compare.peers.etcd import Etcd
from loadtests.compare.peers.redis import RedisInMemory
from loadtests.compare.peers.zookeeper import ZooKeeper
from loadtests.harness.servers import PeerFailed
from loadtests.harness.tables import facts, show
from loadtests.harness.workers import RunFailed

from .loads import (
    BATCH_SIZE,
    CYCLE,
    ETCD,
    HEADLINE,
    HOLDFAST,
    INTERFACES,
    OPERATIONS,
    POLL,
    READ,
    REDIS,
    RENEWAL,
    ZOOKEEPER,
    Load,
    loads_of,
)
from .services import Build, Layout, Service, holdfast_clusters, service_of
from .tables import CONDITIONS_TITLE, HEADLINE_SAMPLES, Series, cost_table, gain_table
from .turns import Sample, measure

DURATION_FACTORS = {CYCLE: 1.0, READ: 0.5, POLL: 0.5, RENEWAL: 2.0}
"""The duration of a measurement of each operation, as a multiple of ``--seconds``."""
HOLD_FACTOR = 4
"""How much longer cycles are measured if they hold their locks, because each caller completes only a few."""
PEERS: dict[str, type[Peer]] = {ETCD: Etcd, ZOOKEEPER: ZooKeeper, REDIS: RedisInMemory}
WARM_UP_SAMPLES_MAX = 20
"""The longest warm-up of ZooKeeper, as a multiple of ``--headline``, so that a trial run stays short."""


def parse_options(words: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m loadtests.interfaces", description=__doc__)
    parser.add_argument("--connections", nargs="*", type=int, default=[1, 64], help="numbers of concurrent callers")
    parser.add_argument(
        "--batches", nargs="*", type=int, default=[], help=f"numbers of callers that send HTTP batches of {BATCH_SIZE}"
    )
    parser.add_argument("--holders", type=int, default=200, help="number of callers that renew, each every 0.4 s")
    parser.add_argument("--operations", nargs="+", choices=OPERATIONS, default=OPERATIONS, help="measure only these")
    protocols = sorted({interface.protocol for interface in INTERFACES})
    parser.add_argument("--protocols", nargs="+", choices=protocols, default=protocols, help="measure only these")
    titles = [interface.title for interface in INTERFACES if interface.service == HOLDFAST]
    parser.add_argument(
        "--only",
        nargs="+",
        choices=titles,
        metavar="INTERFACE",
        help=f"measure only Holdfast, and only these rows of its tables: {'; '.join(titles)}",
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=0.6,
        help="duration of a measurement of cycles; reads and polls get half of it, and renewals twice as much",
    )
    parser.add_argument(
        "--headline",
        type=float,
        metavar="SECONDS",
        help="include all main loads, also on ZooKeeper and Redis, and measure each for this long",
    )
    parser.add_argument("--repetitions", type=int, default=6, help="number of rounds")
    baselines = parser.add_mutually_exclusive_group()
    baselines.add_argument(
        "--baseline",
        nargs=2,
        metavar=("PACKAGES", "COMMIT"),
        help="also measure the build with the PYTHONPATH PACKAGES and the Go client of COMMIT, and show the gain",
    )
    baselines.add_argument("--history", action="store_true", help="use this build without history as the baseline")
    parser.add_argument("--json", type=Path, help="save every measurement in this JSON file")
    options = parser.parse_args(words)
    if min(*options.connections, *options.batches, options.holders, options.repetitions, options.seconds) <= 0:
        parser.error("--connections, --batches, --holders, --seconds and --repetitions must be above 0")
    if options.headline is not None and options.headline <= 0:
        parser.error(f"--headline must be above 0, got {options.headline:g}")
    if options.baseline and not any(
        Path(folder, "holdfast_router").is_dir() for folder in options.baseline[0].split(os.pathsep)
    ):
        parser.error(f"PACKAGES must be a PYTHONPATH with Holdfast's packages, got {options.baseline[0]}")
    if sys.platform != "linux":
        parser.error("the benchmark runs only on Linux, because it reads the CPU time of other processes")
    return options


def chosen_loads(options: argparse.Namespace) -> list[Load]:
    protocols = {*options.protocols, "batch"}
    loads = loads_of(options.connections, options.batches, options.holders)
    loads = [load for load in loads if load.operation in options.operations and load.interface.protocol in protocols]
    if options.only:
        loads = [load for load in loads if load.interface.service == HOLDFAST and load.interface.title in options.only]
    return list(dict.fromkeys([*HEADLINE, *loads])) if options.headline else loads


def layout_of(load: Load) -> Layout:
    return Layout(load.interface.groups, load.interface.tls)


class Run:
    """A benchmark in progress. The second of two ``builds`` is the baseline."""

    def __init__(self, options: argparse.Namespace, builds: Sequence[Build], until_end: ExitStack) -> None:
        self._seconds: float = options.seconds
        self._headline_s: float | None = options.headline
        self._builds = builds
        loads = chosen_loads(options)
        self._layouts = sorted({layout_of(load) for load in loads if load.interface.service == HOLDFAST})
        names = {load.interface.service for load in loads}
        for name, peer in PEERS.items():
            if name in names and (missing := peer.missing()):
                print(f"skipped {name}: {missing}", file=sys.stderr)
                names.remove(name)
        self._peers = [name for name in PEERS if name in names]
        self._lasting = {ZOOKEEPER: self._warm_zookeeper(until_end, options.headline)} if ZOOKEEPER in names else {}
        self.results = [Series(load) for load in loads if load.interface.service in names]
        self.servers: dict[str, str] = {}
        self.failures = 0

    def _start(self, name: str, stack: ExitStack) -> Service:
        return service_of(stack.enter_context(PEERS[name]()), self._builds[0].program)

    def _warm_zookeeper(self, stack: ExitStack, headline_s: float) -> Service:
        """Start the servers for all rounds, because their JIT compilers need a long warm-up."""
        service = self._start(ZOOKEEPER, stack)
        load = max((load for load in HEADLINE if load.interface.service == ZOOKEEPER), key=lambda load: load.callers)
        measure(load, [service], min(ZooKeeper.warm_up_s, WARM_UP_SAMPLES_MAX * headline_s), in_one_turn=True)
        return service

    def conditions(self) -> dict[str, str]:
        found = {**self.servers, "failed measurements": str(self.failures)}
        if self._headline_s:
            count = min(len(series.samples) for series in self.results if series.load in HEADLINE)
            found[HEADLINE_SAMPLES] = f"{count} samples of {self._headline_s:g} s"
        return found

    def _measure(self, load: Load, sides: Sequence[Service]) -> list[Sample]:
        if self._headline_s and load in HEADLINE:
            return measure(load, sides, self._headline_s, in_one_turn=True)
        seconds = self._seconds * DURATION_FACTORS[load.operation] * (HOLD_FACTOR if load.interface.hold_s else 1)
        if len(sides) > 1 and load.callers > 1:
            seconds *= 2  # Many callers need long turns, and a steady ratio needs many of them.
        return measure(load, sides, seconds)

    def fail(self, message: str) -> None:
        print(message, file=sys.stderr)
        self.failures += 1

    def round(self, number: int) -> None:
        """Measure every load on new servers, because no two processes are equally fast. Odd rounds run backwards."""
        with ExitStack() as stack:
            clusters = stack.enter_context(holdfast_clusters(self._builds, self._layouts))
            for ours, *baselines in clusters.values():
                kind = self.servers[HOLDFAST] = ours.description
                if others := {each.description for each in baselines} - {kind}:
                    raise RunFailed(f"the baseline must be {kind} like this build, got one that is {others.pop()}")
            peers = {name: self._lasting.get(name) or self._start(name, stack) for name in self._peers}
            self.servers |= {name: peer.description for name, peer in peers.items()}
            order = -1 if number % 2 else 1
            # Cycles come first, because the other operations leave held locks behind.
            for series in sorted(self.results[::order], key=lambda each: each.load.operation != CYCLE):
                load = series.load
                sides = (
                    clusters[layout_of(load)] if load.interface.service == HOLDFAST else [peers[load.interface.service]]
                )
                try:
                    samples = self._measure(load, sides[::order])[::order]
                except (RunFailed, PeerFailed, OSError) as error:
                    self.fail(f"{load}: {error}")
                    continue
                for side, sample in zip((series.samples, series.baseline), samples, strict=False):
                    side[number] = sample


def builds_in(directory: Path, baseline: Sequence[str] | None, *, compares_history: bool = False) -> list[Build]:
    if missing := lean_client.missing():
        raise RunFailed(missing)
    builds = [Build(None, lean_client.build(directory / "lean"))]
    if baseline:
        packages = os.pathsep.join(map(os.path.realpath, baseline[0].split(os.pathsep)))
        builds.append(Build(packages, lean_client.build(directory / "baseline", baseline[1])))
    if compares_history:
        builds.append(Build(None, builds[0].program, has_history=False))
    return builds


def main(words: Sequence[str] | None = None) -> None:
    options = parse_options(words)
    # Turn SIGTERM into SystemExit, so that the servers are stopped.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    with tempfile.TemporaryDirectory(prefix="holdfast-interfaces-") as directory, ExitStack() as until_end:
        try:
            run = Run(
                options, builds_in(Path(directory), options.baseline, compares_history=options.history), until_end
            )
        except (RunFailed, PeerFailed, subprocess.CalledProcessError) as error:
            sys.exit(f"error: {error}")
        for number in range(options.repetitions):
            print(f"round {number + 1} of {options.repetitions}", file=sys.stderr, flush=True)
            try:
                run.round(number)
            except (RunFailed, PeerFailed) as error:
                if number == 0:
                    sys.exit(f"error: {error}")
                run.fail(f"round {number + 1}: {error}")
            if options.json:
                options.json.parent.mkdir(parents=True, exist_ok=True)
                options.json.write_bytes(msgspec.json.format(msgspec.json.encode(run.results), indent=1))
    show(*(cost_table(run.results, operation) for operation in OPERATIONS))
    show(facts(CONDITIONS_TITLE, run.conditions()))
    if options.baseline or options.history:
        show(gain_table(run.results, options.baseline[1] if options.baseline else "this build without history"))
    if run.failures:
        sys.exit(1)


if __name__ == "__main__":
    main()
