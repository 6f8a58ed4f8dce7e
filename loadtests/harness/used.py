"""Bring a cluster to the moment at which a restart costs most, whatever the build's snapshot policy is.

A restart applies the entries after each group's snapshot, and verifies the whole journal. Both amounts rise and fall,
so this module watches them on one node while it makes single calls.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from holdfast.cluster import LocalCluster

from .filler import Filler

NODE = 1
"""The node that is watched. The others receive the same entries."""
HELD = 1000
"""The number of locks that a used cluster holds, unless a test needs another."""
TIMEOUT_S = 300.0
CALLS_PER_STEP = 200
STATUS_EVERY_S = 1.0
"""The interval between requests for the applied indices. A router sends only ten statuses a second."""
NEARLY = 0.95
"""The fraction of the worst load on a restart that suffices. The worst itself shows only after it has passed."""


class Moment(NamedTuple):
    applied: dict[int, int]
    snapshots: dict[int, int]
    """The index of each shard group's newest snapshot, or 0."""
    journal_bytes: int

    @property
    def backlog(self) -> int:
        """The number of entries that a restart would apply."""
        return sum(index - self.snapshots[group] for group, index in self.applied.items())

    @property
    def severity(self) -> int:
        return self.backlog * self.journal_bytes

    def has_snapshots_after(self, earlier: Moment) -> bool:
        return all(self.snapshots[group] > index for group, index in earlier.applied.items())


def data_of(cluster: LocalCluster) -> Path:
    return cluster.directory / f"node-{NODE}"


def _applied(cluster: LocalCluster) -> dict[int, int]:
    (node,) = (node for node in cluster.status(TIMEOUT_S).nodes if node.node == NODE)
    if not node.up:
        raise ConnectionError(f"node {NODE} does not respond")
    return {replica.group: replica.applied for replica in node.groups if replica.group}


def moment_of(cluster: LocalCluster, applied: dict[int, int]) -> Moment:
    snapshots, journal_bytes = dict.fromkeys(applied, 0), 0
    for file in data_of(cluster).iterdir():
        if file.match("snapshot-*.snap"):
            _, group, index = file.stem.split("-")
            snapshots[int(group)] = max(snapshots.get(int(group), 0), int(index, 16))
        elif file.match("journal-*"):
            with contextlib.suppress(FileNotFoundError):
                journal_bytes += file.stat().st_size
    return Moment(applied, snapshots, journal_bytes)


def held_locks(cluster: LocalCluster) -> int:
    """Return the number of held locks, once every group has a leader."""
    nodes = cluster.status(TIMEOUT_S).nodes
    held = [(replica.applied, replica.group, replica.held) for node in nodes for replica in node.groups]
    return sum({group: count for _, group, count in sorted(held)}.values())  # The most advanced replica counts.


async def hold_locks(cluster: LocalCluster, count: int) -> None:
    async with Filler(cluster) as filler:
        await filler.hold(count)


async def moments_between(cluster: LocalCluster, step: Callable[[], Awaitable[int]]) -> AsyncGenerator[Moment, None]:
    """Repeat ``step``, which returns the entries that it has added to each group, and yield the moments in between."""
    while True:
        applied, read_again_at = _applied(cluster), time.monotonic() + STATUS_EVERY_S
        while time.monotonic() < read_again_at:
            yield moment_of(cluster, applied)
            added = await step()
            applied = {group: index + added for group, index in applied.items()}


async def _single_calls(filler: Filler) -> int:
    """Acquire and release locks in all groups, with one call in each log entry."""
    cycles = math.ceil(CALLS_PER_STEP / 2 / len(filler.names))
    await asyncio.gather(*(filler.cycle(group, cycles) for group in filler.names))
    return 2 * cycles


async def first_turn(moments: AsyncIterator[Moment]) -> list[Moment]:
    """Return the moments of a turn that begins once every group has a new snapshot."""
    start = await anext(moments)
    while not (moment := await anext(moments)).has_snapshots_after(start):
        pass
    return await _turn_after(moment, moments)


async def _turn_after(start: Moment, moments: AsyncIterator[Moment]) -> list[Moment]:
    """Return the moments until every group has another snapshot and the journal has shrunk."""
    turn, has_shrunk = [start], False
    while not (has_shrunk and turn[-1].has_snapshots_after(start)):
        turn.append(await anext(moments))
        has_shrunk = has_shrunk or turn[-1].journal_bytes < turn[-2].journal_bytes
    return turn


def _worst(moments: Iterable[Moment]) -> int:
    return max(moment.severity for moment in moments)


class WorstMoments:
    """The search for one cluster's worst moments. It remembers the last turns, so only the first search takes long."""

    def __init__(self) -> None:
        self._recent = deque[Moment]()

    async def reach(self, cluster: LocalCluster) -> Moment:
        """Make calls until a restart is nearly as costly as it gets."""
        async with (
            Filler(cluster) as filler,
            contextlib.aclosing(moments_between(cluster, partial(_single_calls, filler))) as moments,
        ):
            return await self.next_in(moments)

    async def next_in(self, moments: AsyncIterator[Moment]) -> Moment:
        if not self._recent:
            turn = await first_turn(moments)
            # The state still grows while it fills with ended holds, and a policy may follow its size.
            while NEARLY * _worst(later := await _turn_after(turn[-1], moments)) > _worst(turn):
                turn = later
            # Old moments must drop out, because a peak that the first calls have caused may never come again.
            self._recent = deque(turn + later, maxlen=len(turn + later))
        while (moment := await anext(moments)).severity < NEARLY * _worst(self._recent):
            self._recent.append(moment)
        return moment


async def use(cluster: LocalCluster, held: int = HELD) -> WorstMoments:
    """Make a new cluster hold ``held`` locks, and bring it to its worst moment."""
    await hold_locks(cluster, held)
    await (worst := WorstMoments()).reach(cluster)
    return worst
