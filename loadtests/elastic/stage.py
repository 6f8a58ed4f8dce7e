"""The cluster on which a case runs, and the record of its turns."""

from __future__ import annotations

import asyncio
import itertools
import json
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from holdfast import OutcomeUnknown, Unavailable
from holdfast.admin import Admin
from holdfast.cluster import LocalCluster
from holdfast_common.protocol.admin.cluster import ClusterInfo
from holdfast_common.protocol.tenants import DEFAULT_POOL_NAME

from .turns import Turn

PAUSING_NODE = Path(__file__).parents[1] / "harness" / "pausing_node.py"
TIMEOUT_S = 120.0
LOOK_S = 0.005
POLL_S_MIN, POLL_S_MAX, POLL_SHARE = 0.04, 0.2, 0.1
"""The time between two checks whether the cluster has settled: its bounds, and its share of the time waited so far.

A late check adds quiet time to a changing turn, and each check is work for the controller's node.
"""
REST_S = 0.1
"""The time from a changing turn to the next quiet one, so that the change does not raise the usual p99."""
QUIET_S_MAX = 2.0
ROUNDS_S_MAX = 180.0
"""The time after which a case starts no further round for the sake of more cycles."""
EXIT_S = 10.0


class CaseFailed(Exception):
    """The cluster has not done what a case asked for."""


class Cluster(LocalCluster):
    """A local cluster in which the first node that logs a chosen event pauses."""

    def node_prefix(self, number: int) -> list[str]:
        return [sys.executable, str(PAUSING_NODE), str(self.directory)]

    def node_with(self, pid: int) -> int:
        return next(number for number, node in self.nodes.items() if node.pid == pid)

    def pause_at(self, group: int | None, event: str) -> None:
        (self.directory / "armed").write_text(f"{group} {event}")

    @asynccontextmanager
    async def paused(self) -> AsyncIterator[dict[str, Any]]:
        """Wait until a node has paused, and yield its log line with its ``pid``. It continues after the block."""
        paused, deadline = self.directory / "paused", time.monotonic() + TIMEOUT_S
        while not paused.exists():
            if time.monotonic() > deadline:
                raise CaseFailed(f"no node has logged {(self.directory / 'armed').read_text()!r}")
            await asyncio.sleep(LOOK_S)
        try:
            yield json.loads(paused.read_text())
        finally:
            paused.unlink()


@dataclass
class Stage:
    cluster: Cluster
    admin: Admin
    rounds_min: int
    seconds_min: float
    """The time that the turns of each planned change must take together."""
    changing: dict[str, list[Turn]] = field(default_factory=dict)
    """The turns of each change, by title."""
    unplanned: set[str] = field(default_factory=set)
    """The titles of the changes in which a process is killed."""
    quiet: list[Turn] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)

    def rounds(self) -> Iterator[int]:
        """Yield round numbers until each planned change has been measured for long enough."""
        deadline = time.monotonic() + ROUNDS_S_MAX
        for number in itertools.count():
            planned = (turns for title, turns in self.changing.items() if title not in self.unplanned)
            seconds = min((sum(turn.seconds for turn in turns) for turns in planned), default=0.0)
            if number >= self.rounds_min and (seconds >= self.seconds_min or time.monotonic() > deadline):
                return
            yield number

    @asynccontextmanager
    async def change(self, title: str, *, is_planned: bool = True, nodes: int | None = None) -> AsyncIterator[None]:
        """Record a turn from the start of the block until the cluster has settled, and then a quiet turn."""
        began = time.monotonic()
        yield
        state = await self.settled(nodes)
        self.changing.setdefault(title, []).append(Turn(began, time.monotonic() - began))
        if not is_planned:
            self.unplanned.add(title)
        if all(self.cluster.nodes[each.node].running() for each in state.nodes):
            await self._await_removed_nodes(state)
            await self._take_quiet_turn()

    async def _await_removed_nodes(self, state: ClusterInfo) -> None:
        for number in self.cluster.nodes.keys() - {each.node for each in state.nodes}:
            process = self.cluster.nodes.pop(number)
            await asyncio.to_thread(process.wait, time.monotonic() + EXIT_S)
            process.kill()

    async def _take_quiet_turn(self) -> None:
        """Leave the cluster alone for as long as the shortest of the case's changes last took."""
        seconds = min(QUIET_S_MAX, *(turns[-1].seconds for turns in self.changing.values()))
        await asyncio.sleep(REST_S)
        self.quiet.append(Turn(time.monotonic(), seconds))
        await asyncio.sleep(seconds)

    async def add_node(self, *, replaces: int | None = None) -> int:
        token = (await self.admin.create_join_token()).token
        return await asyncio.to_thread(self.cluster.add_node, token, replaces=replaces, timeout_s=TIMEOUT_S)

    async def _poll_until_settled(self, nodes: int | None) -> ClusterInfo:
        began, state = time.monotonic(), None
        while (waited_s := time.monotonic() - began) < TIMEOUT_S:
            with suppress(Unavailable, OutcomeUnknown):
                state = await self.admin.cluster()
                working = [each.up and each.replicas > 0 for each in state.nodes]
                if state.settled and (nodes is None or working == [True] * nodes):
                    return state
            await asyncio.sleep(min(max(POLL_SHARE * waited_s, POLL_S_MIN), POLL_S_MAX))
        raise CaseFailed(f"the cluster has not settled within {TIMEOUT_S:g} s: {state}")

    async def settled(self, nodes: int | None = None) -> ClusterInfo:
        """Wait until the cluster has settled, and check that every shard group has the wanted voters and slots.

        If ``nodes`` is given, the cluster must also have that many nodes, each of which is up and has a replica.
        """
        state = await self._poll_until_settled(nodes)
        groups, wanted = state.groups[1:], state.wanted
        # A drained group may keep one slot for its stragglers.
        shares = [each.slots for each in groups if each.slots > 1 and each.pool in ("", DEFAULT_POOL_NAME)]
        kept = sum(each.slots == 1 for each in groups)
        is_even = len(shares) == wanted.groups and max(shares) - min(shares) <= 1 + kept
        if not (is_even and all(len(each.voters) == wanted.replicas for each in groups)):
            raise CaseFailed(f"the cluster has not settled as wanted: {state}")
        return state
