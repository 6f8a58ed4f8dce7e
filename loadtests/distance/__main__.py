"""Measure acquires, elections and snapshots between three distant zones, beside etcd. Exit with 1 if an aim is missed.

At a round trip of 150 ms, the median acquire among 32 callers should take at most 1.25 round trips, and all groups
should have a leader within 3 s of a kill. A snapshot should send at most 1.2 times its size at any distance.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import uvloop

from holdfast.cluster import ClusterError
from loadtests.compare.peers.etcd import TRANSACTION
from loadtests.harness.relays import Relays
from loadtests.harness.servers import PeerFailed
from loadtests.harness.spread import Spread
from loadtests.harness.tables import figure, numbers, show, span, table_of
from loadtests.harness.workers import RunFailed
from loadtests.harness.zones import ZonedCluster, separate_zones

from .latency import CALLERS, Latency, measure_latency
from .services import HOME, DistantEtcd, DistantHoldfast, Service
from .snapshot import MEGABITS, Transfer, measure_transfer

GROUPS: Final = 8
AIMS_AT_MS: Final = 150
ROUND_TRIPS_MAX: Final = 1.25
ELECTION_S_MAX: Final = 3.0
SENT_RATIO_MAX: Final = 1.2


class Report:
    """The result tables, and the aims that Holdfast has missed."""

    def __init__(self) -> None:
        self.missed: list[str] = []
        self.acquires = table_of("Median acquire in the leader's zone", ["round trip", "service", "client"])
        numbers(self.acquires, *([f"{kind}: ms", "round trips"] for kind in ("alone", f"{CALLERS} callers", "first")))
        self.elections = table_of("Time from a kill until every group has a leader", ["round trip", "service"])
        numbers(self.elections, ["kills", "median ms", "min to max"])
        self.snapshots = table_of(f"A new Holdfast replica at {MEGABITS} Mbit/s", ["round trip"])
        numbers(self.snapshots, ["snapshot MB", "sent MB", "sent / size", "seconds"])

    def add_latency(self, round_trip_ms: int, service: str, client: str, latency: Latency) -> None:
        cells = [cell for each_ms in latency for cell in (f"{each_ms:.1f}", f"{each_ms / round_trip_ms:.2f}")]
        self.acquires.add_row(f"{round_trip_ms} ms", service, client, *cells)
        if (service, round_trip_ms) == (DistantHoldfast.title, AIMS_AT_MS):
            self._check(f"round trips per {client} acquire", latency.crowded_ms / round_trip_ms, ROUND_TRIPS_MAX)

    def add_elections(self, round_trip_ms: int, service: str, times_s: list[float]) -> None:
        spread = Spread.of(1000 * each for each in times_s)
        self.elections.add_row(f"{round_trip_ms} ms", service, str(len(times_s)), figure(spread, 0), span(spread))
        if (service, round_trip_ms) == (DistantHoldfast.title, AIMS_AT_MS):
            self._check("seconds without a leader", max(times_s), ELECTION_S_MAX)

    def add_transfer(self, round_trip_ms: int, transfer: Transfer) -> None:
        ratio = transfer.sent_bytes / transfer.size_bytes
        values = (transfer.size_bytes / 1e6, transfer.sent_bytes / 1e6, ratio, transfer.seconds)
        self.snapshots.add_row(f"{round_trip_ms} ms", *(f"{value:.2f}" for value in values))
        self._check("bytes sent per snapshot byte", ratio, SENT_RATIO_MAX)

    def _check(self, what: str, value: float, most: float) -> None:
        if value > most:
            self.missed.append(f"the {what} must be at most {most:g}, got {value:.2f}")


async def compare(services: list[Service], round_trip_ms: int, options: argparse.Namespace, report: Report) -> None:
    """Measure the services in turn. While Holdfast settles after a kill, etcd is measured."""
    for service in services:
        await service.settle()
        for client, connect in service.clients.items():
            latency = await measure_latency(connect, round_trip_ms, options.seconds)
            report.add_latency(round_trip_ms, service.title, client, latency)
    times_s: dict[str, list[float]] = {service.title: [] for service in services}
    for service in services * options.kills:
        await service.settle()
        times_s[service.title].append(await service.fail_over())
    for title, each in times_s.items():
        report.add_elections(round_trip_ms, title, each)


async def measure(options: argparse.Namespace) -> Report:
    report = Report()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(prefix="holdfast-distance-")))
        relays = stack.enter_context(Relays())
        services: list[Service] = [DistantHoldfast(stack.enter_context(ZonedCluster(directory, relays, GROUPS, HOME)))]
        if not options.without_etcd:
            etcd = DistantEtcd(relays)
            stack.enter_context(etcd)
            services.insert(0, etcd)
        for round_trip_ms in options.round_trips:
            print(f"Measuring acquires and elections at {round_trip_ms} ms ...", file=sys.stderr)
            separate_zones(relays, round_trip_ms)
            await compare(services, round_trip_ms, options, report)
    for round_trip_ms in options.round_trips:
        print(f"Measuring a snapshot at {round_trip_ms} ms ...", file=sys.stderr)
        report.add_transfer(round_trip_ms, await measure_transfer(round_trip_ms, options.locks))
    return report


def parse_options(words: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m loadtests.distance", description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    parser.add_argument(
        "--round-trips", nargs="+", type=int, default=[2, 30, 150], metavar="MS", help="round trips between the zones"
    )
    parser.add_argument("--seconds", type=float, default=2.5, help="duration of each latency measurement")
    parser.add_argument("--kills", type=int, default=2, help="number of leaders to kill at each round trip")
    parser.add_argument("--locks", type=int, default=9000, help="number of locks in the snapshot, of about 1 KB each")
    parser.add_argument("--without-etcd", action="store_true", help="measure only Holdfast")
    options = parser.parse_args(words)
    limits = [("seconds", options.seconds, 600), ("kills", options.kills, 100), ("locks", options.locks, 50_000)]
    for name, value, most in [*limits, *(("round-trips", each, 400) for each in options.round_trips)]:
        if not 0 < value <= most:
            parser.error(f"--{name} must be above 0 and at most {most}, got {value:g}")
    if not options.without_etcd and (missing := DistantEtcd.missing() or TRANSACTION.missing()):
        parser.error(f"{missing}, or add --without-etcd")
    return options


def main(words: Sequence[str] | None = None) -> int:
    try:
        report = uvloop.run(measure(parse_options(words)))
    except (RunFailed, PeerFailed, ClusterError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    show(report.acquires, report.elections, report.snapshots)
    for missed in report.missed:
        print(f"missed: {missed}", file=sys.stderr)
    return 1 if report.missed else 0


if __name__ == "__main__":
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"  # This process has etcd's client, and forks only to start servers.
    sys.exit(main())
