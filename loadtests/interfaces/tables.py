"""Summarise the rounds of the benchmark. Every ratio is taken within a round."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from statistics import geometric_mean

import msgspec
from rich.table import Table

from loadtests.harness.spread import INTERVAL_SAMPLES_MIN, Spread, interval
from loadtests.harness.tables import figure, integer_median, numbers, span, table_of, with_span

from .loads import CYCLE, HOLD_REFERENCE, HOLDFAST, REFERENCES, Load
from .turns import Sample

CONDITIONS_TITLE = "Servers and conditions"
HEADLINE_SAMPLES = "each figure of the README"
"""The row of that table that has the number and the duration of the headline's samples."""


class Series(msgspec.Struct):
    """The measurements of one load, by round. ``baseline`` has those of the second build, if it was measured."""

    load: Load
    samples: dict[int, Sample] = {}
    baseline: dict[int, Sample] = {}


def spread(samples: dict[int, Sample], field: str) -> Spread | None:
    return Spread.of(map(attrgetter(field), samples.values()))


def cpu_ratios(samples: dict[int, Sample], divisors: dict[int, Sample]) -> list[float]:
    return [samples[number].servers_us / divisors[number].servers_us for number in samples if number in divisors]


def cost_table(results: Sequence[Series], unit: str) -> Table:
    """Return the costs of the operation ``unit``."""
    table = table_of(f"Cost of a {unit} by interface", ["service", "interface"])
    numbers(table, ("callers", f"{unit}s/s", "p99 ms", "server CPU µs", "vs etcd", "router's part", "client CPU µs"))
    numbers(table, ["log entries"])
    chosen = {each.load: each.samples for each in results if each.load.operation == unit}
    for load in sorted(chosen, key=lambda load: (load.callers, load.interface.service != HOLDFAST)):
        samples, interface = chosen[load], load.interface
        peer = HOLD_REFERENCE if interface.hold_s else REFERENCES[interface.shared]
        reference = chosen.get(Load(peer, load.callers, unit), {})
        table.add_row(
            interface.service,
            interface.title,
            str(load.callers),
            with_span(spread(samples, "per_s")),
            with_span(spread(samples, "p99_ms"), 1),
            with_span(spread(samples, "servers_us")),
            with_span(Spread.of(cpu_ratios(samples, reference)), 2),
            integer_median(spread(samples, "router_us")) if interface.service == HOLDFAST else "",
            integer_median(spread(samples, "client_us")),
            figure(spread(samples, "entries"), 2),
        )
    return table


def gain_table(results: Sequence[Series], commit: str) -> Table:
    """Return the baseline's server CPU time divided by that of this build, as a geometric mean over the rounds."""
    table = table_of(f"Gain in server CPU time per operation over {commit}", ["interface"])
    numbers(table, ("callers", "µs before", "µs now", "gain", "95 % interval", "min to max", "entries before", "now"))
    numbers(table, ["now / before"])
    for each in results:
        if gains := cpu_ratios(each.baseline, each.samples):
            mean, *bounds = interval(gains) if len(gains) >= INTERVAL_SAMPLES_MIN else [geometric_mean(gains)]
            table.add_row(
                each.load.interface.title + ("" if each.load.operation == CYCLE else f", {each.load.operation}"),
                str(each.load.callers),
                *(integer_median(spread(side, "servers_us")) for side in (each.baseline, each.samples)),
                f"{mean:.2f}",
                " to ".join(f"{bound:.2f}" for bound in bounds),
                span(Spread.of(gains), 2),
                *(figure(spread(side, "entries"), 2) for side in (each.baseline, each.samples)),
                f"{1 / mean:.3f}" + (f" ({1 / bounds[1]:.3f} to {1 / bounds[0]:.3f})" if bounds else ""),
            )
    return table
