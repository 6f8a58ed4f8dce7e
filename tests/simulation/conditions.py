"""Records which servers run and which links work, and decides whether the assumptions of guarantee 8 were met.

The record comes from the simulated machines and network, and from the committed voters. It ignores what the service
knows about its connections, its leaders and its readiness.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations
from math import inf
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.simulation.loop import Process
    from tests.simulation.membership import Membership
    from tests.simulation.processes import ClientMachine, Machine, NodeMachine, RouterMachine
    from tests.simulation.watch import Watch

SAMPLE_S = 0.1
"""The resolution of the record. A shorter fault may be missed, and then excuses nothing."""
SPACING_S = 10.0
"""The time that must pass between two faults or repairs."""
ROUND_TRIP_S_MAX = 0.2
SYNC_S_MAX = 1.5


@dataclass(frozen=True, slots=True)
class State:
    servers: dict[Machine, Process | None]
    """The process of each server, or None if it is dead, paused or stopping."""
    cuts: frozenset[tuple[str, str]]
    voters: dict[int, tuple[NodeMachine | None, ...]]
    """The committed voters of each group, with None for a machine that is gone."""
    is_slow: bool
    """Whether a link loses messages or exceeds the longest round trip."""
    moving_slots: frozenset[int]
    slow_disks: dict[NodeMachine, float]
    """The longest time that a sync takes on each node whose disk is slow."""

    @property
    def has_fault(self) -> bool:
        return bool(self.cuts or self.slow_disks) or not all(self.servers.values())

    def _linked(self, one: Machine, other: Machine) -> bool:
        return self.cuts.isdisjoint(((one.host, other.host), (other.host, one.host)))

    def _connected_majority(self, group: int) -> Iterator[NodeMachine]:
        """Yield the members of each majority whose members all reach each other, and sync within ``SYNC_S_MAX``."""
        voters = self.voters.get(group, ())
        running = [node for node in voters if node is not None and self.servers[node]]
        working = [node for node in running if self.slow_disks.get(node, 0.0) <= SYNC_S_MAX]
        for majority in combinations(working, len(voters) // 2 + 1):
            if all(self._linked(*pair) for pair in combinations(majority, 2)):
                yield from majority

    def is_on_one_machine(self, group: int) -> bool:
        """Return whether a shared machine has most voters of the group. Plans leave the controller time to avoid it."""
        machines = [node.machine for node in self.voters[group] if node is not None and node.machine]
        return any(2 * machines.count(each) > len(self.voters[group]) for each in machines)

    def useful_routers(self, client: ClientMachine, group: int) -> list[RouterMachine]:
        """Return the client's routers through which it reaches a member of the group's connected majority."""
        routers = [router for router in client.routers if self.servers.get(router) and self._linked(client, router)]
        members = list(self._connected_majority(group))
        return [each for each in routers if any(self._linked(each, node) for node in members)]


class Conditions:
    def __init__(
        self, watch: Watch, membership: Membership, nodes: Sequence[NodeMachine], routers: Sequence[RouterMachine]
    ) -> None:
        self._watch = watch
        self._world = watch.world
        self._membership = membership
        self._nodes = nodes
        self._routers = routers
        self._history: list[tuple[float, State]] = []
        self.events: list[float] = []
        """The times of all faults and repairs, and of the steps of rolling restarts."""
        self._early: list[float] = []
        """The events that followed another one too soon."""
        self._last_unplanned = -inf
        self._world.at(SAMPLE_S, self._sample)

    def _sample(self) -> None:
        now, network = self._world.now, self._world.network
        self._world.at(now + SAMPLE_S, self._sample)
        nodes = {node.number: node for node in self._nodes}
        state = State(
            {server: server.process if server.is_serving else None for server in (*self._nodes, *self._routers)},
            network.cuts,
            {
                each.group: tuple(map(nodes.get, self._membership.voters(each.group)))
                for each in self._membership.layout.groups
            },
            network.is_worse_than(ROUND_TRIP_S_MAX),
            self._watch.placement.in_transit.slots,
            {node: node.sync_s for node in self._nodes if node.sync_s},
        )
        if not self._history:
            self._history.append((now, state))
        elif state != (before := self._history[-1][1]):
            self._history.append((now, state))
            self._note_event(before, state)

    def _note_event(self, before: State, after: State) -> None:
        """Record a fault or a repair. The start of a newcomer and the exit of a removed node are neither.

        Slow disks are one fault that lasts until the last of them has recovered. A disk that hangs while that of
        another node is slow is a further fault.
        """
        changed = [
            server
            for server, process in before.servers.items()
            if after.servers.get(server) is not process
            and (server in self._routers or not self._membership.layout.is_removed(server.number))
        ]
        changed += [
            node
            for node, sync_s in after.slow_disks.items()
            if sync_s == inf != before.slow_disks.get(node) and before.slow_disks.keys() - {node}
        ]
        is_about_disks = bool(before.slow_disks) != bool(after.slow_disks)
        is_unplanned = is_about_disks or before.cuts != after.cuts or not all(server.is_rolling for server in changed)
        if not changed and not is_unplanned:
            return
        # The steps of a rolling restart follow each other as soon as the service reports that it is ready.
        now, previous = self._world.now, max(self.events, default=-inf) if is_unplanned else self._last_unplanned
        if before.slow_disks:
            previous = now if changed or before.cuts != after.cuts else -inf
        if now - previous < SPACING_S - SAMPLE_S:
            self._early.append(now)
        self.events.append(now)
        if is_unplanned:
            self._last_unplanned = now

    def states(self, start: float, end: float) -> Iterator[State]:
        """Yield the states of a period, the last one first."""
        for since, state in reversed(self._history):
            if since <= end:
                yield state
            if since <= start:
                return

    def slowest_sync_s(self, start: float, end: float) -> float:
        return max((sync_s for state in self.states(start, end) for sync_s in state.slow_disks.values()), default=0.0)

    def has_only_slow_disks(self, start: float, end: float, sync_s_max: float) -> bool:
        """Return whether all servers and links worked during a period, and no sync took longer than ``sync_s_max``."""
        return self.slowest_sync_s(start, end) <= sync_s_max and all(
            all(state.servers.values()) and not (state.cuts or state.is_slow) for state in self.states(start, end)
        )

    def why_unmet(self, client: ClientMachine, groups: set[int], start: float, end: float) -> str:
        """Return an assumption that was not met for this client during a period, or an empty string."""
        if any(start - SPACING_S < at <= end for at in self._early):
            return "faults too close together"
        for state in self.states(start, end):
            if state.is_slow:
                return "slow link"
            spread = [group for group in groups if group in state.voters and not state.is_on_one_machine(group)]
            if not all(state.useful_routers(client, group) for group in spread):
                return "no path to a majority"
        return ""
