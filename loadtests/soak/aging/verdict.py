"""Check the results of an aging soak. Growth is measured per connection, so a slow machine hides no leak."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise
from statistics import linear_regression
from typing import Final, NamedTuple

import msgspec

from holdfast_common.protocol.limits import CLIENT_IDLE_MS
from loadtests.soak.growth import MIB
from loadtests.soak.verdict import Check

RESULTS: Final = "aging.json"
CONNECTIONS_MIN: Final = 200_000
"""The fewest connections that pass. The first half must fill the servers' bounded state, and cover the first 80,000
connections, in which most of the router's fragmentation arises."""
FAILED_RATIO_MAX: Final = 0.01
"""The fraction of each use that may fail. The callers do not retry, not even during an election."""
MIB_PER_CONNECTION_MAX: Final = 1 / 10_000
KINDS: Final = {
    "memory": "memory",
    "live": "memory",
    "pinned": "memory",
    "descriptors": "descriptors",
    "threads": "threads",
}
"""The fields of `Usage` that are checked, each with the kind of allowance that it gets."""
COUNT_RISE_MAX: Final = 3
"""The allowed rise of descriptors and of threads."""
REVOKED_DESCRIPTORS: Final = 12
"""The agent's descriptors for the processes whose keys one round revokes. It closes them after their locks expire."""
REVOKED_S: Final = 120
"""The time until then: the TTL, and a minute."""
TYPES_SHOWN: Final = 5
RECORDER_CACHE_MIB: Final = 8
"""The limit of SQLite's cache, which fills with the history's age and not with the number of connections."""
CLIENT_MIB: Final = 1.15 * 1400 / MIB
"""The memory that a node needs for each recent client, from docs/operations/capacity.md."""


class Usage(msgspec.Struct):
    memory: float
    """The largest resident set size of the round, in MiB. At rest, it depends on the last garbage collection."""
    descriptors: int
    threads: int
    live: float = 0.0
    """The MiB that are still allocated at rest after a full garbage collection."""
    pinned: float = 0.0
    """The MiB of the resident pages that the allocators then cannot return, which includes their fragmentation."""
    garbage: float = 0.0
    """The MiB that this collection freed."""
    types: dict[str, int] = {}
    """The bytes of live Python objects by type, in the first and the last round of the second half."""


class Round(msgspec.Struct):
    ended_s: float
    served: dict[str, int]
    """The number of connections since the start, by their use."""
    used: dict[str, Usage]

    @property
    def connections(self) -> int:
        return sum(self.served.values())

    @property
    def clients(self) -> int:
        """The number of connections that have registered with a group."""
        return sum(self.served.get(use, 0) for use in ("sdk hold", "sdk wait", "grpc hold"))


class Results(msgspec.Struct):
    connections: int
    """The number of connections that the run was asked for."""
    rounds: list[Round] = []
    failed: dict[str, int] = {}
    last_errors: dict[str, str] = {}
    leader_changes: int = 0
    exports: int = 0
    troubles: list[str] = []


class Rise(NamedTuple):
    """The growth of one resource of one process in the second half of the run."""

    process: str
    resource: str
    last: float
    rise: float
    allowed: float

    def __str__(self) -> str:
        return f"{self.process}: {self.resource} rose by {self.rise:,.1f}, at most {self.allowed:,.1f} allowed"


def checks(results: Results) -> list[Check]:
    """Return the conditions of an aging soak. It has passed if all of them have."""
    served = results.rounds[-1].served if results.rounds else {}
    total, wanted = sum(served.values()), max(results.connections, CONNECTIONS_MIN)
    failing = [
        Check(False, f"{use} failed {count:,} times, last with {results.last_errors[use]}")
        for use, count in results.failed.items()
        if count > FAILED_RATIO_MAX * served.get(use, 0)
    ]
    growing = [Check(False, str(each)) for each in rises(results.rounds) if each.rise > each.allowed]
    changes = f"{results.leader_changes} forced changes of leaders, and {results.exports:,} accepted exports"
    return [
        Check(total >= wanted, f"{total:,} connections were served, at least {wanted:,} wanted"),
        *(failing or [Check(True, f"{sum(results.failed.values()):,} connections failed")]),
        Check(results.leader_changes > 0 and results.exports > 0, changes),
        Check(not results.troubles, f"errors of the cluster: {'; '.join(results.troubles) or 'none'}"),
        *(growing or [Check(True, "no process kept growing in memory, descriptors or threads")]),
    ]


def middle_of(rounds: int) -> int:
    """Return the index of the round whose end is the start of the second half."""
    return (rounds - 1) // 2


def second_half(rounds: Sequence[Round]) -> Sequence[Round]:
    return rounds[middle_of(len(rounds)) :]


def growing_types(rounds: Sequence[Round]) -> Iterator[tuple[str, str, int]]:
    """Yield the types whose objects grew most in each process, with their rise in bytes."""
    half = second_half(rounds)
    for process, first in half[0].used.items() if half else ():
        rise = Counter(half[-1].used[process].types) - Counter(first.types)
        yield from ((process, *each) for each in rise.most_common(TYPES_SHOWN))


def rises(rounds: Sequence[Round]) -> Iterator[Rise]:
    """Yield the rise of the straight line that best fits each resource in the second half of the rounds."""
    half = second_half(rounds)
    counts = [each.connections for each in half]
    if len(set(counts)) < 2:
        return
    span = counts[-1] - counts[0]
    # A node keeps the memory of its peak.
    recent = [_recent_clients(rounds, each.ended_s) for each in rounds]
    new_clients = max(recent) - max(recent[: len(rounds) - len(half) + 1])
    revoking_rounds = sum(each.ended_s > half[-1].ended_s - REVOKED_S for each in half)
    bounded = {
        ("node", "memory"): new_clients * CLIENT_MIB,
        ("recorder", "memory"): RECORDER_CACHE_MIB,
        ("agent", "descriptors"): revoking_rounds * REVOKED_DESCRIPTORS,
    }
    for process in half[0].used:
        for resource, kind in KINDS.items():
            values = [getattr(each.used[process], resource) for each in half]
            allowed = span * MIB_PER_CONNECTION_MAX if kind == "memory" else COUNT_RISE_MAX
            allowed += bounded.get((process.split()[0], kind), 0)
            yield Rise(process, resource, values[-1], linear_regression(counts, values).slope * span, allowed)


def _recent_clients(rounds: Sequence[Round], at_s: float) -> int:
    """Return the number of clients that the groups still remember at ``at_s``."""
    return sum(
        each.clients - before.clients
        for before, each in pairwise([Round(0, {}, {}), *rounds])
        if at_s - CLIENT_IDLE_MS / 1000 < each.ended_s <= at_s
    )
