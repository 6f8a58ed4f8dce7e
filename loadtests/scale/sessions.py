"""Measure the CPU cost of keeping many idle sessions alive."""

from __future__ import annotations

import time

import msgspec
from rich.table import Table

from holdfast.cluster import LocalCluster
from loadtests.harness.tables import facts

from .holders import Holders
from .usage import Cores, Usage, memory_mib

RENEWALS_PER_TTL = 3


class Sessions(msgspec.Struct, frozen=True):
    """The results of the measurement. ``cores`` is the CPU usage during ``kept_s`` seconds with only keepalives."""

    sessions: int
    processes: int
    ttl_s: float
    seconds_to_open: float
    kept_s: float
    cores: Cores
    still_held: int
    memory_mib: dict[str, float]

    @property
    def table(self) -> Table:
        cores = {"clients": self.cores.clients, "router": self.cores.router, "nodes": self.cores.nodes}
        return facts(
            f"{self.sessions:,} idle sessions with one lock each and a TTL of {self.ttl_s:g} s",
            {
                **{f"CPU of the {part}": f"{100 * used:.1f} % of a core" for part, used in cores.items()},
                f"locks still held after {self.kept_s:g} s": f"{self.still_held:,}",
            },
        )


def sessions(cluster: LocalCluster, count: int, processes: int, ttl_s: float, seconds: float) -> Sessions:
    """Open ``count`` sessions with one lock each, spread evenly over one renewal interval, and keep them alive."""
    with Holders(cluster, count, ttl_s, processes=processes, per_session=1, over_s=ttl_s / RENEWALS_PER_TTL) as holders:
        # Wait until every session has been renewed once.
        time.sleep(ttl_s / RENEWALS_PER_TTL)
        usage = Usage(cluster, holders.pids)
        time.sleep(seconds)
        cores, memory, took_s = usage.cores(), memory_mib(cluster), holders.took_s
        still = holders.release()
    return Sessions(count, processes, ttl_s, took_s, seconds, cores, still, memory)
