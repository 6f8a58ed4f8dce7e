"""The operator's commands that change the cluster, and the check that the cluster settles after the last fault.

The cluster has settled when every group has the wanted numbers of voters and slots, no other node has files of it, no
other placement is spread better, the leaders are in the leader zone, and ``cluster show`` agrees. Removed nodes and old
copies of a directory must have stopped. Where slots split, a drained group may keep one slot, and every free straggler
must have followed its slot.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from functools import cache
from typing import TYPE_CHECKING

import msgspec

from holdfast_common.protocol.admin.cluster import ClusterInfo
from holdfast_common.protocol.levels import SPLIT_SLOTS_LEVEL
from holdfast_common.protocol.security.join_tokens import JoinToken, parse_join_token
from holdfast_common.protocol.tenants import DEFAULT_POOL
from holdfast_common.servers.formation import FormationError
from holdfast_shard.node.cluster.old_copies import WRITES_FILE, OldCopy
from tests.simulation.change_plans import GROUPS
from tests.simulation.failures import NoProgress, Violation
from tests.simulation.network import SERVICE
from tests.simulation.plan import Change, Plan
from tests.simulation.processes import NODE_PORT, NodeMachine
from tests.simulation.provisioning import pool_name
from tests.simulation.tables import NarrowTables, even_table

if TYPE_CHECKING:
    from tests.simulation.disk import SimDisk
    from tests.simulation.faults import Nemesis
    from tests.simulation.logs import Logs
    from tests.simulation.operators import Operator
    from tests.simulation.world import World

SETTLED_S = 40.0
"""The time after the last call within which the cluster must be as the operator wants it."""
LOOK_S = 0.1
PATIENCE_S = 4.0
"""The time for which a command that destroys a disk waits until the cluster can spare it. Then it is skipped."""
WRITES_AHEAD = 5
"""The number of writes by which a copy must be behind, because a node writes a little before it meets a peer."""
PAUSES_MS = (5, 50, 250)
BACKUP_AFTER_S = 2.0
RULE = "the cluster settles"


def join_addresses(plan: Plan) -> list[str]:
    """Return the value of ``--join``. It has every port to which a node of this plan can move."""
    moves = sum(fault.what == "move_node" for fault in plan.faults)
    return [f"{SERVICE}:{port}" for port in range(NODE_PORT, NODE_PORT + moves + 1)]


class Changes:
    """Gives each command as soon as it is due and the one before it was accepted, whether that has finished or not.

    Only after a disk is destroyed does the operator wait, because the cluster could not survive every next command.
    """

    def __init__(
        self, world: World, plan: Plan, operator: Operator, nemesis: Nemesis, logs: Logs, nodes: list[NodeMachine]
    ) -> None:
        self._world = world
        self._plan = plan
        self._operator = operator
        self._nemesis = nemesis
        self._logs = logs
        self._membership = logs.membership
        self._nodes = nodes
        self._table = cache(NarrowTables(plan).table) if plan.narrow else even_table
        self._hosts = itertools.count(len(nodes) + 1)
        self._token: JoinToken | None = None
        self._waits_for = ""
        """The reason why the operator has not finished."""

    def start(self) -> None:
        self._operator.spawn(self._give(), "changes")

    async def _give(self) -> None:
        for change in self._plan.changes:
            self._waits_for = f"{change} is not accepted"
            await asyncio.sleep(change.at - self._world.now)
            self._world.note(f"{change} begins")
            await getattr(self, change.what)(change)
        self._waits_for = "a pool is not founded"
        await self._until(lambda: len(self._logs.pools.slots) > len(self._plan.pools))
        while not (info := await self._show()).settled:
            self._waits_for = f"cluster show reports {info.waiting}"
            await self._repeat_pinned_change(info)
            await asyncio.sleep(LOOK_S)
        is_early = any(len(each.voters) != info.wanted.replicas or each.learners for each in info.groups[1:])
        is_early |= any(each.slots > max(each.wanted_slots, self._splits(each.group)) for each in info.groups)
        if is_early or any(each.state != "active" for each in info.nodes):
            self._world.violate(Violation(RULE, f"cluster show reports it too early: {info}"))
        self._waits_for = ""

    def _splits(self, group: int) -> bool:
        slots = self._logs.pools.slots_of(group)
        return slots is not None and slots.splits

    async def _repeat_pinned_change(self, info: ClusterInfo) -> None:
        """Follow the advice of ``cluster show`` on a change that began before the upgrade."""
        pinned = [each.group for each in info.waiting if each.reason == "pinned" and not self._splits(each.group)]
        if pinned and info.level >= SPLIT_SLOTS_LEVEL and self._plan.may_split:
            pool = self._membership.layout.pools_by_group()[pinned[0]]
            await self.set_groups(Change(self._world.now, "set_groups", pool.size, pool.number))
            self._world.count("state: pinned change repeated after the upgrade")

    async def _show(self) -> ClusterInfo:
        return msgspec.convert(await self._operator.insist({"type": "cluster.show"}), ClusterInfo)

    async def _until(self, condition: Callable[[], object], patience_s: float = float("inf")) -> bool:
        deadline = self._world.now + patience_s
        while not condition():
            if self._world.now >= deadline:
                return False
            await asyncio.sleep(LOOK_S)
        return True

    def _staying(self, choice: int) -> list[NodeMachine]:
        """Return the nodes that are not leaving, beginning with the one that ``choice`` selects."""
        nodes = [each for each in self._nodes if each.number in self._membership.layout.remaining_nodes]
        return nodes[choice % len(nodes) :] + nodes[: choice % len(nodes)]

    # Commands that keep all disks.

    async def set_replicas(self, change: Change) -> None:
        await self._operator.insist({"type": "cluster.set", "replicas": change.number})

    async def set_groups(self, change: Change) -> None:
        pause_ms = self._world.stream(f"pause of {change}").choice(PAUSES_MS)
        fields = {"groups": change.number, "pause_ms": pause_ms}
        await self._operator.insist({"type": "cluster.set", **fields, **await self._pool_of(change)})

    async def upgrade_up_to(self, change: Change) -> None:
        """Run an upgrade that is interrupted after the lock group with the change's number."""
        self._operator.raised_groups = range(1, change.number + 1)
        await self._operator.insist({"type": "cluster.upgrade"}, unless="outcome-unknown")
        self._world.count("state: upgrade interrupted")

    async def upgrade(self, change: Change) -> None:
        self._operator.raised_groups = None
        await self._operator.insist({"type": "cluster.upgrade"})

    async def _pool_of(self, change: Change) -> dict[str, str]:
        """Wait for the pool of a change to be founded, and return the field that names it."""
        await self._until(lambda: change.pool in self._logs.pools.slots)
        return {} if change.pool == DEFAULT_POOL else {"pool": pool_name(change.pool)}

    async def set_leader_zone(self, change: Change) -> None:
        """Choose the zone or the region of one of the nodes."""
        machine, membership = self._staying(change.number)[0], self._membership
        await self._until(lambda: any(each.zone == machine.zone for each in membership.layout.nodes), PATIENCE_S)
        zone = machine.zone.split("/")[0] if change.number % 2 else machine.zone
        request = {"type": "cluster.set", "leader_zone": zone, **await self._pool_of(change)}
        if await self._operator.insist(request, unless="conflict") and zone:
            self._world.count("state: leader zone set")

    async def change_zone(self, change: Change) -> None:
        """Restart a node with another ``--zone``."""
        machine = self._staying(change.number)[0]
        machine.zone = self._plan.zone_of(change.number)
        machine.kill()
        machine.start()

    async def join(self, change: Change) -> None:
        """Start as many new machines at once as the change says."""
        await self._create_token()
        hosts = [next(self._hosts) for _ in range(change.number)]
        newcomers = [self._start_newcomer(f"node{host}", self._plan.zone_of(host)) for host in hosts]
        await self._until(lambda: all(each.number for each in newcomers))

    async def _create_token(self) -> None:
        if self._token is None:
            created = await self._operator.insist({"type": "node.token", "ttl_ms": None})
            self._token = parse_join_token(created["token"], "the response")

    async def raise_machine(self, number: int, count: int) -> None:
        """Start further nodes on a shared machine."""
        await self._create_token()
        for _ in range(count):
            self._start_newcomer(f"node{next(self._hosts)}", "", shared=number)

    async def wipe_machine(self, number: int) -> None:
        """Erase the disks of a shared machine, and start its nodes again at their addresses."""
        await self._create_token()
        for lost in [each for each in self._nodes if each.machine == number]:
            self._nemesis.retire(lost)
            self._start_newcomer(lost.host, lost.zone, lost, shared=number)

    def _start_newcomer(self, host: str, zone: str, earlier: NodeMachine | None = None, shared: int = 0) -> NodeMachine:
        machine = NodeMachine(self._world, host, self._logs.watch_node)
        machine.zone = zone
        machine.share(shared)
        machine.join_with(join_addresses(self._plan), self._token)
        if earlier is not None:
            machine.starts, machine.port = earlier.starts, earlier.port
        self._nodes.append(machine)
        machine.start()
        return machine

    async def remove(self, change: Change) -> None:
        await self._remove(self._staying(change.number)[0])

    async def _remove(self, machine: NodeMachine) -> None:
        await self._operator.insist({"type": "node.remove", "node": machine.number})

    async def remove_and_cancel(self, change: Change) -> None:
        machine = self._staying(change.number)[0]
        await self._remove(machine)
        await asyncio.sleep(0.02 * change.number)
        await self._operator.insist({"type": "node.remove", "node": machine.number, "cancel": True}, unless="conflict")

    # Commands that destroy disks.

    def _survives(self, *lost: NodeMachine) -> bool:
        layout = self._membership.layout
        if layout.missing_groups() and 2 * len(lost) >= layout.replicas:
            return False  # A record that is not committed yet may name these disks as a majority of a new group.
        return self._membership.survives(each for each in self._nodes if each not in lost)

    def _can_lose(self, machine: NodeMachine) -> bool:
        """Return whether the cluster survives the loss of a node, even if the controller does not notice it at once."""
        layout = self._membership.layout
        is_shrinking = layout.replicas < 3 or any(each.outgoing for each in layout.groups)
        return not is_shrinking and machine.number in layout.remaining_nodes and self._survives(machine)

    async def lose_and_remove(self, change: Change) -> None:
        await self._until(lambda: not self._operator.upgrades)  # An upgrade needs every node.
        machine = self._staying(change.number)[0]
        if await self._until(lambda: self._can_lose(machine), PATIENCE_S):
            self._nemesis.retire(machine, power=change.number % 2 == 1)
            await self._remove(machine)
            await self._until(lambda: self._membership.layout.is_removed(machine.number))
            self._world.count("state: dead node removed")

    async def replace_by_address(self, change: Change) -> None:
        await self._create_token()
        machine = self._staying(change.number)[0]
        if await self._until(lambda: self._can_lose(machine), PATIENCE_S):
            await self._replace(machine, power=change.number % 2 == 1)

    async def _replace(self, lost: NodeMachine, *, power: bool = False) -> None:
        self._nemesis.retire(lost, power=power)
        newcomer = self._start_newcomer(lost.host, lost.zone, lost)
        await self._until(lambda: newcomer.number)
        if lost.number not in self._membership.layout.remaining_nodes:
            self._world.count("state: node replaced by its address")
        elif NODE_PORT == lost.port == newcomer.port:
            self._world.violate(Violation(RULE, f"node {newcomer.number} has not replaced node {lost.number}"))
        else:
            await self._remove(lost)  # One of them has moved, so the meta group may have seen two addresses.
        await self._until(lambda: self._membership.layout.is_removed(lost.number))

    async def replace_offline(self, change: Change) -> None:
        """Replace one disk or, if the groups can spare them, two. A change may be in progress."""
        first, *others = self._staying(change.number)
        if not await self._until(lambda: self._survives(first), PATIENCE_S):
            return
        lost = [first, *(each for each in others if self._survives(first, each))][:2]
        for machine in [each for each in self._nodes if self._membership.layout.is_removed(each.number)]:
            self._nemesis.retire(machine)
        try:
            self._nemesis.replace_disks(lost)
        except FormationError as error:
            # The survivors' files may be behind the groups, or have been damaged by a fault.
            self._world.note(f"node replace is refused: {error}")
        else:
            self._world.count(f"state: {'two disks' if len(lost) > 1 else 'disk'} of a changing cluster replaced")

    async def put_back_old_copy(self, change: Change) -> None:
        """Start a node from a copy that all others can tell to be old. It must stop, and is then replaced."""
        await self._create_token()
        machine = self._staying(change.number)[0]
        # A copy in which the node is a group's only voter would lead that group before any peer could refuse it.
        if not await self._until(
            lambda: machine.replicas and self._can_lose(machine) and not self._unsettled(), PATIENCE_S
        ):
            return
        assert machine.node is not None
        copy, identity = machine.disk.copy(), machine.node.record.identity
        written = machine.node.engine.journal.appended + WRITES_AHEAD

        def is_known() -> bool:
            return all(_write_number(each.disk, identity) > written for each in self._nodes if each is not machine)

        if await self._until(lambda: is_known() and self._can_lose(machine), PATIENCE_S):
            machine.kill()
            machine.disk, machine.is_old_copy = copy, True
            machine.start()
            await self._until(lambda: isinstance(machine.failure, OldCopy))
            await self._replace(machine)

    def _unsettled(self) -> str | None:
        if why := self._membership.unsettled(self._nodes):
            return why
        for pool in self._membership.layout.pools:
            if not pool.is_founded or len(pool.groups) < pool.size:
                return f"pool {pool.name} has only the groups {pool.groups}"
            wanted = [pool.groups[owner - 1] for owner in self._table(pool.size)]
            if why := self._logs.pools.slots[pool.number].unsettled(wanted):
                return why
        return None

    # At the end.

    def check(self) -> None:
        """Wait until the cluster has settled, both in fact and by its own report."""
        world = self._world
        deadline = world.now + SETTLED_S
        while why := "; ".join(filter(None, (self._waits_for, self._unsettled(), self._left()))):
            if world.now >= deadline:
                raise NoProgress(RULE, f"after {SETTLED_S:g} s, {why}; last refusal: {self._operator.refusal}")
            world.run(world.now + LOOK_S)
        for machine in [each for each in self._nodes if self._membership.layout.is_removed(each.number)]:
            self._nemesis.retire(machine)
        world.count("state: change settled")
        for pool in self._membership.layout.pools:
            if not set(pool.drained_groups).isdisjoint(self._logs.pools.slots[pool.number].placement.owners):
                world.count("state: drain settled at one slot")

    def before_backup(self) -> None:
        """Change the groups once more, if the plan has done so, and let some or all of the moves happen."""
        world, home = self._world, self._plan.home
        if any(change.what == "set_groups" for change in self._plan.changes):
            chance, size = world.stream("change before the backup"), self._membership.layout.pools[home].size
            groups = chance.choice([number for number in GROUPS if number != size])
            self._operator.spawn(self.set_groups(Change(world.now, "set_groups", groups, home)), "change of groups")
            world.run(world.now + chance.uniform(0.0, BACKUP_AFTER_S))
            if self._logs.pools.slots[home].placement.stragglers:
                world.count("state: backup with stragglers")

    def _left(self) -> str:
        """Describe a removed node that has not exited, although it knows the address of a node that could tell it."""
        layout = self._membership.layout
        members = {(each.number, each.address) for each in self._nodes if layout.node(each.number)}
        for machine in self._nodes:
            if layout.is_removed(machine.number):
                assert machine.node is not None
                if members.intersection(machine.node.members.book.current.items()):
                    return f"node {machine.number} has been removed, but has not exited"
        return ""


def _write_number(disk: SimDisk, identity: str) -> int:
    """Return the write number of an identity that is stored on another node's disk, after the file's checksum."""
    return msgspec.msgpack.decode(disk.read(WRITES_FILE)[4:]).get(identity, 0) if disk.exists(WRITES_FILE) else 0
