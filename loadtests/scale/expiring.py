"""Measure how other callers are affected when many leases of a killed holder expire within one second."""

from __future__ import annotations

import time

import msgspec
from rich.table import Table

from holdfast.cluster import LocalCluster
from loadtests.harness.spread import Spread
from loadtests.harness.tables import facts, with_span

from .holders import Holders
from .probe import Observation, Probe

TTL_S = 4.0
WITHIN_S = 0.95
"""The time over which the locks are acquired, so that all their leases expire within one second."""
WORKERS = 64
WARM_UP_S = 2.0
SETTLE_S = 1.0


class Expiry(msgspec.Struct, frozen=True):
    """The other callers' cycles in the second before the holder started, and in the second when its leases expired."""

    before: Observation
    during: Observation

    @property
    def p99_ratio(self) -> float | None:
        if self.before.cycle_ms is None or self.during.cycle_ms is None:
            return None
        return round(self.during.cycle_ms.p99 / self.before.cycle_ms.p99, 2)


class Expiring(msgspec.Struct, frozen=True):
    leases: int
    rounds: list[Expiry]
    p99_ratio: Spread | None
    left_held: int
    """The number of locks that were still held at the end. The result is valid only if all the leases have expired."""

    @property
    def table(self) -> Table:
        return facts(
            f"{self.leases:,} leases expire within a second",
            {"p99 of other callers, as a multiple of its baseline": with_span(self.p99_ratio, 2)},
        )


def expiring(cluster: LocalCluster, count: int, rounds: int) -> Expiring:
    """Let ``count`` leases expire in each round, while ``WORKERS`` other callers acquire and release locks."""
    seen = []
    with Probe(cluster, WORKERS) as probe:
        time.sleep(WARM_UP_S)
        for number in range(rounds):
            before = probe.watch(1.0)
            with Holders(cluster, count, TTL_S, first=number * count, over_s=WITHIN_S) as holders:
                holders.kill()
                begins = min(held.first_at for held in holders.held) + TTL_S
            time.sleep(max(0.0, begins + 1.0 - time.monotonic()))
            seen.append(Expiry(before, probe.observe(begins, begins + 1.0)))
            time.sleep(SETTLE_S)
    left = sum(group.held for group in cluster.status().nodes[0].groups)
    return Expiring(count, seen, Spread.of(each.p99_ratio for each in seen), left)
