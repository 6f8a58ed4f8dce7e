"""Follows the replicas and voters of every group as they change, and checks Raft's guarantees across the changes.

The first replica to apply a CONFIG entry shows which voters were committed. Each node is looked at after every
iteration of its event loop, so a node that is down counts with the replicas that it had when it stopped.

- No two nodes become leader in the same term.
- An entry is applied only after a majority of the voters has synced it, and every later leader has it.
- Two successive committed lists of voters differ by at most one node, and none is committed before the group's raise.
- A candidate's own list names it, and a replica without state grants no vote.
- A voter never deletes its replica, a new voter has state, and the meta group's record includes every voter.
- A deleted replica that is created again continues with its term, and with a log that is at least as recent.
- Each list in the meta group's record was committed by its group, and is newer than the one before.
- No newcomer gets the number of an earlier node, and a newcomer that crashes while it joins gets only one.
- A node stops as removed only if it has been removed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from holdfast_common.protocol.layout import GroupLayout, Layout, genesis_layout
from holdfast_common.protocol.levels import SERVING_LEVEL
from holdfast_shard.formation import CATCHING_UP_MARKER_FILE
from holdfast_shard.machine import META_GROUP, MetaMachine
from holdfast_shard.raft import Replica
from holdfast_shard.raft.log import CONFIG
from holdfast_shard.raft.voters import VoterList
from tests.simulation.failures import Violation
from tests.simulation.spread import better_placement
from tests.simulation.upgrades import RAISE_PROPOSED, RAISED_FIRST

if TYPE_CHECKING:
    from holdfast_shard.formation import Formation
    from holdfast_shard.machine.base import BaseMachine
    from tests.simulation.disk import SimDisk
    from tests.simulation.processes import NodeMachine
    from tests.simulation.world import World

SURVIVE = "committed entries survive"
NEEDED = "no needed replica is deleted"
STATELESS = "no vote without state"


class _Phase(NamedTuple):
    """The part of a replica's state whose changes are steps of a change of the cluster."""

    replica: Replica
    has_state: bool
    is_receiving: bool
    config_index: int
    voters: tuple[int, ...]

    @staticmethod
    def of(replica: Replica) -> _Phase:
        is_receiving = not replica.has_state and replica.leader is not None
        return _Phase(replica, replica.has_state, is_receiving, replica.config_index, replica.voters)


@dataclass(slots=True)
class _Copy:
    """The history of one group on one disk."""

    phase: _Phase | None = None
    """The replica as it was last seen, or None if there is none."""
    term: int = 0
    """The durable term when the replica was last deleted."""
    position: tuple[int, int] = (0, 0)
    """The term and index of its last durable entry at that time."""


@dataclass(slots=True)
class _Group:
    committed: VoterList
    history: dict[int, tuple[int, ...]]
    """All committed lists of voters, by index."""
    appended: set[tuple[int, ...]] = field(default_factory=set)
    """The lists that logs have had after the committed one. A leader counts with such a list at once."""
    promoted: dict[int, SimDisk] = field(default_factory=dict)
    """For each voter whose addition is not committed yet, the disk on which it had the state when it was added."""
    last: tuple[int, int] = (0, 0)
    """The index and term of the last entry that any replica has applied."""
    leaders: dict[int, int] = field(default_factory=dict)
    """The leader of each term."""


class Membership:
    def __init__(self, world: World, formation: Formation) -> None:
        self._world = world
        self.layout: Layout = genesis_layout(formation.nodes, formation.groups)
        """The layout as of the last entry that any replica of the meta group has applied."""
        self._first = {each.group: each.voters for each in self.layout.groups}
        self._groups = {group: _Group(VoterList(voters, 0, 0), {0: voters}) for group, voters in self._first.items()}
        self._formed = len(formation.nodes)
        self._numbers = {each.node for each in formation.nodes}
        """Every number that a node has ever had."""
        self._disks: dict[int, SimDisk] = {}
        self._copies: dict[int, dict[int, _Copy]] = {}
        """The copies by node and group."""
        self._lost: dict[int, dict[int, _Copy]] = {}
        """The copies on each disk that an old copy has replaced, whose acknowledgements may still be in flight."""
        self.on_moment: Callable[[str, int, int], None] = lambda moment, group, node: None
        """A hook that is called with each of ``seeds.MOMENTS``, its group, and the node whose replica it concerns."""

    def voters(self, group: int) -> tuple[int, ...]:
        """Return the committed voters of a group."""
        return self._groups[group].committed.voters

    def survives(self, survivors: Iterable[NodeMachine]) -> bool:
        """Return whether every group would keep a majority with only these disks, whichever of its lists prevails."""
        nodes = {each.number for each in survivors if not each.disk.exists(CATCHING_UP_MARKER_FILE)}
        for number, group in self._groups.items():
            phases = {node: phase for node, copies in self._copies.items() if (phase := copies[number].phase)}
            able = nodes.intersection(node for node, phase in phases.items() if phase.has_state)
            pending = (phase.voters for phase in phases.values() if phase.config_index > group.committed.index)
            if not all(_is_majority(able, voters) for voters in (group.committed.voters, *pending)):
                return False
        return True

    def _violate(self, rule: str, text: str) -> None:
        self._world.violate(Violation(rule, text))

    def _announce(self, moment: str, group: int, nodes: Iterable[int]) -> None:
        for node in sorted(nodes):
            self._world.note(f"group {group}, node {node}: {moment}")
            self._world.count(f"state: {moment}")
            self.on_moment(moment, group, node)

    def announce_move(self, moment: str, group: int, other: int) -> None:
        """Announce a step that a group has taken in a move. Its subject is the leader of the move's other group."""
        leaders = self._groups[other].leaders
        self._announce(moment, group, [leaders[max(leaders)] if leaders else self.voters(other)[0]])

    def announce_raise(self, leader: Replica) -> None:
        """Announce that a leader has proposed to raise its group. The subject is a follower, if there is one."""
        followers = [node for node in leader.voters if node != leader.node_id]
        self._announce(RAISE_PROPOSED, leader.group, followers[:1] or [leader.node_id])

    # Replicas.

    def look(self, machine: NodeMachine, replicas: dict[int, Replica]) -> list[Replica]:
        """Check how a node's replicas have changed since the last call, and return those that are new."""
        node, new = machine.number, []
        is_first = self._disks.get(node) is not machine.disk
        if is_first:
            if machine.is_old_copy:
                self._lost[node] = self._copies[node]
            self._disks[node] = machine.disk
            self._copies[node] = {group: _Copy() for group in self._groups}
        for group, copy in self._copies[node].items():
            replica = replicas.get(group)
            before, after = copy.phase, replica and _Phase.of(replica)
            if before == after:
                continue
            copy.phase = after
            if after is not None and (before is None or before.replica is not replica):
                new.append(after.replica)
            if before is not None and before.has_state and not (after and after.has_state):
                self._deleted(node, group, copy, before.replica)
            if after is not None and not is_first:
                self._changed(node, group, copy, before, after)
        return new

    def _has_state(self, node: int, group: int) -> bool:
        phase = self._copies[node][group].phase
        return phase is not None and phase.has_state

    def _deleted(self, node: int, group: int, copy: _Copy, replica: Replica) -> None:
        if node in self.voters(group):
            self._violate(NEEDED, f"node {node} has deleted group {group}, whose voters are {self.voters(group)}")
        durable = replica.durability
        if durable.term_is_durable():
            copy.term = replica.term
        copy.position = (replica.log.term_at(durable.index) or 0, durable.index)
        self._announce("replica deleted", group, [node])

    def _changed(self, node: int, group: int, copy: _Copy, before: _Phase | None, after: _Phase) -> None:
        replica = after.replica
        if replica.term < copy.term:
            self._violate("terms rise", f"node {node} had term {copy.term} in group {group}, and has {replica.term}")
        if before is None:
            self._announce("replica created", group, [node])
            if copy.position > (0, 0):
                self._world.count("state: replica deleted and created again")
        if after.is_receiving:
            self._announce("snapshot on its way", group, [node])
        if after.has_state and not (before and before.has_state):
            self._got_state(node, group, copy, replica)
        elif before is not None and before.replica is replica and before.config_index != after.config_index:
            self._new_list(group, before, after)

    def _got_state(self, node: int, group: int, copy: _Copy, replica: Replica) -> None:
        position = (replica.log.last_term, replica.last_index)
        if position < copy.position:
            self._violate(SURVIVE, f"node {node} had group {group} up to {copy.position}, and now up to {position}")
        if replica.compaction.snapshot is None and node not in self._first.get(group, ()):
            self._violate(SURVIVE, f"node {node} has started group {group} from a genesis that does not name it")
        self._announce("learner has state", group, [node])

    def _new_list(self, group: int, before: _Phase, after: _Phase) -> None:
        if after.config_index < before.config_index:
            self._world.count("state: list of voters truncated")
        if after.config_index > self._groups[group].committed.index:
            self._groups[group].appended.add(after.voters)
        if after.replica.leading:
            added = {*after.voters} - {*before.voters}
            self._groups[group].promoted |= {node: self._disks[node] for node in added if self._has_state(node, group)}
            self._announce("voter added", group, added)
            self._announce("voter removed", group, {*before.voters} - {*after.voters})

    # Elections.

    def asks_for_votes(self, replica: Replica) -> None:
        if replica.node_id not in replica.voters:
            text = (
                f"node {replica.node_id} campaigns in group {replica.group}, whose voters it knows as {replica.voters}"
            )
            self._violate("only voters campaign", text)

    def votes(self, replica: Replica) -> None:
        if not replica.has_state:
            self._violate(
                STATELESS, f"node {replica.node_id} has voted in term {replica.term} of group {replica.group}"
            )

    def became_leader(self, replica: Replica) -> None:
        group, term, log = self._groups[replica.group], replica.term, replica.log
        where = f"group {replica.group}, term {term}"
        self.asks_for_votes(replica)
        # A paused node may still win an earlier term, in which it can commit nothing.
        if term > max(group.leaders, default=0) and not _has(replica, *group.last, log.last_index):
            self._violate(SURVIVE, f"{where}: node {replica.node_id} leads without entry {group.last[0]}")
        if (other := group.leaders.setdefault(term, replica.node_id)) != replica.node_id:
            self._violate("one leader in a term", f"{where}: nodes {other} and {replica.node_id}")

    # Entries.

    def committed(self, replica: Replica, machine: BaseMachine, index: int, term: int) -> None:
        """Check an entry that ``replica`` is the first to have applied."""
        group = self._groups[replica.group]
        group.last = index, term
        holders = {
            node
            for node, copies in (*self._copies.items(), *self._lost.items())
            if (phase := copies[replica.group].phase)
            and _has(phase.replica, index, term, phase.replica.durability.index)
        }
        lists = (group.committed.voters, replica.voters, *group.appended)
        if not any(_is_majority(holders, voters) for voters in lists):
            text = f"group {replica.group}, entry {index}: only {sorted(holders)} of {lists[0]} have synced it"
            self._violate(SURVIVE, text)
        command = replica.log.entry(index)[0]
        if command.startswith(CONFIG):
            if machine.level < SERVING_LEVEL:
                self._violate(RAISED_FIRST, f"group {replica.group} changes its voters at level {machine.level}")
            self._voters_committed(replica.group, VoterList.decode(command[1:]))
        if isinstance(machine, MetaMachine) and machine.layout.version != self.layout.version:
            self._recorded(machine.layout)

    def _voters_committed(self, number: int, after: VoterList) -> None:
        group = self._groups[number]
        before, group.committed = group.committed, after
        group.history[after.index] = after.voters
        group.appended.discard(before.voters)
        text = f"group {number}: {after} follows {before}"
        differing = {*before.voters} ^ {*after.voters}
        if len(differing) > 1 or after.version < before.version:
            self._violate("voters change one at a time", text)
        for node in differing.intersection(after.voters):
            # The disk may have been lost since the leader added the voter, as the disk of any voter may.
            is_replaced = group.promoted.pop(node, self._disks[node]) is not self._disks[node]
            if not (is_replaced or self._has_state(node, number)):
                self._violate(NEEDED, f"{text}, but node {node} has no state")
            if len(before.voters) == 1:
                self._world.count("state: sole voter got a partner")
        if differing and number == META_GROUP:
            self._world.count("state: voters of the meta group changed")
        self._announce("voters committed", number, differing)

    def _recorded(self, layout: Layout) -> None:
        earlier, self.layout = self.layout, layout
        self._nodes_recorded(earlier, layout)
        for added in layout.groups[len(earlier.groups) :]:
            self._add_group(added)
        for before, after in zip(earlier.groups, layout.groups, strict=False):
            group = after.group
            if after.index < before.index or self._groups[group].history.get(after.index) != after.voters:
                self._violate("only committed voters are recorded", f"{after} follows {before}")
            for node in self.voters(group):
                if not after.includes(node):
                    self._violate(NEEDED, f"{after} omits the voter {node}")
            self._announce("voters recorded", group, {*before.voters} ^ {*after.voters})
            self._announce("withdrawal begun", group, after.withdrawing.keys() - before.withdrawing.keys())
            if not all(map(after.includes, before.withdrawing)):
                self._world.count("state: newcomer withdrawn")

    def _add_group(self, added: GroupLayout) -> None:
        first = VoterList(added.voters, added.index, 0)
        self._groups[added.group] = _Group(first, {first.index: first.voters})
        for copies in (*self._copies.values(), *self._lost.values()):
            copies[added.group] = _Copy()
        self._announce("group added", added.group, added.voters[:1])

    def _nodes_recorded(self, earlier: Layout, layout: Layout) -> None:
        before, after = ({each.node for each in one.nodes} for one in (earlier, layout))
        if not self._numbers.isdisjoint(after - before):
            self._violate("a number is given once", f"{layout.nodes} follows {earlier.nodes}")
        self._numbers |= after
        for group in self._groups:
            if not after.issuperset(self.voters(group)):
                self._violate(NEEDED, f"a voter of group {group} is removed: {layout.nodes}")
        self._announce("node joined", META_GROUP, after - before)
        self._announce("node leaving", META_GROUP, {*earlier.remaining_nodes} - {*layout.remaining_nodes})
        self._announce("node removed", META_GROUP, before - after)
        if before.intersection(layout.remaining_nodes).difference(earlier.remaining_nodes):
            self._world.count("state: removal cancelled")
        if before != after and min(after) > self._formed:
            self._world.count("state: all first nodes gone")

    def stopped_as_removed(self, node: int) -> None:
        if not self.layout.is_removed(node):
            self._violate("only a removed node is refused", f"node {node} has exited, but is in {self.layout.nodes}")

    # At the end.

    def unsettled(self, nodes: list[NodeMachine]) -> str | None:
        """Return how the cluster differs from what is wanted, or None if it has settled."""
        nodes = [each for each in nodes if not self.layout.is_removed(each.number)]
        count, recorded = len(nodes), {each.node: (each.state, each.zone) for each in self.layout.nodes}
        if {each.number: ("active", each.zone) for each in nodes} != recorded:
            return f"the nodes {[each.number for each in nodes]} are recorded as {self.layout.nodes}"
        for each in self.layout.groups:
            group, voters = each.group, self.voters(each.group)
            size = self.layout.replicas if group != META_GROUP else min(count - (count + 1) % 2, 5)
            if len(voters) != size or each.voters != voters or each.newcomers or each.withdrawing:
                return f"group {group} has the voters {voters} instead of {size}, and is recorded as {each}"
            for machine in nodes:
                node, phase = machine.number, self._copies[machine.number][group].phase
                if node in voters and (phase is None or phase.voters != voters or not phase.replica.may_vote):
                    return f"node {node} is not ready to vote in group {group}"
                files = [name for name in machine.disk.names() if name.startswith(f"snapshot-{group}-")]
                if node not in voters and (phase is not None or files):
                    return f"node {node} still has {files or 'a replica'} of group {group}"
        zones = {each.number: each.zone for each in nodes}
        placement = {group: self.voters(group) for group in self._groups}
        working = {group for pool in self.layout.pools for group in pool.groups[: pool.size]}
        leader_zones = {group: pool.leader_zone for pool in self.layout.pools for group in pool.groups}
        return better_placement(placement, zones, working, leader_zones) or self._strays(nodes)

    def _strays(self, nodes: list[NodeMachine]) -> str | None:
        """Describe a leader that is outside its pool's leader zone, although its group has a voter there."""
        zones = {group: pool.leader_zone for pool in self.layout.pools for group in pool.groups}
        for group in self._groups:
            wanted = zones.get(group, self.layout.leader_zone)
            inside = {each.number for each in nodes if wanted and wanted in (each.zone, each.zone.split("/")[0])}
            leaders = {each.number for each in nodes if group in each.replicas and each.replicas[group].ready}
            if inside.intersection(self.voters(group)) and not inside & leaders:
                return f"group {group} is led by {leaders}, outside {wanted}"
        return None


def _is_majority(nodes: set[int], voters: tuple[int, ...]) -> bool:
    return 2 * len(nodes.intersection(voters)) > len(voters)


def _has(replica: Replica, index: int, term: int, last: int) -> bool:
    """Return whether the replica has an entry in its snapshot, or in its log up to ``last``."""
    log = replica.log
    return index < log.first_index or (index <= last and log.term_at(index) == term)
