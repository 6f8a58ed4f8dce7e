"""Put a running peer under load, and measure its throughput, latency, CPU time and failover."""

from __future__ import annotations

import heapq
import itertools
import secrets
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec
import psutil

from holdfast_cli.bench.report import Quantiles, quantiles
from loadtests.harness.cpu import cpu_s

from . import lean_client
from .load_processes import Loader, Loaders, LoadFailed
from .messages import NAMES_EACH, Mode, Part, Timings
from .peers.base import Fault, Kind, Peer, PeerFailed, Shape

FAIL_OVER_WORKERS = 16
BEFORE_FAULT_S = 1.0
AFTER_FAULT_S = {Fault.KILL: 4.0, Fault.STOP: 6.0}
"""The seconds for which the load continues after a fault. A wait that has not ended by then counts up to that time."""


class Cell(msgspec.Struct, frozen=True, order=True):
    """The shape of one load.

    Attributes:
        apart: Each caller has its own connection. Otherwise the callers of a process share connections.
        alone: Each caller has its own process.
        once: Each name is used only once.
        work_ms: The time for which a caller sleeps while it holds a lock.
    """

    concurrency: int
    processes: int = 1
    apart: bool = False
    alone: bool = False
    once: bool = False
    work_ms: float = 0.0


class Sample(msgspec.Struct, frozen=True):
    """One measurement of a cell.

    Attributes:
        servers_us, clients_us: CPU microseconds per cycle.
        foreign_cores: The number of cores that unrelated processes kept busy.
        stolen: The fraction of the machine's CPU time that the hypervisor gave to other guests.
        wake_ups: The wake-ups of the client per cycle. They are counted only for single-caller processes.
        entries: The entries that the service added to its replicated logs per cycle, if it reports them.
    """

    cycles_per_s: float
    acquire_ms: Quantiles | None
    cycle_ms: Quantiles | None
    servers_us: float
    clients_us: float
    foreign_cores: float
    stolen: float
    errors: dict[str, int]
    wake_ups: float | None = None
    entries: float | None = None


class Gap(msgspec.Struct, frozen=True):
    """The interruption that a failover caused, in seconds.

    ``nobody_s`` is the longest time without a grant to any client. ``longest_s`` is the longest time without a grant to
    one particular client. The latter also shows a failover while other leaders keep granting their locks.
    """

    nobody_s: float
    longest_s: float


class Bench:
    """The measurements of one peer. ``lean`` is the program of the lean client, or None if it was not built."""

    def __init__(self, peer: Peer, lean: Path | None, warm_up_s: float = 1.0) -> None:
        self._peer = peer
        self._lean = lean
        self._warm_up_s = warm_up_s

    def prove(self, kind: Kind) -> None:
        """Check that a grant excludes other clients and that a release frees the lock. Raises :class:`LoadFailed`.

        The lean client runs this check itself whenever it starts.
        """
        if kind.shape is not Shape.PROGRAM:
            self._alone(self._part(kind, Mode.PROOF))

    def warm_up(self, kind: Kind, seconds: float) -> None:
        is_lean = kind.shape is Shape.PROGRAM  # Its separate connections reach every server of the peer.
        cell = Cell(8, 8, alone=True) if kind.alone else Cell(min(64, kind.workers_max), apart=is_lean)
        with self._loaders(kind, cell) as loaders:
            time.sleep(seconds)
            loaders.collect(0.0, 0.0)

    def cycles(self, kind: Kind, cell: Cell, seconds: float) -> Sample:
        """Measure lock cycles. Raises :class:`LoadFailed`, or `PeerFailed` if a server exits."""
        with self._loaders(kind, cell) as loaders:
            time.sleep(self._warm_up_s)
            servers = self._peer.pids()
            first, first_at = self._peer.log_entries(), time.monotonic()
            before = _CpuReading.now(servers, loaders.pids())
            time.sleep(seconds)
            after = _CpuReading.now(servers, loaders.pids())
            last, last_at = self._peer.log_entries(), time.monotonic()
            every = loaders.collect(before.at, after.at)
        if self._peer.pids() != servers:
            raise PeerFailed("a server exited during the measurement")
        entries_per_s = None if first is None or last is None else (last - first) / (last_at - first_at)
        return _sample(before, after, every, entries_per_s)

    def hand_offs(self, kind: Kind, hold_s: float, seconds: float) -> list[float]:
        """Return the sorted hand-over times in seconds. Raises :class:`LoadFailed`."""
        part = msgspec.structs.replace(self._part(kind, Mode.HAND_OFF), hold_s=hold_s, seconds=seconds)
        return sorted(self._alone(part).handoffs)

    def fail_over(self, kind: Kind, number: int, fault: Fault) -> Gap:
        """Kill or suspend a leader under load, measure the gap in grants, and restore the server.

        Raises :class:`LoadFailed`, or `PeerFailed` if the peer does not recover.
        """
        with self._loaders(kind, Cell(FAIL_OVER_WORKERS, once=True)) as loaders:
            time.sleep(self._warm_up_s + BEFORE_FAULT_S)
            fault_at = time.monotonic()
            self._peer.fail_leader(number, fault)
            time.sleep(AFTER_FAULT_S[fault])
            until = time.monotonic()
            every = loaders.collect(fault_at - BEFORE_FAULT_S, until)
        self._peer.restore()
        return gap_of([granted for timings in every for granted in timings.granted], fault_at, until)

    def _alone(self, part: Part) -> Timings:
        with Loaders([Loader.of(part)]) as loaders:
            return loaders.collect_single()

    def _loaders(self, kind: Kind, cell: Cell) -> Loaders:
        names_each = 0 if cell.once else NAMES_EACH
        if kind.shape is Shape.PROGRAM:
            assert self._lean is not None, "the lean client must be skipped if it is not built"
            target = self._peer.target(kind)
            connections = cell.concurrency if cell.apart else min(kind.clients_max, cell.concurrency)
            addresses = [f"127.0.0.1:{port}" for port in target["ports"]]
            command = lean_client.command(self._lean, kind.module, addresses, cell.concurrency, connections)
            return Loaders([Loader.of_program([*command, f"-names={names_each}"], target.get("api_key", ""))])
        part = msgspec.structs.replace(self._part(kind, Mode.CYCLE), names_each=names_each)
        if cell.alone:
            part = msgspec.structs.replace(part, mode=Mode.FORKED, workers=cell.processes, hold_s=cell.work_ms / 1000)
            return Loaders([Loader.of(part)])
        return Loaders([Loader.of(share) for share in shares(part, kind, cell)])

    def _part(self, kind: Kind, mode: Mode) -> Part:
        run = f"compare-{secrets.token_hex(4)}"
        return Part(mode, kind.module, kind.shape is Shape.THREADS, dict(self._peer.target(kind)), run)


def shares(part: Part, kind: Kind, cell: Cell) -> list[Part]:
    """Divide the workers of a cell as evenly as possible among its load processes."""
    found, first = [], 0
    for number in range(cell.processes):
        workers = (cell.concurrency - first) // (cell.processes - number)
        clients = workers if cell.apart else min(kind.clients_max, workers)
        found.append(msgspec.structs.replace(part, first_worker=first, workers=workers, clients=clients))
        first += workers
    return found


def gap_of(granted: Sequence[Sequence[float]], fault_at: float, until: float) -> Gap:
    """Return the gap after a fault, given each worker's sorted grant times. Raises :class:`LoadFailed`.

    If a worker is still waiting when the measurement ends at ``until``, its wait so far counts.
    """
    if not any(time > fault_at for times in granted for time in times):
        raise LoadFailed("no lock was granted after the leader failed")

    def longest(times: Iterable[float]) -> float:
        bounded = itertools.chain([fault_at - BEFORE_FAULT_S], times, [until])
        return max(later - earlier for earlier, later in itertools.pairwise(bounded) if later > fault_at)

    return Gap(longest(heapq.merge(*granted)), max(map(longest, granted)))


class _CpuReading(msgspec.Struct, frozen=True):
    """The CPU seconds that had been used up to the time ``at``."""

    at: float
    servers: float
    clients: float
    machine: float
    stolen: float

    @classmethod
    def now(cls, servers: Iterable[int], clients: Iterable[int]) -> _CpuReading:
        # Find the processes first. That is slow on a busy machine, and must not happen between two readings.
        trees = [[_Tree(pid) for pid in pids] for pids in (servers, clients)]
        machine = psutil.cpu_times()
        idle = machine.idle + machine.iowait + machine.steal
        servers_s, clients_s = (sum(tree.used_s() for tree in part) for part in trees)
        # Linux already includes guest time in user time.
        busy = sum(machine) - idle - machine.guest - machine.guest_nice
        return cls(time.monotonic(), servers_s, clients_s, busy, machine.steal)


class _Tree:
    """A process together with its descendants, including those that have exited."""

    def __init__(self, pid: int) -> None:
        self._process = psutil.Process(pid)
        self._children = self._process.children(recursive=True)

    def used_s(self) -> float:
        ended = self._process.cpu_times()
        total = cpu_s(self._process.pid) + ended.children_user + ended.children_system
        for child in self._children:
            try:
                total += cpu_s(child.pid)
            except OSError:
                continue  # The child has exited, so its time now counts towards its parent.
        return total


def _sample(before: _CpuReading, after: _CpuReading, every: Sequence[Timings], entries_per_s: float | None) -> Sample:
    seconds = after.at - before.at
    acquires = list(heapq.merge(*(timings.acquires for timings in every)))
    cycles = list(heapq.merge(*(timings.cycles for timings in every)))
    errors: Counter[str] = Counter()
    for timings in every:
        errors.update(timings.errors)
    if not cycles:
        raise LoadFailed(f"no cycle completed in {seconds:.1f} s; errors: {dict(errors)}")
    servers, clients = after.servers - before.servers, after.clients - before.clients
    return Sample(
        round(len(cycles) / seconds, 1),
        quantiles(acquires),
        quantiles(cycles),
        round(1e6 * servers / len(cycles), 1),
        round(1e6 * clients / len(cycles), 1),
        round(max(0.0, (after.machine - before.machine - servers - clients) / seconds), 2),
        round((after.stolen - before.stolen) / seconds / (psutil.cpu_count() or 1), 3),
        dict(errors),
        None if every[0].wake_ups is None else round(every[0].wake_ups, 2),
        None if entries_per_s is None else round(entries_per_s * seconds / len(cycles), 2),
    )
