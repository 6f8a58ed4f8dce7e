"""The results of a comparison, and the medians, ranges and ratios that are calculated from them."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence

import msgspec

from holdfast_cli.bench.report import Machine, Quantiles, quantiles
from loadtests.harness.servers import Fault
from loadtests.harness.spread import Spread

from .measuring import Cell, Gap, Sample

OURS = "holdfast"


class Cycles(msgspec.Struct):
    """The results of one kind of client under one load. ``samples`` has one item per repetition, None if it failed."""

    peer: str
    kind: str
    cell: Cell
    samples: list[Sample | None] = []

    def spread(self, figure: Callable[[Sample], float | None]) -> Spread | None:
        return Spread.of(figure(sample) for sample in self.samples if sample is not None)


class HandOffs(msgspec.Struct):
    """The hand-over times with one hold time, ``hold_s``. ``times_s`` has one sorted list per repetition."""

    peer: str
    kind: str
    hold_s: float
    times_s: list[list[float]] = []

    def quantiles(self) -> Quantiles | None:
        """Return the quantiles over all repetitions, in milliseconds."""
        return quantiles(sorted(time for times in self.times_s for time in times))

    def medians_ms(self) -> list[float | None]:
        return [1000 * statistics.median(times) if times else None for times in self.times_s]


class FailOvers(msgspec.Struct):
    """The gaps that one kind of fault caused, over all repetitions."""

    peer: str
    kind: str
    fault: Fault
    gaps: list[Gap] = []


class Comparison(msgspec.Struct):
    machine: Machine
    commit: str
    at: str
    seconds: float
    repetitions: int
    servers: dict[str, str] = {}
    """The version of each peer's servers."""
    libraries: dict[str, str] = {}
    """The version of each client library, by package name."""
    cycles: list[Cycles] = []
    hand_offs: list[HandOffs] = []
    fail_overs: list[FailOvers] = []
    left_out: list[str] = []

    def cycles_of(self, peer: str, kind: str, cell: Cell) -> Cycles:
        """Return the entry for this client and load, and create it if it does not exist."""
        for each in self.cycles:
            if (each.peer, each.kind, each.cell) == (peer, kind, cell):
                return each
        self.cycles.append(Cycles(peer, kind, cell))
        return self.cycles[-1]

    def hand_offs_of(self, peer: str, kind: str, hold_s: float) -> HandOffs:
        for each in self.hand_offs:
            if (each.peer, each.kind, each.hold_s) == (peer, kind, hold_s):
                return each
        self.hand_offs.append(HandOffs(peer, kind, hold_s))
        return self.hand_offs[-1]

    def fail_overs_of(self, peer: str, kind: str, fault: Fault) -> FailOvers:
        for each in self.fail_overs:
            if (each.peer, each.kind, each.fault) == (peer, kind, fault):
                return each
        self.fail_overs.append(FailOvers(peer, kind, fault))
        return self.fail_overs[-1]


class Ratio(msgspec.Struct):
    """Holdfast's results divided by a peer's. Each ratio is taken within one repetition, and dicts are by concurrency.

    ``throughput_best`` compares the best throughput of each at any concurrency. ``throughput_servers`` compares
    Holdfast's best with what the peer's servers could do if they had all cores and their clients used no CPU.
    """

    peer: str
    kind: str
    throughput: dict[int, Spread]
    throughput_apart: dict[int, Spread]
    throughput_best: Spread | None
    throughput_servers: Spread | None
    cpu: dict[int, Spread]
    acquire_p50: dict[int, Spread]
    hand_off_p50: Spread | None
    gaps: dict[Fault, float]


def throughput(sample: Sample) -> float:
    return sample.cycles_per_s


def cpu_us(sample: Sample) -> float:
    return sample.servers_us + sample.clients_us


def acquire_p50_ms(sample: Sample) -> float | None:
    return sample.acquire_ms.p50 if sample.acquire_ms else None


def ratios(found: Comparison) -> list[Ratio]:
    """Return the ratios for each kind of client of every other peer, or none if Holdfast was not measured.

    Single-caller processes are left out. :func:`by_peer` compares those.
    """
    cells = [cycles for cycles in found.cycles if not cycles.cell.alone]
    ours = [cycles for cycles in cells if cycles.peer == OURS]
    kinds = dict.fromkeys((cycles.peer, cycles.kind) for cycles in cells if cycles.peer != OURS)
    return [_ratio(found, ours, peer, kind) for peer, kind in kinds] if ours else []


def by_peer(found: Comparison, cycles: Cycles, peer: str, figure: Callable[[Sample], float]) -> Spread | None:
    """Divide a result of single-caller processes by the result of ``peer`` under the same load, turn by turn."""
    theirs = [each for each in found.cycles if (each.peer, each.cell) == (peer, cycles.cell)]
    return Spread.of(_divided(best_of([cycles], figure), best_of(theirs, figure)))


def _ratio(found: Comparison, ours: Sequence[Cycles], peer: str, kind: str) -> Ratio:
    theirs = [cycles for cycles in found.cycles if (cycles.peer, cycles.kind) == (peer, kind)]
    cores = found.machine.cores

    def by_concurrency(figure: Callable[[Sample], float | None], *, apart: bool, least: bool) -> dict[int, Spread]:
        spreads = {}
        for concurrency in sorted({cycles.cell.concurrency for cycles in theirs}):
            pick = (concurrency, apart)
            one, other = (best_of(shaped(side, *pick), figure, least=least) for side in (ours, theirs))
            if spread := Spread.of(_divided(one, other)):
                spreads[concurrency] = spread
        return spreads

    best = best_of(ours, throughput)
    ceilings = best_of(theirs, lambda sample: 1e6 * cores / sample.servers_us if sample.servers_us else None)
    return Ratio(
        peer,
        kind,
        by_concurrency(throughput, apart=False, least=False),
        by_concurrency(throughput, apart=True, least=False),
        Spread.of(_divided(best, best_of(theirs, throughput))),
        Spread.of(_divided(best, ceilings)),
        by_concurrency(cpu_us, apart=False, least=True),
        by_concurrency(acquire_p50_ms, apart=False, least=True),
        _hand_off_ratio(found.hand_offs, peer, kind),
        _gap_ratios(found.fail_overs, peer),
    )


def best_of(
    cells: Sequence[Cycles], figure: Callable[[Sample], float | None], *, least: bool = False
) -> list[float | None]:
    """Return the best value among the cells for each repetition, or None where no cell has a value."""
    pick = min if least else max
    rows = []
    for number in range(max((len(cycles.samples) for cycles in cells), default=0)):
        row = [cycles.samples[number] for cycles in cells if number < len(cycles.samples)]
        values = [value for sample in row if sample is not None and (value := figure(sample)) is not None]
        rows.append(pick(values) if values else None)
    return rows


def shaped(cells: Sequence[Cycles], concurrency: int, apart: bool) -> list[Cycles]:
    return [cycles for cycles in cells if (cycles.cell.concurrency, cycles.cell.apart) == (concurrency, apart)]


def _divided(ours: Sequence[float | None], theirs: Sequence[float | None]) -> list[float | None]:
    """Divide the values of each repetition. The result is None where either value is missing."""
    return [one / other if one is not None and other else None for one, other in zip(ours, theirs, strict=False)]


def _hand_off_ratio(hand_offs: Sequence[HandOffs], peer: str, kind: str) -> Spread | None:
    """Return the ratio of hand-over times at the shortest hold time with which both services were measured."""
    ours = {each.hold_s: each for each in hand_offs if each.peer == OURS}
    theirs = {each.hold_s: each for each in hand_offs if (each.peer, each.kind) == (peer, kind)}
    both = sorted(ours.keys() & theirs.keys())
    return Spread.of(_divided(ours[both[0]].medians_ms(), theirs[both[0]].medians_ms())) if both else None


def _gap_ratios(fail_overs: Sequence[FailOvers], peer: str) -> dict[Fault, float]:
    """Return, for each fault, the ratio of the longest times that a single client went without a grant."""
    medians = {
        (each.peer, each.fault): statistics.median(gap.longest_s for gap in each.gaps)
        for each in fail_overs
        if each.gaps
    }
    return {
        fault: medians[OURS, fault] / medians[peer, fault]
        for fault in Fault
        if (OURS, fault) in medians and (peer, fault) in medians
    }
