"""One member of a group, as the parts of a replica share it: who it is, its log and core, and how it sends."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol

from .engine import Engine
from .log import Durability, Log
from .messages import GroupMessage


class ReplicaHost(Protocol):
    """The host, as its replicas see it."""

    disk_stalled: bool
    changed: set[int]

    def reachable(self, peer: int) -> bool: ...
    def post(self, peer: int, message: GroupMessage) -> None: ...
    def connection(self, peer: int) -> int: ...
    def wake(self, group: int) -> None: ...
    def wake_at(self, group: int, at: float) -> None: ...
    def uptime(self, now: float) -> float: ...
    def leading(self, change: int) -> None: ...
    def next_beat(self, now: float, count: int = 1) -> float: ...


class Member:
    """`me` and the members are node numbers. Whoever inherits sets log, durability, core and term."""

    log: Log
    durability: Durability
    engine: Engine
    term: int

    def __init__(self, group: int, me: int, members: Sequence[int], host: ReplicaHost, fresh: bool) -> None:
        self.group: Final = group
        self.me: Final = me
        self.members: Final = tuple(sorted(members))
        self.peers: Final = tuple(number for number in self.members if number != me)
        self.ack_due = False
        """A leader waits for an answer; what it says is decided when it leaves."""
        self.refused = 0
        """Messages that no correct peer sends: unknown entry types, conflicts with what is committed."""
        self._host = host
        self._held: list[tuple[int, int, GroupMessage]] = []
        """Messages waiting for term and vote to be durable: (peer, connection, message), in order."""
        self._count_due = False
        self._fresh = fresh

    @property
    def leader(self) -> int | None:
        """Whom this replica follows, itself when it leads; None while unknown."""
        return self.engine.leader

    @property
    def may_vote(self) -> bool:
        """False for a replica on an empty disk that replaces a lost one, until it has an entry committed in the term of
        a leader it follows: then it has all that was committed before. Voting earlier, it could help a survivor
        that lacks an entry which only the lost disk and another survivor had.
        """
        if self._fresh and self.leader not in (None, self.me) and self.log.term_at(self.commit_index) == self.term:
            self._fresh = False
        return not self._fresh

    @property
    def commit_index(self) -> int:
        return self.log.commit_index

    @property
    def applied_index(self) -> int:
        return self.engine.applied_index

    @property
    def last_index(self) -> int:
        return self.log.last_index

    @property
    def disk_stalled(self) -> bool:
        return self._host.disk_stalled

    def is_majority(self, count: int) -> bool:
        return count * 2 > len(self.members)

    def send(self, peer: int, message: GroupMessage) -> None:
        """Nothing leaves before the term and vote that it depends on are durable."""
        if not self._host.reachable(peer):
            return
        if self.durability.term_is_durable() and not self._held:
            self._host.post(peer, message)
        else:
            self._held.append((peer, self._host.connection(peer), message))

    def reachable(self, peer: int) -> bool:
        return self._host.reachable(peer)

    def next_check(self, now: float) -> float:
        """When to look for a majority again: together with other groups, so that many idle ones make few turns."""
        return self._host.next_beat(now, 2)

    def count_soon(self) -> None:
        self._count_due = True

    def note_change(self) -> None:
        """The driver is to look at this replica: who leads, or what it may do, is not as before."""
        self._host.changed.add(self.group)

    def alive(self, peer: int, now: float) -> None:
        """The follower answered in this term; that counts for check-quorum, and for nothing else."""
        if self.engine.leading:
            self.engine.acknowledged(peer, 0, now)
