"""The host of all replicas on one node. The node process or the simulator drives it with time and messages."""

from __future__ import annotations

import heapq
import random
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import TYPE_CHECKING, Final

import msgspec

from .compaction import SnapshotJob
from .interface import Applied, Proposal, ReplicaConfig, ReplicaHalted, StateMachine
from .links import Link
from .member import ReplicaHost
from .messages import (
    Beat,
    BeatReply,
    GroupMessage,
    Message,
    decode,
)
from .replica import REPLACES, Applier, Replica

if TYPE_CHECKING:
    from .journal import Journal, RecoveredGroup
    from .snapshots import SnapshotStore

__all__ = ["LEADING_TURN_S", "REPLACES", "TURN_MAX_S", "Applier", "MultiRaftHost", "Replica"]

TURN_MAX_S: Final = 0.1
"""The maximum time that one turn of the loop counts against leases. The cap keeps a stall or a clock jump from expiring
them."""
LEADING_TURN_S: Final = 0.05
"""The longest interval between turns on a leader. It is below `TURN_MAX_S`, so that this cap does not normally slow
down the clock that leases use."""


class MultiRaftHost(ReplicaHost):
    """All Raft replicas of one node. The host does no network I/O and reads no clock of its own.

    The driver (the node's engine loop or a test) passes in messages and the current time. It takes out messages,
    applied entries and the next wake-up time. In each turn it delivers the input, calls `step`, flushes and syncs the
    journal, calls `synced` and `step`, sends the result of `take_messages`, and handles the result of `take_applied`.

    `stopwatch` returns seconds and limits the time spent applying entries. Without it, only a byte limit applies, which
    keeps simulated runs deterministic.
    """

    def __init__(
        self,
        *,
        node: int,
        members: Mapping[int, Sequence[int]],
        machines: Mapping[int, StateMachine],
        journal: Journal,
        recovered: Mapping[int, RecoveredGroup],
        snapshots: Mapping[int, SnapshotStore],
        rng: random.Random,
        config: ReplicaConfig,
        now: float,
        stopwatch: Callable[[], float] | None = None,
        fresh: bool = False,
    ) -> None:
        config.validate()
        self.node: Final = node
        self.disk_stalled = False
        self.halted = False
        self.changed = set(members)
        """The groups whose role, term, leader or readiness changed since the last `take_changed`.

        Applying an entry does not count as a change; see `applied`.
        """
        self.dropped = 0
        """The number of messages that were dropped because they were malformed, stale or duplicates, or were for a
        group that the sender is not a member of."""
        self._journal = journal
        self._config = config
        self._turn_at = now
        self._turned = 0.0
        self._write_times: deque[tuple[int, float]] = deque()
        """The (write number, time) pairs of journal writes that are not durable yet, oldest first, at most one per
        step."""
        self._marked = journal.appended
        """The highest write number that was added to `_write_times`."""
        self._durable = journal.durable
        peers = sorted({peer for numbers in members.values() for peer in numbers if peer != node})
        self._links = {peer: Link(peer, rng) for peer in peers}
        self._awake: dict[int, Replica] = {}
        self._writing: dict[int, Replica] = {}
        """The replicas that may have writes that are not durable yet."""
        self._answering: dict[int, Replica] = {}
        """The followers that may need to send an acknowledgement to their leader."""
        self._timers: list[tuple[float, int]] = []
        self._sleeping: dict[int, float] = {}
        """For each group, the time at which the leader must send its delayed entries to the spare followers (those not
        needed for a quorum)."""
        self._sleeps_until = inf
        """The earliest time in `_sleeping`."""
        self._phase = rng.random() * config.heartbeat_s
        """A random heartbeat offset, so that nodes on the same machine do not all send heartbeats at the same
        moment."""
        self._beat_at = now
        self.applied: list[tuple[int, Applied]] = []
        """The (group, entry) pairs that were applied since the last `take_applied`, in order."""
        self._replies: dict[int, dict[int, tuple[int, int, int]]] = {peer: {} for peer in peers}
        """The pending heartbeat responses, by peer and group.

        They are sent with this node's own heartbeats, because a separate message would cost both nodes an extra turn.
        """
        self.jobs: list[SnapshotJob] = []
        """The snapshot jobs that were created since the last `take_snapshot_jobs`."""
        self._led = 0
        """The number of groups that this node leads."""
        self.replicas: dict[int, Replica] = {
            group: Replica(
                group, node, members[group], self, machines[group], journal, recovered.get(group),
                snapshots[group], rng, config, stopwatch, now, fresh,
            )
            for group in sorted(members)
        }  # fmt: skip
        for group, replica in self.replicas.items():
            heapq.heappush(self._timers, (replica.elections.deadline, group))
        self._armed = {group: replica.elections.deadline for group, replica in self.replicas.items()}
        self._shared = {
            peer: [replica for replica in self.replicas.values() if peer in replica.peers] for peer in peers
        }

    # Input.

    def connected(self, peer: int, now: float) -> None:
        """Register a new connection to `peer`, replacing any earlier one. Ignore peers that share no group."""
        if peer not in self._links:
            return
        self._links[peer].connected()
        self._replies[peer].clear()
        for replica in self._shared[peer]:
            replica.connected(peer, now)

    def disconnected(self, peer: int, now: float) -> None:
        link = self._links.get(peer)
        if link is None or not link.up:
            return
        link.disconnected()
        self._replies[peer].clear()
        for replica in self._shared[peer]:
            replica.disconnected(peer, now)

    def receive(self, peer: int, message: bytes, now: float) -> bool:
        """Process a message from `peer`, and return whether the driver needs to run a turn.

        Invalid messages are counted and dropped. If JournalFailed or ReplicaHalted is raised, the host has halted.
        """
        link = self._links.get(peer)
        if link is None or self.halted or len(message) > self._config.message_bytes_max:
            self.dropped += 1
            return False
        try:
            bundle = decode(message)
        except msgspec.DecodeError:
            self.dropped += 1
            return False
        was_established = link.established
        if not link.accept(bundle):
            self.dropped += 1
            return link.greets
        if not was_established:
            for replica in self._shared[peer]:
                self.wake(replica.group)
        try:
            for part in bundle.messages:
                self._dispatch(peer, part, now)
        except Exception:
            # The message is not the cause: either the journal failed, or an invariant was about to be violated.
            self.halt()
            raise
        return bool(self._awake or self.changed or link.outbox or link.greets)

    def _dispatch(self, peer: int, message: Message, now: float) -> None:
        if type(message) is Beat:
            self._on_beat(peer, message, now)
        elif type(message) is BeatReply:
            for group, term, index in message.follows:
                replica = self.replicas.get(group)
                if replica is not None and peer in replica.peers:
                    replica.on_beat_reply(peer, term, index, now)
        else:
            replica = self.replicas.get(message.group)
            if replica is None or peer not in replica.peers:
                self.dropped += 1
                return
            replica.receive(peer, message, now)

    def _on_beat(self, peer: int, beat: Beat, now: float) -> None:
        for group, term, commit, sent in beat.leads:
            replica = self.replicas.get(group)
            if replica is None or peer not in replica.peers:
                self.dropped += 1
                continue
            index = replica.on_beat(peer, term, commit, sent, now)
            if index is not None and replica.durability.term_is_durable():
                self._replies[peer][group] = (group, term, index)

    def propose(self, group: int, payload: bytes, now: float) -> Proposal:
        """Append `payload` to the group's log in the current term, and return its position.

        Raises NotLeader, EntryTooLarge, JournalFailed or ReplicaHalted.
        """
        if self.halted:
            raise self._stopped()
        replica = self.replicas[group]
        replica.may_propose(payload)
        try:
            return replica.propose(payload, now)
        except Exception:
            self.halt()
            raise

    def transfer(self, group: int, target: int, now: float) -> None:
        """Transfer the leadership of a group to another member."""
        if self.halted:
            raise self._stopped()
        self.replicas[group].transfer(target, now)

    def hand_over_all(self, now: float) -> bool:
        """Transfer each group that this node leads to its most up-to-date connected follower.

        Return True while a transfer is still pending; the caller should then call again.
        """
        if self.halted:
            return False
        leading = False
        for replica in self.replicas.values():
            successors = [peer for peer in replica.peers if self._links[peer].established]
            if replica.leading and successors:
                leading = True
                if replica.elections.handover is None:
                    replica.transfer(max(successors, key=replica.replication.match), now)
        return leading

    def synced(self, write: int, now: float) -> None:
        """Record that the journal is durable up to the write number `write`."""
        if self.halted or write <= self._durable:
            return
        self._durable = write
        while self._write_times and self._write_times[0][0] <= write:
            self._write_times.popleft()
        for group in list(self._writing):
            if self.replicas[group].synced(write, now):
                del self._writing[group]

    def halt(self) -> None:
        """Stop sending messages and applying entries permanently. This follows a disk failure, which is never
        retried."""
        self.halted = True
        self.applied.clear()
        for link in self._links.values():
            link.outbox.clear()

    def _stopped(self) -> ReplicaHalted:
        return ReplicaHalted(f"node {self.node} has halted because its journal failed")

    # Work.

    def step(self, now: float) -> None:
        """Run the expired timers and all pending work. If JournalFailed or ReplicaHalted is raised, the host has
        halted."""
        if self.halted:
            raise self._stopped()
        # Most steps have the same time as the previous one or have no work, so each part is behind a cheap check.
        if now > self._turn_at:
            self.count_time(now)
        try:
            if self._write_times or self.disk_stalled:
                self._check_disk(now)
            if self._timers and self._timers[0][0] <= now:
                self._run_timers(now)
            if now >= self._sleeps_until:
                self._wake_sleeping(now)
            if self._awake:
                self._work(now)
            if now >= self._beat_at:
                self._beat_at = self.next_beat(now)
                self._beat()
        except Exception:
            self.halt()
            raise
        if self._journal.appended > self._marked:
            self._marked = self._journal.appended
            self._write_times.append((self._marked, now))

    def count_time(self, now: float) -> None:
        """Advance the uptime, which is the clock that leaders use to time leases. :meth:`step` does this too."""
        self._turned += min(max(now - self._turn_at, 0.0), TURN_MAX_S)
        self._turn_at = max(now, self._turn_at)

    def _run_timers(self, now: float) -> None:
        while self._timers and self._timers[0][0] <= now:
            at, group = heapq.heappop(self._timers)
            if at != self._armed[group]:
                continue
            replica = self.replicas[group]
            replica.timer(now)
            self._armed[group] = self._next_check_of(replica.elections.deadline, now)
            heapq.heappush(self._timers, (self._armed[group], group))

    def _wake_sleeping(self, now: float) -> None:
        sleeping, self._sleeping, self._sleeps_until = self._sleeping, {}, inf
        for group, at in sleeping.items():
            if at <= now:
                self.wake(group)
            else:
                self.wake_at(group, at)

    def _work(self, now: float) -> None:
        awake, self._awake = self._awake, {}
        for group, replica in awake.items():
            if replica.work(self.applied, now):
                self.wake(group)
            if replica.log.size_bytes > self._config.snapshot_log_bytes:
                job = replica.compaction.due()
                if job is not None:
                    self.jobs.append(job)
            # Re-arm the timer only if the deadline moved earlier. A later deadline is noticed when the old timer fires.
            deadline = replica.elections.deadline
            if deadline < self._armed[group]:
                self._armed[group] = deadline
                heapq.heappush(self._timers, (deadline, group))

    def _next_check_of(self, deadline: float, now: float) -> float:
        """Return the time at which to check an election deadline.

        A distant deadline is usually postponed before it arrives. It is therefore first checked at a heartbeat shortly
        before it is due, together with the deadlines of other groups.
        """
        near = 2 * self._config.heartbeat_s
        return max(deadline, now) if deadline - now <= near else self.next_beat(deadline - near)

    def _check_disk(self, now: float) -> None:
        oldest = self._write_times[0][1] if self._write_times else now
        self.disk_stalled = now - oldest > self._config.election_min_s
        if self.disk_stalled:
            for replica in self.replicas.values():
                replica.step_down(now)

    def _beat(self) -> None:
        for peer, link in self._links.items():
            if not link.established:
                link.greet()
                continue
            leads = [
                (replica.group, replica.term, replica.commit_index, replica.replication.sent(peer))
                for replica in self._shared[peer]
                if replica.leading
            ]
            if leads:
                link.outbox.append(Beat(leads))
            if self._replies[peer]:
                link.outbox.append(BeatReply(list(self._replies[peer].values())))
                self._replies[peer].clear()

    # Output.

    def take_messages(self) -> dict[int, list[bytes]]:
        """Return and clear the encoded messages that are ready to be sent, by peer and in order."""
        if self.halted:
            return {}
        if self._answering:
            self._acknowledge()
        out = {}
        for peer, link in self._links.items():
            if link.outbox or link.greets:
                bundles = link.take()
                if bundles:
                    out[peer] = bundles
        return out

    def _acknowledge(self) -> None:
        answering, self._answering = self._answering, {}
        for group, replica in answering.items():
            leader = None if replica.leading else replica.leader
            if leader is None:
                continue
            if not replica.durability.term_is_durable():
                self._answering[group] = replica
            elif self._links[leader].established:
                ack = replica.follower.acknowledgement()
                if ack is not None:
                    self._links[leader].outbox.append(ack)

    def take_applied(self) -> list[tuple[int, Applied]]:
        """Return and clear the (group, entry) pairs that were applied since the last call, in order."""
        applied, self.applied = self.applied, []
        return applied

    def take_changed(self) -> set[int]:
        """Return and clear the set of groups whose replicas changed since the last call."""
        changed, self.changed = self.changed, set()
        return changed

    def take_snapshot_jobs(self) -> list[SnapshotJob]:
        """Return and clear the new snapshot jobs. Call `step` on each job between turns until it returns True."""
        jobs, self.jobs = self.jobs, []
        return jobs

    @property
    def wakeup(self) -> float:
        """The latest time at which `step` must be called next. It is in the past if work is pending.

        When that time comes, call `count_time` and read this property again: the step may no longer be necessary.
        """
        if self._awake:
            return self._turn_at
        at = min(self._beat_at, self._sleeps_until)
        if self._timers:
            at = min(at, self._timers[0][0])
        return min(at, self._turn_at + LEADING_TURN_S) if self._led else at

    # The interface for replicas (`ReplicaHost`).

    def reachable(self, peer: int) -> bool:
        return self._links[peer].established

    def connection(self, peer: int) -> int:
        return self._links[peer].mine

    def post(self, peer: int, message: GroupMessage) -> None:
        self._links[peer].outbox.append(message)

    def spare_due(self, peer: int, now: float) -> float:
        """Return the time at which a group with entries for the spare follower `peer` may send them.

        The time is the same for all groups, so that their entries share one message and one sync.
        """
        link = self._links[peer]
        if now >= link.spare_sent_at + self._config.spare_lag_s:
            link.spare_sent_at = now
        return now if now == link.spare_sent_at else link.spare_sent_at + self._config.spare_lag_s

    def wake(self, group: int) -> None:
        replica = self.replicas[group]
        self._awake[group] = self._writing[group] = replica
        if not replica.leading:
            self._answering[group] = replica

    def wake_at(self, group: int, at: float) -> None:
        self._sleeping[group] = at
        self._sleeps_until = min(self._sleeps_until, at)

    def leading(self, change: int) -> None:
        self._led += change

    def next_beat(self, now: float, count: int = 1) -> float:
        """Return the time of this node's `count`-th heartbeat after `now`. The result is at least half a heartbeat
        interval in the future."""
        period = self._config.heartbeat_s
        beat = ((now - self._phase) // period + count) * period + self._phase
        # Because of rounding, the result could be the heartbeat that is being sent right now. Skip that one.
        return beat if beat > now + period / 2 else beat + period

    def uptime(self, now: float) -> float:
        """Return the total duration of all turns in seconds, with each turn capped at `TURN_MAX_S`.

        The result never decreases and never advances faster than `now`.
        """
        return self._turned + min(max(now - self._turn_at, 0.0), TURN_MAX_S)
