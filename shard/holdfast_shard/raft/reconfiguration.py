"""The leader's side of a membership change: its learners, and the conditions for appending a CONFIG entry.

A group changes by one voter at a time, so any majority of the old voters overlaps with any majority of the new ones.
This module replaces PySyncObj's checks of a membership change, which do not notice a change that is still in flight.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from .compaction import SnapshotTransfer
from .elections import Elections
from .log import CONFIG
from .member import Member
from .replication import Replication
from .voters import VoterList

REPLACES: Final = ("_SyncObj__changeCluster", "_SyncObj__parseChangeClusterRequest")

LEARNER_STALL_S: Final = 60.0
"""The time without progress after which the leader drops a learner, and no longer keeps entries for it."""


@dataclass(slots=True)
class _Learner:
    """The state of a learner at the last review."""

    advanced_at: float
    position: tuple[int, int] = (0, 0)
    """The match index and the number of snapshot bytes that the learner had confirmed."""
    caught_up: bool = False


class Reconfiguration:
    """Changes the learners and the voters of the group that a replica leads."""

    def __init__(
        self, replica: Member, elections: Elections, replication: Replication, snapshot_transfer: SnapshotTransfer
    ) -> None:
        self._replica = replica
        self._elections = elections
        self._replication = replication
        self._snapshot_transfer = snapshot_transfer
        self.learners: dict[int, _Learner] = {}
        """The followers that receive the log but do not count. They are stored nowhere, and end with the term."""

    # Learners.

    def set_learners(self, nodes: Iterable[int], now: float) -> None:
        """Replace the set of learners with those of `nodes` that may be learners."""
        wanted = {node for node in nodes if self.may_be_learner(node)}
        for node in sorted(self.learners.keys() - wanted):
            self._drop_learner(node)
        for node in sorted(wanted - self.learners.keys()):
            self.learners[node] = _Learner(now)
            self._replication.add_learner(node)
            self._replica.note_change()

    def may_be_learner(self, node: int) -> bool:
        """Return whether `node` is not a voter, not even one whose removal is still uncommitted.

        If a voter received its own removal, it would no longer campaign. With the longest log it would not vote for
        anyone else either, while the others might still need its vote.
        """
        return node not in self._replica.voters and node not in self._replica.committed_config.voters

    def review_learners(self, now: float) -> None:
        """Drop the learners that have stalled, and notify the driver of those that caught up or fell behind."""
        replica = self._replica
        for node, learner in list(self.learners.items()):
            position = (self._replication.match(node), self._snapshot_transfer.confirmed_bytes(node))
            caught_up = self._replication.caught_up(node)
            if caught_up != learner.caught_up:
                replica.note_change()
            # A large snapshot takes minutes to write and to load. If the learner were dropped meanwhile and added
            # again, it would need a newer snapshot, and would never receive one.
            if caught_up or position > learner.position or self._replication.awaits_snapshot_job(node):
                learner.advanced_at = now
            learner.position, learner.caught_up = position, caught_up
            if now - learner.advanced_at >= LEARNER_STALL_S:
                self._drop_learner(node)

    def _drop_learner(self, node: int) -> None:
        del self.learners[node]
        self._replication.forget(node)
        self._replica.note_change()

    # Voters.

    def configure(self, present_index: int, voters: Iterable[int], version: int) -> str:
        """Append a CONFIG entry and return an empty string, or change nothing and return the reason."""
        replica = self._replica
        wanted = VoterList(tuple(sorted(set(voters))), replica.last_index + 1, version)
        refusal = self._state_refusal(present_index, version) or self._voters_refusal(set(wanted.voters))
        if not refusal:
            for node in wanted.voters:
                self.learners.pop(node, None)
            replica.log.add(CONFIG + wanted.encode(), wanted.index, replica.term)
        return refusal

    def _state_refusal(self, present_index: int, version: int) -> str:
        replica = self._replica
        if not replica.leading:
            return f"node {replica.node_id} is not the leader"
        if self._elections.handover is not None:
            return "the leader is handing the group over"
        if not self.has_committed_in_term():
            return "the leader has not committed an entry of its own term yet"
        if present_index != replica.config_index:
            return f"the index of the present voters must be {replica.config_index}, got {present_index}"
        if self.is_changing():
            return f"the change at index {replica.config_index} is not committed yet"
        if self.is_outdated(version):
            return f"the version must be at least {replica.config_version}, got {version}"
        return ""

    def has_committed_in_term(self) -> bool:
        """Return whether the leader has committed an entry of its term.

        Until then, another node may hold an uncommitted CONFIG of an earlier term and win an election with it. That
        list could differ from a new one by two voters.
        """
        return self._replica.ready

    def is_changing(self) -> bool:
        return self._replica.committed_config.index != self._replica.config_index

    def is_outdated(self, version: int) -> bool:
        """Return whether a change was planned on an older record than the present voters.

        Such a change could promote a replica that a later record has told its node to delete.
        """
        return version < self._replica.config_version

    def _voters_refusal(self, voters: set[int]) -> str:
        replica = self._replica
        if self.removes_leader(voters):
            return f"node {replica.node_id} leads the group, and must hand it over before it is removed"
        if self.changes_several_voters(voters):
            return f"the voters must differ from {list(replica.voters)} by at most one node, got {sorted(voters)}"
        behind = sorted(node for node in voters if node != replica.node_id and not self._replication.caught_up(node))
        for node in behind:
            if node not in replica.voters:
                return f"node {node} must first catch up as a learner"
        if 2 * len(behind) >= len(voters):
            return f"a majority of {sorted(voters)} must be connected and have caught up, but nodes {behind} have not"
        return ""

    def removes_leader(self, voters: set[int]) -> bool:
        """Return whether `voters` omits the leader. PySyncObj would still count the leader towards every majority."""
        return self._replica.node_id not in voters

    def changes_several_voters(self, voters: set[int]) -> bool:
        return len(voters.symmetric_difference(self._replica.voters)) > 1
