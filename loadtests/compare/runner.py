"""Run a comparison.

Each repetition starts, warms up, measures and stops every service in turn. Single-caller processes are measured
separately, in short turns for which all services stay up, so that the figures of one ratio are only seconds apart.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack
from importlib.metadata import version
from itertools import product
from pathlib import Path

import msgspec
import psutil

from holdfast.errors import HoldfastError
from holdfast_cli.bench import report
from loadtests.harness.servers import PeerFailed

from . import lean_client
from .load_processes import LoadFailed
from .measuring import Bench, Cell
from .peers import PEERS
from .peers.base import Fault, Kind, Peer, Shape
from .results import Comparison

WORKERS_OF_A_PROCESS_MIN = 32
APART = 64
SERVER_FAILURES = (PeerFailed, HoldfastError, OSError, psutil.Error)
"""The errors that mean that a server exited or does not report its status. The other peers are still measured."""


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """The options of a comparison.

    Attributes:
        alone: The numbers of single-caller processes to measure.
        only_alone: Measure only the single-caller processes.
        turns: The number of times that each load of single-caller processes is measured.
        work_ms: The times for which single-caller processes sleep under each lock.
        seconds: The duration of each measurement. It follows ``warm_up_s`` seconds of the same load.
        warm_servers: Give each service the full warm-up that it needs after a start.
        hold_ms: The hold times for the hand-over test.
        kills, stops: The numbers of leaders to kill and to suspend in each repetition.
    """

    peers: tuple[str, ...] = tuple(PEERS)
    concurrency: tuple[int, ...] = (1, 16, 64, 256, 1024)
    processes: tuple[int, ...] = (1, 2)
    alone: tuple[int, ...] = (1, 8, 64)
    only_alone: bool = False
    turns: int = 5
    work_ms: tuple[float, ...] = (0.0, 10.0)
    seconds: float = 4.0
    warm_up_s: float = 1.0
    warm_servers: bool = True
    repetitions: int = 3
    hold_ms: tuple[float, ...] = (20.0, 150.0)
    kills: int = 2
    stops: int = 1


def cells_of(kind: Kind, options: Options) -> Iterator[Cell]:
    """Yield the loads to measure with this kind of client.

    The lean client always runs in one process. Other clients also run in several if each process gets enough workers.
    Clients that share a connection also run once with a connection for each caller.
    """
    for concurrency in options.concurrency:
        if concurrency > kind.workers_max:
            continue
        for processes in options.processes:
            enough = processes == 1 or concurrency >= processes * WORKERS_OF_A_PROCESS_MIN
            if not enough or (kind.shape is Shape.PROGRAM and processes > 1):
                continue
            yield Cell(concurrency, processes)
            if concurrency == APART and kind.shape is not Shape.THREADS and kind.clients_max < APART:
                yield Cell(concurrency, processes, apart=True)


def single_caller_cells(options: Options) -> Iterator[Cell]:
    """Yield the loads in which each caller has its own process."""
    for once, work_ms, number in product((False, True), options.work_ms, options.alone):
        yield Cell(number, number, alone=True, once=once, work_ms=work_ms)


class Run:
    """A comparison in progress. ``found`` holds the results so far."""

    def __init__(self, options: Options, lean: Path) -> None:
        self._options = options
        self._lean = None if options.only_alone or lean_client.missing() else lean_client.build(lean)
        self.found = Comparison(report.machine(), report.commit(), report.now(), options.seconds, options.repetitions)
        self._present = [peer for name in options.peers if self._is_there(peer := PEERS[name])]

    def _kinds(self, peer: type[Peer]) -> list[Kind]:
        return [kind for kind in peer.kinds if kind.alone or not self._options.only_alone]

    def _is_there(self, peer: type[Peer]) -> bool:
        if not self._kinds(peer):
            return False
        if missing := peer.missing():
            self._leave_out(f"{peer.title}: {missing}")
        for kind in self._kinds(peer):
            if not missing and (lacks := kind.missing()):
                self._leave_out(f"{peer.title}, {kind.name}: {lacks}")
        return not missing

    def steps(self) -> Iterator[None]:
        """Run the comparison, and yield whenever a turn or a repetition is complete."""
        if self._options.alone:
            yield from self._turns()
        for number in range(0 if self._options.only_alone else self._options.repetitions):
            self._repetition(number)
            yield

    def _turns(self) -> Iterator[None]:
        """Measure each load of single-caller processes with all clients in a row. Odd turns use the reverse order."""
        options = self._options
        with ExitStack() as running:
            clients: list[tuple[Bench, Peer, Kind]] = []
            for peer_type in self._present:
                if kinds := [kind for kind in peer_type.kinds if kind.alone and not kind.missing()]:
                    try:
                        peer = running.enter_context(peer_type())
                        bench = Bench(peer, None, options.warm_up_s)
                        clients += [(bench, peer, kind) for kind in kinds if self._prepare(bench, peer, kind, kinds)]
                    except SERVER_FAILURES as error:
                        self._leave_out(f"{peer_type.title}, single callers: {error}")
            for turn in range(options.turns):
                for cell in single_caller_cells(options):
                    for bench, peer, kind in clients if turn % 2 == 0 else reversed(clients):
                        try:
                            self._cycles(bench, peer, kind, cell, turn)
                        except SERVER_FAILURES as error:
                            self._leave_out(f"{peer.title}, {kind.name}, {cell}, turn {turn + 1}: {error}")
                yield

    def _repetition(self, number: int) -> None:
        """Measure every peer once. Odd repetitions use the reverse order, so that drift over time favours no peer."""
        for peer in self._present if number % 2 == 0 else reversed(self._present):
            try:
                with peer() as serving:
                    self._measure(serving, number)
            except SERVER_FAILURES as error:
                self._leave_out(f"{peer.title}, repetition {number + 1}: {error}")

    def _measure(self, peer: Peer, number: int) -> None:
        kinds = [kind for kind in peer.kinds if not kind.alone and not kind.missing()]
        bench = Bench(peer, self._lean, self._options.warm_up_s)
        for kind in kinds:
            if self._prepare(bench, peer, kind, kinds):
                for cell in cells_of(kind, self._options):
                    self._cycles(bench, peer, kind, cell, number)
                self._hand_offs(bench, peer, kind, number)
        if peer.fails_over and not peer.fails_over.missing():
            self._fail_overs(bench, peer, peer.fails_over, number)

    def _prepare(self, bench: Bench, peer: Peer, kind: Kind, kinds: list[Kind]) -> bool:
        """Check and warm up one of the ``kinds`` of client, and return whether it can be measured."""
        self.found.servers[peer.name] = peer.version()
        if kind.library:
            self.found.libraries[kind.library] = version(kind.library)
        warm_up_s = peer.warm_up_s if self._options.warm_servers and kind is kinds[0] else 0.0
        try:
            bench.prove(kind)
            bench.warm_up(kind, max(self._options.warm_up_s, warm_up_s))
        except LoadFailed as error:
            self._leave_out(f"{peer.title}, {kind.name}: {error}")
            return False
        return True

    def _cycles(self, bench: Bench, peer: Peer, kind: Kind, cell: Cell, number: int) -> None:
        self._print(f"{number + 1}: {peer.title}, {kind.name}: {cell}")
        entry = self.found.cycles_of(peer.name, kind.name, cell)
        entry.samples += [None] * (number + 1 - len(entry.samples))
        try:
            entry.samples[number] = bench.cycles(kind, cell, self._options.seconds)
        except LoadFailed as error:
            self._leave_out(f"{peer.title}, {kind.name}, {cell}, repetition {number + 1}: {error}")

    def _hand_offs(self, bench: Bench, peer: Peer, kind: Kind, number: int) -> None:
        for hold_ms in self._options.hold_ms if kind.waits else ():
            entry = self.found.hand_offs_of(peer.name, kind.name, hold_ms / 1000)
            entry.times_s += [[] for _ in range(number - len(entry.times_s))]
            try:
                entry.times_s.append(bench.hand_offs(kind, hold_ms / 1000, self._options.seconds))
            except LoadFailed as error:
                self._leave_out(f"{peer.title}, {kind.name}, hand-over, repetition {number + 1}: {error}")

    def _fail_overs(self, bench: Bench, peer: Peer, kind: Kind, number: int) -> None:
        faults = [Fault.KILL] * self._options.kills + [Fault.STOP] * self._options.stops
        for turn, fault in enumerate(faults):
            self._print(f"{number + 1}/{self._options.repetitions} {peer.title}, {fault} of a leader")
            entry = self.found.fail_overs_of(peer.name, kind.name, fault)
            try:
                entry.gaps.append(bench.fail_over(kind, number * len(faults) + turn, fault))
            except LoadFailed as error:
                self._leave_out(f"{peer.title}, {fault} of a leader, repetition {number + 1}: {error}")

    def _leave_out(self, line: str) -> None:
        self.found.left_out.append(line)
        self._print(f"skipped: {line}")

    @staticmethod
    def _print(line: str) -> None:
        print(line, file=sys.stderr, flush=True)
