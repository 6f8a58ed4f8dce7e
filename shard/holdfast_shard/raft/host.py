"""The replicas of one node: what the node process and the simulator drive.

A replica joins the parts around the library's core and applies entries; the host gives all of them time and messages.
"""

from __future__ import annotations

import heapq
import random
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import TYPE_CHECKING, Any, Final

import msgspec

from holdfast.servers.telemetry.histogram import recent_durations

from .compaction import Compaction, SnapshotJob, SnapshotTransfer
from .elections import Elections
from .engine import Engine, LibraryClock
from .interface import Applied, EntryTooLarge, NotLeader, Proposal, ReplicaConfig, ReplicaHalted, Role, StateMachine
from .links import Link
from .log import NO_OP, REGULAR, Durability, Log
from .member import Member, ReplicaHost
from .messages import (
    Ack,
    Append,
    AskPreVote,
    Beat,
    BeatReply,
    GroupMessage,
    Message,
    PreVote,
    Reject,
    RequestVote,
    Resigned,
    SnapshotChunk,
    SnapshotProgress,
    TermNotice,
    TimeoutNow,
    Vote,
    decode,
)
from .replication import Follower, Replication

if TYPE_CHECKING:
    from .journal import Journal, RecoveredGroup
    from .snapshots import SnapshotStore

REPLACES: Final = ("_SyncObj__applyLogEntries", "_SyncObj__doApplyCommand", "_SyncObj__raftLastApplied")

_ANSWERED_WITH_OWN_TERM: Final = (Append, SnapshotChunk, RequestVote, AskPreVote, TimeoutNow)
"""Their senders may be stuck in the past, and learn of the present only by being told."""
_TERM_TAKEN_BY_THE_LIBRARY: Final = (Append, SnapshotChunk, RequestVote)
_TERM_NOT_TAKEN: Final = (AskPreVote, PreVote)
"""A pre-vote changes nobody's term."""


class Applier:
    def __init__(
        self, replica: Replica, machine: StateMachine, config: ReplicaConfig, stopwatch: Callable[[], float] | None
    ) -> None:
        self._replica = replica
        self._machine = machine
        self._config = config
        self._stopwatch = stopwatch
        self.runs: list[float] | None = None
        """How long they took, until the node's metrics count them; None if it has none."""
        self.recent_runs = recent_durations()

    def is_spent(self, bytes_left: int, ends: float) -> bool:
        """Whether the loop must get its turn before more is applied."""
        return bytes_left <= 0 or (self._stopwatch is not None and self._stopwatch() >= ends)

    def run(self, out: list[tuple[int, Applied]]) -> bool:
        """Apply what is due, within the budget; returns whether some is left."""
        replica = self._replica
        engine = replica.engine
        index = engine.applied_index
        limit = replica.durability.appliable(replica.log.commit_index)
        if index >= limit:
            return False
        began = self._stopwatch() if self._stopwatch else 0.0
        ends = began + self._config.apply_budget_s
        left = self._config.apply_bytes
        while index < limit:
            command, index, term = replica.log.entry(index + 1)
            noop = command == NO_OP
            result = self._machine.apply(index, term, None if noop else command[1:])
            engine.applied_index = index
            out.append((replica.group, Applied(index, term, result, noop)))
            left -= len(command)
            if index < limit and self.is_spent(left, ends):
                break
        if self._stopwatch:
            took_s = self._stopwatch() - began
            self.recent_runs.append(took_s)
            if self.runs is not None:
                self.runs.append(took_s)
        return index < limit


class Replica(Member):
    def __init__(
        self,
        group: int,
        me: int,
        members: Sequence[int],
        host: ReplicaHost,
        machine: StateMachine,
        journal: Journal,
        recovered: RecoveredGroup | None,
        store: SnapshotStore,
        rng: random.Random,
        config: ReplicaConfig,
        stopwatch: Callable[[], float] | None,
        now: float,
        fresh: bool,
    ) -> None:
        super().__init__(group, me, members, host, fresh)
        self._config = config
        self._now = now
        self._leadership: tuple[int, float | None] | None = None
        """(index of this term's first entry, uptime when the stopwatch started) while leading."""
        self.ready = False
        """Leads, and has applied everything of earlier terms."""
        self.compaction = Compaction(self, machine, journal, store, config, stopwatch)
        self.log = Log(group, journal, recovered, self.compaction.anchor())
        self.log.on_vote = self._wrote_vote
        self.durability = Durability(self.log)
        self.elections = Elections(self, config, rng, now)
        self.follower = Follower(self, self.elections)
        self.snapshot_transfer = SnapshotTransfer(self, self.compaction, self.elections, config)
        self.replication = Replication(self, self.snapshot_transfer, config)
        self.applier = Applier(self, machine, config, stopwatch)
        self.engine = Engine(me, self.members, self.log, self, config.election_min_s, now)
        self.term = self.engine.term
        self.compaction.started()
        self._handlers: dict[type, Callable[[int, Any, float], None]] = {
            Append: self.follower.on_append,
            Ack: self.replication.on_ack,
            Reject: self.replication.on_reject,
            RequestVote: self.elections.on_request_vote,
            Vote: self.elections.on_vote,
            AskPreVote: self.elections.on_ask_pre_vote,
            PreVote: self.elections.on_pre_vote,
            TermNotice: self.elections.on_term_notice,
            Resigned: self.elections.on_resigned,
            TimeoutNow: self.elections.on_timeout_now,
            SnapshotChunk: self.snapshot_transfer.on_chunk,
            SnapshotProgress: self.snapshot_transfer.on_progress,
        }

    # What the driver may ask, beside what it shares with its parts.

    @property
    def role(self) -> Role:
        return self.engine.role

    @property
    def proposes(self) -> bool:
        """Ready, and not handing leadership over: nothing is proposed meanwhile."""
        return self.ready and self.elections.handover is None

    def elapsed_ms(self, now: float) -> int:
        """Whole milliseconds since it became leader, never more than real time; 0 when it does not lead."""
        if self._leadership is None or self._leadership[1] is None:
            return 0
        return int((self._host.uptime(now) - self._leadership[1]) * 1000)

    def status(self) -> dict[str, object]:
        return {
            "group": self.group,
            "role": self.role.value,
            "term": self.term,
            "leader": self.leader,
            "ready": self.ready,
            "commit": self.commit_index,
            "applied": self.applied_index,
            "first": self.log.first_index,
            "last": self.last_index,
            "durable": self.durability.index,
            "log_bytes": self.log.size_bytes,
            "snapshot": self.compaction.snapshot.index if self.compaction.snapshot else 0,
            "snapshots_taken": self.compaction.taken,
            "snapshots_installed": self.snapshot_transfer.installed,
            "snapshots_refused": self.snapshot_transfer.refused,
            "refused": self.refused,
            "lost_acknowledged": sorted(self.replication.diverged),
            "match": {peer: self.replication.match(peer) for peer in self.peers} if self._leadership else {},
        }

    # Proposing.

    def may_propose(self, payload: bytes) -> None:
        """Raises NotLeader and EntryTooLarge."""
        if len(payload) >= self._config.entry_bytes_max:
            raise EntryTooLarge(f"{len(payload)} bytes, at most {self._config.entry_bytes_max - 1} are possible")
        if not self.engine.leading or self.elections.handover is not None:
            raise NotLeader(self.group, None if self.engine.leading else self.leader)

    def propose(self, payload: bytes, now: float) -> Proposal:
        """Append in the present term, at once or never. To be called when `may_propose` has raised nothing."""
        self._now = now
        index, term = self.log.last_index + 1, self.term
        self.log.add(REGULAR + payload, index, term)
        self._host.wake(self.group)
        return Proposal(index, term)

    def transfer(self, target: int, now: float) -> None:
        """Hand leadership to `target`; nothing is proposed meanwhile. Raises NotLeader, ValueError for a stranger."""
        if target not in self.peers:
            raise ValueError(f"node {target} is not another member of group {self.group}")
        if not self.engine.leading:
            raise NotLeader(self.group, self.leader)
        self.elections.hand_over(target, now)
        self.replication.need_all()
        self.note_change()
        self._host.wake(self.group)

    # What the host passes on.

    def receive(self, peer: int, message: GroupMessage, now: float) -> None:
        self._now = now
        mine = self.term
        if self.is_of_the_past(message):
            if isinstance(message, _ANSWERED_WITH_OWN_TERM):
                self.answer_lower_term(peer)
            return
        if message.term > mine and not isinstance(message, _TERM_TAKEN_BY_THE_LIBRARY + _TERM_NOT_TAKEN):
            self.elections.take_term(message.term, now)
        self._handlers[type(message)](peer, message, now)
        if not (isinstance(message, Ack) and self._changes_nothing(peer)):
            self._host.wake(self.group)

    def _changes_nothing(self, peer: int) -> bool:
        """Whether an acknowledgement just counted leaves nothing to do: of most entries that is every second one."""
        return not self._count_due and self.elections.handover is None and self.replication.complete(peer)

    def is_of_the_past(self, message: GroupMessage) -> bool:
        """Of a lower term; a pre-vote says nothing about its sender's term."""
        return message.term < self.term and not isinstance(message, PreVote)

    def answer_lower_term(self, peer: int) -> None:
        self.send(peer, TermNotice(self.group, self.term))

    def on_beat(self, peer: int, term: int, commit: int, sent: int, now: float) -> int | None:
        """A leader's heartbeat. Returns the durable match to answer with, None when there is nothing to answer."""
        self._now = now
        if term < self.term:
            self.answer_lower_term(peer)
            return None
        answer = self.follower.on_beat(peer, term, commit, sent, now)
        if self.log.commit_index > self.engine.applied_index:
            self._host.wake(self.group)
        return answer

    def on_beat_reply(self, peer: int, term: int, index: int, now: float) -> None:
        self._now = now
        if term == self.term:
            self.replication.acknowledged(peer, index, now)
            if not self._changes_nothing(peer):
                self._host.wake(self.group)

    def connected(self, peer: int, now: float) -> None:
        self._now = now
        self._connection_changed(peer)
        self.elections.connected(now)

    def disconnected(self, peer: int, now: float) -> None:
        self._now = now
        self._connection_changed(peer)
        if self.leader == peer:
            self.elections.leader_lost(now)

    def _connection_changed(self, peer: int) -> None:
        self.replication.connection_changed(peer)
        self.snapshot_transfer.lost(peer)
        self._host.wake(self.group)

    def synced(self, write: int, now: float) -> bool:
        """Returns whether everything of this replica is durable."""
        self._now = now
        if self.durability.synced(write):
            self._host.wake(self.group)
            if self.replication.progress:
                self.replication.durable_grew(now)
            else:
                self._count_due = True  # it may be alone
        if self._held and self.durability.term_is_durable():
            held, self._held = self._held, []
            for peer, connection, message in held:
                if message.term == self.term and self._host.connection(peer) == connection:
                    self._host.post(peer, message)
        return self.durability.index == self.log.last_index and self.durability.term_is_durable()

    def timer(self, now: float) -> None:
        if self._leadership is not None and self._leadership[1] is None:
            self._leadership = (self._leadership[0], self._host.uptime(now))
        if now >= self.elections.deadline:
            self._now = now
            self.elections.due(now)
            self._host.wake(self.group)

    def step_down(self, now: float) -> None:
        """The disk has stalled: a leader that cannot write must not hold up a group that could."""
        self._now = now
        if self.engine.leading:
            self.engine.resign()
            self.elections.resigned(now)

    def work(self, applied: list[tuple[int, Applied]], now: float) -> bool:
        """Commit, apply and send what there is; returns whether something is left to apply."""
        self._now = now
        if self._count_due and self.engine.leading:
            self._count_due = False
            LibraryClock.now = now
            self.engine.tick()
            if self.engine.role is not Role.LEADER:
                self.elections.resigned(now)
        left = False
        if self.log.commit_index > self.engine.applied_index:
            left = self.applier.run(applied)
            if not self.ready and self._leadership and self.engine.applied_index >= self._leadership[0]:
                self.ready = True
                self.note_change()
        if self.engine.leading:
            if self.elections.handover is not None:
                self.elections.hand_over_if_ready(self.replication.match(self.elections.handover[0]))
            if self.replication.progress:
                due = self.replication.pump(now)
                if due < inf:
                    self._host.wake_at(self.group, due)
        return left

    # What log and core report.

    def _wrote_vote(self) -> None:
        self.term = self.log.term
        self.note_change()
        # Only who is awake is told when its writes are durable.
        self._host.wake(self.group)

    def vote_requests(self, peer: int, term: int, last_index: int, last_term: int) -> None:
        self.send(peer, RequestVote(self.group, term, last_index, last_term))

    def vote_given(self, peer: int, term: int) -> None:
        self.elections.vote_given(self._now)
        self.send(peer, Vote(self.group, term))

    def role_changed(self, old: Role, new: Role) -> None:
        self.note_change()
        self.elections.role_changed(old, new, self._now)
        if new is Role.LEADER:
            self._host.leading(1)
        if old is Role.LEADER:
            self._host.leading(-1)
            self._leadership = None
            self.ready = False
            self.replication.stepped_down()
            self.snapshot_transfer.stepped_down()

    def became_leader(self) -> None:
        # The stopwatch starts with the next turn: certainly after the win.
        self._leadership = (self.log.last_index, None)
        self.elections.deadline = self._now
        self.replication.became_leader()
        self._count_due = True
        self._host.wake(self.group)

    def matched(self, peer: int, index: int) -> None:
        self.durability.match(self.term, index)


TURN_MAX_S: Final = 0.1
"""One turn of the loop counts at most this much lease time: a stall, or a jump of the clock, ends nobody's lease."""
LEADING_TURN_S: Final = 0.05
"""While leading, turns come at least this often, so that the cap does not slow the stopwatch down."""


class MultiRaftHost:
    """Sans-io: input and time come in through the methods, messages, results and the next wake-up go out.

    Per turn of the driver's loop: deliver inputs, `step`, flush and sync the journal, `synced`, `step`, send
    `take_messages`, hand out what is `applied`. `stopwatch` (seconds) bounds applying by time; without one it is
    bounded by bytes, which keeps runs of a simulator alike.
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
        """Groups to look at: since the driver last emptied this, their replicas got another role, term or leader, or
        may do more or less than before. Of entries that were applied, `applied` alone tells."""
        self.dropped = 0
        """Messages that were unreadable, stale, repeated, or about a group that the two nodes do not share."""
        self._journal = journal
        self._config = config
        self._turn_at = now
        self._turned = 0.0
        self._write_times: deque[tuple[int, float]] = deque()
        """(write number, when) of writes that are not durable, oldest first; marked once per step."""
        self._marked = journal.appended
        """Write number up to which times are noted."""
        self._durable = journal.durable
        peers = sorted({peer for numbers in members.values() for peer in numbers if peer != node})
        self._links = {peer: Link(peer, rng) for peer in peers}
        self._awake: dict[int, Replica] = {}
        self._writing: dict[int, Replica] = {}
        """Replicas that may have writes which are not durable."""
        self._answering: dict[int, Replica] = {}
        """Followers that may owe their leader an acknowledgement."""
        self._timers: list[tuple[float, int]] = []
        self._sleeping: dict[int, float] = {}
        """By group: when a leader has to send what it keeps back from spare followers."""
        self._sleeps_until = inf
        """The earliest of these."""
        self._phase = rng.random() * config.heartbeat_s
        """So that the nodes of one machine do not all beat at the same moment."""
        self._beat_at = now
        self.applied: list[tuple[int, Applied]] = []
        """(group, entry) in the order of application, until the driver takes them."""
        self._replies: dict[int, dict[int, tuple[int, int, int]]] = {peer: {} for peer in peers}
        """By peer and group: answers to heartbeats. They leave with this node's own heartbeats, for a message of their
        own would cost both nodes a turn."""
        self.jobs: list[SnapshotJob] = []
        """Snapshots to be written, until the driver takes them."""
        self._led = 0
        """How many groups this node leads."""
        self.replicas: Mapping[int, Replica] = {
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
        """A connection to `peer` is up; it replaces any earlier one. A node that shares no group is ignored."""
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
        """Any bytes; what is bad is counted and dropped. Returns whether that calls for a turn. Raises JournalFailed
        and ReplicaHalted, having halted."""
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
            # Not the message's fault: the journal failed, or an invariant would have been broken.
            self.halt()
            raise
        return bool(self._awake or self.changed or link.outbox or link.greets)

    def _dispatch(self, peer: int, message: Message, now: float) -> None:
        if isinstance(message, Beat):
            self._on_beat(peer, message, now)
        elif isinstance(message, BeatReply):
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
        """Append at once in the present term. Raises NotLeader, EntryTooLarge, JournalFailed, ReplicaHalted."""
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
        """Hand a group's leadership to another of its members."""
        if self.halted:
            raise self._stopped()
        self.replicas[group].transfer(target, now)

    def hand_over_all(self, now: float) -> bool:
        """Hand whatever is led here to the connected member that has most of it; call again while it says True."""
        if self.halted:
            return False
        leading = False
        for replica in self.replicas.values():
            heirs = [peer for peer in replica.peers if self._links[peer].established]
            if replica.engine.leading and heirs:
                leading = True
                if replica.elections.handover is None:
                    replica.transfer(max(heirs, key=replica.replication.match), now)
        return leading

    def synced(self, write: int, now: float) -> None:
        """The journal is durable up to `write`."""
        if self.halted or write <= self._durable:
            return
        self._durable = write
        while self._write_times and self._write_times[0][0] <= write:
            self._write_times.popleft()
        for group, replica in list(self._writing.items()):
            if replica.synced(write, now):
                del self._writing[group]

    def halt(self) -> None:
        """The disk failed (a failed sync is never tried again): nothing is said, applied or promised any more."""
        self.halted = True
        self.applied.clear()
        for link in self._links.values():
            link.outbox.clear()

    def _stopped(self) -> ReplicaHalted:
        return ReplicaHalted(f"node {self.node} has stopped taking part: its journal failed")

    # Work.

    def step(self, now: float) -> None:
        """Run due timers and all work that the inputs made. Raises JournalFailed and ReplicaHalted, having halted."""
        if self.halted:
            raise self._stopped()
        # Most steps come at the moment of the last one or have nothing to do, and find that out here.
        if now > self._turn_at:
            self.count_time(now)
        try:
            if self._write_times or self.disk_stalled:
                self._check_disk(now)
            if self._timers and self._timers[0][0] <= now:
                self._ring(now)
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
        """What leaders count their time by; :meth:`step` does it, too."""
        self._turned += min(max(now - self._turn_at, 0.0), TURN_MAX_S)
        self._turn_at = max(now, self._turn_at)

    def _ring(self, now: float) -> None:
        while self._timers and self._timers[0][0] <= now:
            at, group = heapq.heappop(self._timers)
            if at != self._armed[group]:
                continue
            replica = self.replicas[group]
            replica.timer(now)
            self._armed[group] = self._look_at(replica.elections.deadline, now)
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
            # A deadline that moved closer; one that moved away is looked at when the old one comes.
            deadline = replica.elections.deadline
            if deadline < self._armed[group]:
                self._armed[group] = deadline
                heapq.heappush(self._timers, (deadline, group))

    def _look_at(self, deadline: float, now: float) -> float:
        """When to look at a deadline. A distant one mostly moves away meanwhile: it is first looked at together with
        those of other groups, before it comes."""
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
                if replica.engine.leading
            ]
            if leads:
                link.outbox.append(Beat(leads))
            if self._replies[peer]:
                link.outbox.append(BeatReply(list(self._replies[peer].values())))
                self._replies[peer].clear()

    # Output.

    def take_messages(self) -> dict[int, list[bytes]]:
        """What may leave now, by peer, in order."""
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
            leader = None if replica.engine.leading else replica.engine.leader
            if leader is None:
                continue
            if not replica.durability.term_is_durable():
                self._answering[group] = replica
            elif self._links[leader].established:
                ack = replica.follower.acknowledgement()
                if ack is not None:
                    self._links[leader].outbox.append(ack)

    def take_snapshot_jobs(self) -> list[SnapshotJob]:
        """Snapshots to be written: call `step(budget_s)` of each between turns until it returns True."""
        jobs, self.jobs = self.jobs, []
        return jobs

    @property
    def wakeup(self) -> float:
        """When `step` must be called next, at the latest; in the past when there is work left. Call `count_time` before
        this is asked again, and it may not be needed."""
        if self._awake:
            return self._turn_at
        times = [self._beat_at, self._sleeps_until]
        if self._timers:
            times.append(self._timers[0][0])
        if self._led:
            times.append(self._turn_at + LEADING_TURN_S)
        return min(times)

    # What the replicas ask.

    def reachable(self, peer: int) -> bool:
        return self._links[peer].established

    def connection(self, peer: int) -> int:
        return self._links[peer].mine

    def post(self, peer: int, message: GroupMessage) -> None:
        self._links[peer].outbox.append(message)

    def wake(self, group: int) -> None:
        replica = self.replicas[group]
        self._awake[group] = self._writing[group] = replica
        if not replica.engine.leading:
            self._answering[group] = replica

    def wake_at(self, group: int, at: float) -> None:
        self._sleeping[group] = at
        self._sleeps_until = min(self._sleeps_until, at)

    def leading(self, change: int) -> None:
        self._led += change

    def next_beat(self, now: float, count: int = 1) -> float:
        """The `count`-th heartbeat after `now`, on this node's own grid; none that is less than half a period away."""
        period = self._config.heartbeat_s
        beat = ((now - self._phase) // period + count) * period + self._phase
        # Division rounds: the beat of this very moment would come twice.
        return beat if beat > now + period / 2 else beat + period

    def uptime(self, now: float) -> float:
        """Seconds of all turns so far, each capped; never falls, never runs faster than `now`."""
        return self._turned + min(max(now - self._turn_at, 0.0), TURN_MAX_S)
