"""Random runs of Raft groups whose voters change, with late commands, deleted replicas and power loss.

The controller here is much less careful than the real one. It asks for any change at any time, and follows only the
rules that decide when a replica may be deleted. Everything else is left to the guards of the engine.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from holdfast_shard.raft import Replica
from holdfast_shard.raft.voters import VoterList
from tests.shard.raft.cluster import Cluster, Node
from tests.shard.raft.schedules import Schedule

SHAPES = (
    ({1: [1, 2, 3]}, 2),
    ({1: [1]}, 2),
    ({1: [1, 2, 3], 2: [2]}, 1),
    ({1: [1, 2, 3, 4]}, 2),
)
"""The first voters of each group, and the number of nodes that start without a replica."""


class WatchedCluster(Cluster):
    """A cluster that checks the promises of every replica after each turn, across restarts and deletions."""

    segment_bytes = 4000

    def __init__(self, *args, **kwargs) -> None:
        self.votes: dict[tuple[int, int], tuple[int, int | None]] = {}
        """The last durable (term, vote) of each (node, group)."""
        self.commits: dict[int, tuple[int, int]] = {}
        """For each group, the (index, term) of the last entry that a replica has called committed."""
        self.configs: dict[tuple[int, int], VoterList] = {}
        """The voters of each (group, index) that a replica has called committed."""
        super().__init__(*args, **kwargs)

    def turn(self, node: Node) -> None:
        super().turn(node)
        for replica in node.host.replicas.values():
            self._check_vote(replica)
            if replica.has_state:
                self._note_commit(replica)
            if replica.leading:
                self._check_leader(replica)

    def _check_vote(self, replica: Replica) -> None:
        key = (replica.node_id, replica.group)
        term, vote = self.votes.get(key, (0, None))
        assert replica.term >= term, f"node {replica.node_id} forgot term {term}"
        assert replica.term > term or vote in (None, replica.log.voted_for), f"node {replica.node_id} forgot its vote"
        if replica.durability.term_is_durable():
            self.votes[key] = (replica.term, replica.log.voted_for)

    def _note_commit(self, replica: Replica) -> None:
        config, index = replica.committed_config, replica.durable_commit
        assert self.configs.setdefault((replica.group, config.index), config) == config, "committed voters changed"
        if index > self.commits.get(replica.group, (0, 0))[0]:
            self.commits[replica.group] = (index, replica.log.term_at(index))
            self.check_possible_elections()

    def _check_leader(self, leader: Replica) -> None:
        assert leader.is_voter, f"node {leader.node_id} leads, but is not a voter"
        assert not leader.replication.diverged, "a follower lost entries that it had acknowledged"

    def check_possible_elections(self) -> None:
        """Check that no replica could win an election now without the last committed entry.

        Most bugs open that possibility only for a moment, in which a schedule would rarely hold the election.
        """
        for group, (index, term) in self.commits.items():
            replicas = [node.host.replicas[group] for node in self.alive() if group in node.host.replicas]
            willing = {each.node_id: (each.log.last_term, each.last_index) for each in replicas if each.may_vote}
            for each in replicas:
                if each.elections.may_campaign() and index >= each.log.first_index and each.log.term_at(index) != term:
                    votes = sum(voter in willing and willing[voter] <= willing[each.node_id] for voter in each.voters)
                    assert not each.is_majority(votes), (
                        f"node {each.node_id} could lead without the committed entry {index}"
                    )


@dataclass
class Record:
    """The meta group's record of one group."""

    voters: set[int]
    version: int = 0
    index: int = 0
    newcomers: set[int] = field(default_factory=set)
    withdrawing: dict[int, int] = field(default_factory=dict)
    """The version at which the withdrawal of each newcomer began."""

    def includes(self, node: int) -> bool:
        return node in self.voters or node in self.newcomers or node in self.withdrawing

    def want(self, node: int) -> None:
        if not self.includes(node):
            self.version += 1
            self.newcomers.add(node)

    def withdraw(self, node: int) -> None:
        if node in self.newcomers:
            self.version += 1
            self.newcomers.remove(node)
            self.withdrawing[node] = self.version

    def note(self, committed: VoterList) -> None:
        if committed.index > self.index:
            self.version += 1
            self.index, self.voters = committed.index, set(committed.voters)
            self.newcomers -= self.voters
            self.withdrawing = {
                node: since
                for node, since in self.withdrawing.items()
                if node not in self.voters and committed.version < since
            }


class MembershipSchedule(Schedule):
    """Adds changes of voters to a schedule. After the last fault, every group must serve and reach its record."""

    cluster_type = WatchedCluster
    pauses_s = (0.0002, 0.0006, 0.001, 0.003, 0.01, 0.05, 0.3)

    def __init__(self, seed: int) -> None:
        groups, spare = SHAPES[seed % len(SHAPES)]
        super().__init__(seed, groups=groups, spare=spare)
        self.records = {group: Record(set(voters)) for group, voters in groups.items()}
        self.late: list[Callable[[], None]] = []
        """The commands that were planned earlier. Each may still arrive, any number of times."""
        self.reached: Counter[str] = Counter()
        self.has_faults = True

    def step(self) -> None:
        rng = self.rng
        group, number = rng.choice(list(self.records)), rng.choice(list(self.cluster.nodes))
        record = self.records[group]
        actions = (
            (30, super().step),
            (8, partial(record.want, number)),
            (3, partial(record.withdraw, number)),
            (12, partial(self.read_reports, group)),
            (14, partial(self.deliver_record, group)),
            (12, partial(self.teach, group)),
            (16, partial(self.plan_change, group)),
            (4, self.deliver_late_command),
            (2, self.repair),
        )
        rng.choices([action for _, action in actions], [weight for weight, _ in actions])[0]()

    def collect(self) -> None:
        super().collect()
        self.cluster.check_possible_elections()

    def running(self, group: int) -> list[Replica]:
        nodes = [node for node in self.cluster.alive() if not node.paused]
        return [node.host.replicas[group] for node in nodes if group in node.host.replicas]

    def leaders(self, group: int) -> list[Replica]:
        """Return the replicas that believe that they lead, even if they are deposed or not ready yet."""
        return [replica for replica in self.running(group) if replica.leading]

    def read_reports(self, group: int) -> None:
        for replica in self.running(group):
            if replica.has_state:
                self.records[group].note(replica.committed_config)

    def deliver_record(self, group: int, share: float = 0.7) -> None:
        for node in self.cluster.alive():
            if not node.paused and self.rng.random() < share:
                self.set_replica(node, group, wanted=self.records[group].includes(node.number))

    def set_replica(self, node: Node, group: int, *, wanted: bool) -> None:
        if wanted and group not in node.wanted:
            had = node.journal.stored(group).tombstone
            self.reached["returned"] += bool(had and had.index > 1)
            self.cluster.add_replica(node.number, group)
        elif not wanted and group in node.wanted:
            self.reached["deleted"] += node.host.replicas[group].has_state
            self.cluster.remove_replica(node.number, group)
            if self.has_faults:
                self.strike(node)

    def teach(self, group: int) -> None:
        for leader in self.leaders(group):
            self.cluster.nodes[leader.node_id].host.set_learners(group, self.records[group].newcomers, self.cluster.now)

    def plan_change(self, group: int) -> None:
        """Plan to add or remove up to two voters. A newcomer is added only if its node knows that it is wanted."""
        record, nodes = self.records[group], self.cluster.nodes
        for leader in self.leaders(group):
            voters = set(leader.voters)
            addable = [node for node in sorted(record.newcomers - voters) if group in nodes[node].wanted]
            choices = addable if addable and self.rng.random() < 0.7 else sorted(voters)
            voters ^= set(self.rng.choices(choices, k=self.rng.choice((0, 1, 1, 1, 1, 2))))
            # The record must be as new as the leader's voters. Otherwise it could call a removed voter a newcomer.
            record.note(leader.committed_config)
            if voters - set(leader.voters) <= record.newcomers:
                command = partial(self.configure, group, leader.config_index, voters, record.version)
                self.late = [*self.late[-5:], command]
                if self.rng.random() < 0.85:
                    command()

    def deliver_late_command(self) -> None:
        if self.late:
            self.rng.choice(self.late)()

    def configure(self, group: int, present_index: int, voters: set[int], version: int) -> None:
        for leader in self.leaders(group):
            node, before = self.cluster.nodes[leader.node_id], len(leader.voters)
            if not node.host.configure(group, present_index, voters, version, self.cluster.now):
                self.reached[f"from {before} to {len(voters)}"] += 1
                self.strike(node)

    def strike(self, node: Node) -> None:
        """Sometimes hit a node with a fault while what it has just written is on its way to the disk and the peers."""
        rng, cluster = self.rng, self.cluster
        choice = rng.random()
        if choice < 0.1:
            cluster.isolate(node.number)
        elif choice < 0.3:
            self.reached["power lost during a change"] += 1
            delay_s, node.sync_delay_s = node.sync_delay_s, rng.choice((0.0, 0.1))
            cluster.turn(node)
            cluster.run(rng.choice((0.0, 0.002)))
            for group in self.records:
                self.read_reports(group)
            cluster.crash(node.number)
            node.sync_delay_s = delay_s
            cluster.start(node.number)

    def repair(self) -> None:
        """End most faults, because a group needs a healthy majority to get through a change."""
        for node in self.cluster.nodes.values():
            node.paused, node.sync_delay_s = False, min(node.sync_delay_s, 0.1)
            if not node.alive:
                self.cluster.start(node.number)
        self.cluster.heal()
        self.cluster.run(0.5)

    def end_faults(self) -> None:
        self.has_faults = False
        super().end_faults()
        for group, record in self.records.items():
            for node in sorted(record.newcomers):
                record.withdraw(node)
            for _ in range(100):
                self.deliver_record(group, share=1.0)
                self.cluster.run(0.3)
                if self.has_reached_record(group):
                    break
            else:
                raise AssertionError(f"group {group} has not reached its record: {record}")
            self.deliver_record(group, share=1.0)
        self.cluster.run(5.0)

    def has_reached_record(self, group: int) -> bool:
        """Take a step towards the end of all withdrawals, and return whether none is left."""
        record, node = self.records[group], self.cluster.leader(group)
        if node is None:
            return False
        leader = node.host.replicas[group]
        record.note(leader.committed_config)
        if record.withdrawing:
            node.host.configure(group, leader.config_index, leader.voters, record.version, self.cluster.now)
        return not record.withdrawing and record.index == leader.config_index

    def check(self) -> None:
        super().check()
        for group, record in self.records.items():
            assert {replica.node_id for replica in self.running(group)} == record.voters
            assert {replica.voters for replica in self.running(group)} == {tuple(sorted(record.voters))}
            for node in self.cluster.nodes.values():
                files = [name for name in node.disk.names() if name.startswith(f"snapshot-{group}-")]
                assert node.number in record.voters or not files, f"a deleted replica has left {files}"


class RecklessSchedule(MembershipSchedule):
    """Also deletes the replicas of voters. A group may then stop for good, but it must not lose a committed entry."""

    def step(self) -> None:
        group, node = self.rng.choice(list(self.records)), self.rng.choice(list(self.cluster.nodes.values()))
        replica = node.host.replicas.get(group) if node.alive and not node.paused else None
        with_state = {each.node_id for each in self.running(group) if each.has_state}
        # A group that stops early shows nothing, so leave a majority of the voters that this replica knows.
        if replica and self.rng.random() < 0.06 and replica.is_majority(len(with_state.intersection(replica.peers))):
            self.set_replica(node, group, wanted=False)
            self.set_replica(node, group, wanted=True)
            self.reached["voter deleted"] += 1
        else:
            super().step()

    def recover(self) -> None:
        Schedule.end_faults(self)
        self.collect()
