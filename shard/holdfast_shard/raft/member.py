"""The state that the components of a replica share: its identity, its log, its Raft core and its outgoing messages."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Final

from .engine import Engine
from .log import Durability, Log
from .messages import GroupMessage


class ReplicaHost(ABC):
    """The interface that the host provides to its replicas.

    It is a base class because compiled code calls the methods of a class directly, but looks up those of a protocol.
    """

    disk_stalled: bool
    changed: set[int]

    @abstractmethod
    def reachable(self, peer: int) -> bool: ...
    @abstractmethod
    def post(self, peer: int, message: GroupMessage) -> None: ...
    @abstractmethod
    def connection(self, peer: int) -> int: ...
    @abstractmethod
    def spare_due(self, peer: int, now: float) -> float: ...
    @abstractmethod
    def wake(self, group: int) -> None: ...
    @abstractmethod
    def wake_at(self, group: int, at: float) -> None: ...
    @abstractmethod
    def uptime(self, now: float) -> float: ...
    @abstractmethod
    def leading(self, change: int) -> None: ...
    @abstractmethod
    def next_beat(self, now: float, count: int = 1) -> float: ...


class Member:
    """The base class of `Replica`. The subclass must set `log`, `durability`, `engine` and `term`.

    `me`, `members` and `peers` are node numbers.
    """

    log: Log
    durability: Durability
    engine: Engine
    term: int

    def __init__(self, group: int, me: int, members: Sequence[int], host: ReplicaHost, fresh: bool) -> None:
        self.group: Final = group
        self.me: Final = me
        self.members: Final = tuple(sorted(members))
        self.peers: Final = tuple(number for number in self.members if number != me)
        self.leading = False
        """Whether this replica is the leader. Compiled code reads this faster than the role of the Raft core."""
        self.followed: int | None = None
        """The leader that this replica follows, or None if that must be read from the Raft core, which is slower.
        `note_change` resets it."""
        self.ack_due = False
        """Whether the leader is waiting for an acknowledgement. The index to acknowledge is determined only when the
        acknowledgement is sent."""
        self.refused = 0
        """The number of messages that violated the protocol, such as unknown entry types or conflicts with committed
        entries."""
        self._host = host
        self._held: list[tuple[int, int, GroupMessage]] = []
        """The (peer, connection, message) tuples that are waiting for the term and vote to become durable, in order."""
        self._count_due = False
        self._fresh = fresh

    @property
    def leader(self) -> int | None:
        """The node number of the current leader, which may be this node, or None if the leader is unknown."""
        return self.engine.leader if self.followed is None else self.followed

    @property
    def may_vote(self) -> bool:
        """Whether this replica may take part in elections.

        A replica that replaces a lost disk starts empty. It may not vote until it has an entry that was committed in
        its current leader's term, because only then does it have all earlier committed entries. If it voted earlier, it
        could help elect a member that lacks a committed entry, if that entry was stored only on the lost disk and on
        one other member.
        """
        if self._fresh and self.leader not in (None, self.me) and self.log.term_at(self.commit_index) == self.term:
            self._fresh = False
        return not self._fresh

    @property
    def commit_index(self) -> int:
        return self.log.commit_index

    @property
    def applied_index(self) -> int:
        return self.log.applied_index

    @property
    def last_index(self) -> int:
        return self.log.last_index

    @property
    def disk_stalled(self) -> bool:
        return self._host.disk_stalled

    def is_majority(self, count: int) -> bool:
        return count * 2 > len(self.members)

    def send(self, peer: int, message: GroupMessage) -> None:
        """Send a message to `peer`, but delay it until the current term and vote are durable."""
        if not self._host.reachable(peer):
            return
        if self.durability.term_is_durable() and not self._held:
            self._host.post(peer, message)
        else:
            self._held.append((peer, self._host.connection(peer), message))

    def reachable(self, peer: int) -> bool:
        return self._host.reachable(peer)

    def spare_due(self, peer: int, now: float) -> float:
        return self._host.spare_due(peer, now)

    def next_check(self, now: float) -> float:
        """Return the time of the next quorum check. Checks are aligned across groups, so that idle groups share
        turns."""
        return self._host.next_beat(now, 2)

    def count_soon(self) -> None:
        """Request a tick of the Raft core in the next step, to advance the commit index and check the quorum."""
        self._count_due = True

    def note_change(self) -> None:
        """Notify the driver that this replica's role, term, leader or readiness has changed."""
        self.followed = None
        self._host.changed.add(self.group)

    def alive(self, peer: int, now: float) -> None:
        """Record that a follower has responded in this term. This counts only for check-quorum, not for commitment."""
        if self.leading:
            self.engine.acknowledged(peer, 0, now)
