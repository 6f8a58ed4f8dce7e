"""Measure the share of the grants that an agent makes by itself when processes reuse lock names."""

from __future__ import annotations

import multiprocessing
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial
from random import Random

import msgspec
from rich.table import Table

import holdfast.sync
from holdfast.cluster import LocalCluster
from loadtests.harness.local_agent import local_agent
from loadtests.harness.tables import facts

from .idle_locks import THREADS, agent_counts

WORK_S = 0.01
SHARED_NAMES = 100
ROUNDS = 3
"""The number of measured rounds over the names that are used in turn."""


class Share(msgspec.Struct, frozen=True):
    """A number of grants, and how many of them the agent made without contacting the service."""

    grants: int
    granted_here: int

    def __str__(self) -> str:
        return f"{self.granted_here:,} of {self.grants:,} ({self.granted_here / self.grants:.1%})"


class Reuse(msgspec.Struct, frozen=True):
    """The results of the measurement.

    Attributes:
        in_turn: One process uses ``count`` names in turn, after its threads have used each of them twice.
        shared: ``processes`` processes choose among ``SHARED_NAMES`` names at random. Their first uses count too.
    """

    count: int
    in_turn: Share
    processes: int
    shared: Share

    @property
    def table(self) -> Table:
        shared = f"{self.processes} processes share {SHARED_NAMES} names with {WORK_S * 1000:.0f} ms of work"
        return facts(
            "Grants that an agent makes without contacting the cluster",
            {
                f"{self.count:,} names in turn, after the second use of each": str(self.in_turn),
                f"{shared}, from the first use": str(self.shared),
            },
        )


def _share(url: str, use: Callable[[], int]) -> Share:
    """Call ``use``, which returns its number of grants, and count those that the agent made by itself."""
    before = agent_counts(url)["granted_here"]
    return Share(use(), agent_counts(url)["granted_here"] - before)


def _use(client: holdfast.sync.Client, number: int) -> None:
    client.lock(f"turn/{number}").acquire().release()


def _use_in_turn(client: holdfast.sync.Client, count: int) -> int:
    for number in range(count * ROUNDS):
        _use(client, number % count)
    return count * ROUNDS


def _use_at_random(url: str, api_key: str, seconds: float, seed: int) -> int:
    rng, grants = Random(seed), 0
    with holdfast.sync.connect(url, api_key) as client:
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            with client.lock(f"shared/{rng.randrange(SHARED_NAMES)}"):
                time.sleep(WORK_S)
            grants += 1
    return grants


def reuse(cluster: LocalCluster, count: int, processes: int, seconds: float) -> Reuse:
    """Run both measurements with a new agent."""
    with local_agent(cluster) as (_agent, url), holdfast.sync.connect(url, cluster.api_key) as client:
        # The agent keeps a lock from its second use, for half its TTL. Threads finish a round well within that time.
        with ThreadPoolExecutor(THREADS) as threads:
            for _ in range(2):
                list(threads.map(partial(_use, client), range(count)))
        in_turn = _share(url, partial(_use_in_turn, client, count))
        with ProcessPoolExecutor(processes, multiprocessing.get_context("spawn")) as pool:
            use = partial(_use_at_random, url, cluster.api_key, seconds)
            shared = _share(url, lambda: sum(pool.map(use, range(processes))))
    return Reuse(count, in_turn, processes, shared)
