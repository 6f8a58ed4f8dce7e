"""Replication: what a leader sends to whom and may count, and how a follower takes it.

A leader has a window in bytes per follower; the commit index rides on what goes next, or on the heartbeat. A follower
compares first, then lets the library append what is new.

The fastest followers that make a majority get each entry at once. The others are *spare*: they get several entries in
one message, and sync once for them (``docs/internals/adr/0010-spare-followers.md``).

Replaces the library's sending loop, its unconditional truncation, and its raising of the commit index over what was
never matched.
"""

from __future__ import annotations

import enum
from collections import deque
from math import inf
from typing import Final

from .compaction import SnapshotTransfer
from .elections import Elections
from .interface import ReplicaConfig
from .log import Entry, known_type
from .member import Member
from .messages import Ack, Append, Count, Reject

REPLACES: Final = (
    "_SyncObj__sendAppendEntries",
    "_SyncObj__raftNextIndex",
    "_SyncObj__onMessageReceived",
    "_SyncObj__sendNextNodeIdx",
    "_checkCommandsToApply",
    "_applyCommand",
)

PROBE_BYTES: Final = 64 << 10


class Sending(enum.Enum):
    PROBE = 0
    """One append under way until the follower has shown where its log agrees."""
    STREAM = 1
    SNAPSHOT = 2


class Progress:
    """What the leader knows of one follower.

    Invariants: counted <= match < next; match never falls within a term; next never falls to or below match;
    `in_flight` holds (last index, bytes) of appends between match and next, `in_flight_bytes` their sum.
    """

    __slots__ = ("counted", "in_flight", "in_flight_bytes", "match", "next", "probing", "rests_until", "spare", "state")

    def __init__(self, following: int) -> None:
        self.match = 0
        self.counted = 0
        """Up to where the commit rule counts this follower."""
        self.next = following
        self.state = Sending.PROBE
        self.probing = False
        self.spare = False
        """What it acknowledged last, a majority had before."""
        self.rests_until = 0.0
        """While it is spare, it is sent nothing before."""
        self.in_flight: deque[tuple[int, int]] = deque()
        self.in_flight_bytes = 0

    def restart(self, following: int) -> None:
        """Look for the agreement again; everything under way counts as lost."""
        self.state = Sending.PROBE
        self.probing = False
        self.next = max(following, self.match + 1)
        self.in_flight.clear()
        self.in_flight_bytes = 0

    def acknowledged(self, index: int) -> None:
        self.match = max(self.match, index)
        self.next = max(self.next, self.match + 1)
        flight = self.in_flight
        while flight and flight[0][0] <= self.match:
            self.in_flight_bytes -= flight.popleft()[1]


class Replication:
    def __init__(self, replica: Member, snapshot_transfer: SnapshotTransfer, config: ReplicaConfig) -> None:
        self._replica = replica
        self._snapshot_transfer = snapshot_transfer
        self._config = config
        self.progress: dict[int, Progress] = {}
        """Per follower, while this replica leads."""
        self.diverged: set[int] = set()
        """Followers that lack what they acknowledged in this term. They are sent nothing more."""

    def became_leader(self) -> None:
        # The no-op is the last entry; what is below it is where agreement is looked for first.
        self.progress = {peer: Progress(self._replica.log.last_index) for peer in self._replica.peers}

    def stepped_down(self) -> None:
        self.progress.clear()
        self.diverged.clear()

    def match(self, peer: int) -> int:
        progress = self.progress.get(peer)
        return progress.match if progress else 0

    def sent(self, peer: int) -> int:
        """The last index that the follower should have by now; 0 while that is being found out."""
        progress = self.progress[peer]
        return progress.next - 1 if progress.state is Sending.STREAM else 0

    def connection_changed(self, peer: int) -> None:
        """What was under way on the old connection may be lost."""
        progress = self.progress.get(peer)
        if progress:
            progress.restart(progress.match + 1 if progress.match else progress.next)
            self.need_all()

    def need_all(self) -> None:
        """No follower is spare until its next acknowledgement shows that it is."""
        for progress in self.progress.values():
            progress.spare = False

    # Sending.

    def pump(self, now: float) -> float:
        """Send what is due. Returns when entries that were kept back from spare followers are; inf for none."""
        last = self._replica.log.last_index
        due = inf
        for peer, progress in self.progress.items():
            if progress.state is Sending.STREAM:
                if progress.next > last:
                    continue
                if progress.spare and now < progress.rests_until:
                    due = min(due, progress.rests_until)
                elif self.window_open(progress):
                    progress.rests_until = now + self._config.spare_lag_s
                    self._stream(peer, progress, last)
            elif progress.state is Sending.PROBE and not progress.probing and self._may_send(peer):
                self._probe(peer, progress)
        return due

    def window_open(self, progress: Progress) -> bool:
        """Whether more may be under way to a follower: it and the network decide the pace, not the log's length."""
        return progress.in_flight_bytes < self._config.inflight_bytes

    def _may_send(self, peer: int) -> bool:
        return self._replica.reachable(peer) and peer not in self.diverged

    def _stream(self, peer: int, progress: Progress, last: int) -> None:
        if not self._may_send(peer):
            return
        while progress.next <= last and self.window_open(progress):
            if progress.next <= self._replica.log.first_index:
                self._send_snapshot(peer, progress)
                return
            count, size = self._append(peer, progress.next, self._config.append_bytes)
            progress.next += count
            progress.in_flight.append((progress.next - 1, size))
            progress.in_flight_bytes += size

    def _probe(self, peer: int, progress: Progress) -> None:
        if progress.next <= self._replica.log.first_index:
            self._send_snapshot(peer, progress)
            return
        progress.probing = True
        self._append(peer, progress.next, PROBE_BYTES)

    def _send_snapshot(self, peer: int, progress: Progress) -> None:
        progress.state = Sending.SNAPSHOT
        self._snapshot_transfer.offer(peer)

    def _append(self, peer: int, following: int, size_max: int) -> tuple[int, int]:
        """Send entries from `following` on, at least one if there is one; returns their number and bytes."""
        replica = self._replica
        log = replica.log
        entries: list[tuple[Count, bytes]] = []
        size = 0
        for index in range(following, log.last_index + 1):
            command, _, term = log.entry(index)
            if entries and size + len(command) > size_max:
                break
            entries.append((term, command))
            size += len(command)
        previous_term = log.entry(following - 1)[2]
        commit = replica.log.commit_index
        replica.send(peer, Append(replica.group, replica.term, following - 1, previous_term, commit, entries))
        return len(entries), size

    # Answers.

    def on_ack(self, peer: int, message: Ack, now: float) -> None:
        self.acknowledged(peer, message.index, now)

    def complete(self, peer: int) -> bool:
        """Whether the follower has been sent all that there is, and nothing is being found out about it."""
        progress = self.progress.get(peer)
        return progress is None or (progress.state is Sending.STREAM and progress.next > self._replica.log.last_index)

    def acknowledged(self, peer: int, index: int, now: float) -> None:
        """The follower holds the log of this term up to `index` on its disk (0: it is alive, and nothing more)."""
        progress = self.progress.get(peer)
        if progress is None:
            return
        if index > self._replica.log.last_index:
            self._replica.refused += 1
            return
        if index > progress.match:
            progress.spare = self._majority_has(index)
        if index > 0:
            progress.acknowledged(index)
            self._agreed(peer, progress)
        elif progress.state is Sending.PROBE:
            progress.probing = False
        elif progress.state is Sending.SNAPSHOT:
            self._snapshot_transfer.nudge(peer, progress.match)
        self.count(peer, progress, now)

    def _majority_has(self, index: int) -> bool:
        """Spare followers do not count here, so those that are not spare always make a majority with the leader."""
        count = 1
        for progress in self.progress.values():
            if progress.match >= index and not progress.spare:
                count += 1
        return self._replica.is_majority(count)

    def _agreed(self, peer: int, progress: Progress) -> None:
        """The follower's log is known to be this one up to `match`: stream what follows, if it is still in the log."""
        if progress.state is Sending.STREAM:
            return
        if progress.next <= self._replica.log.first_index:
            if progress.state is Sending.SNAPSHOT:
                self._snapshot_transfer.nudge(peer, progress.match)
            elif self._may_send(peer):
                # What it needs left the log while it was being asked.
                self._send_snapshot(peer, progress)
            return
        self._snapshot_transfer.accepted(peer)
        progress.restart(progress.match + 1)
        progress.state = Sending.STREAM

    def count(self, peer: int, progress: Progress, now: float) -> None:
        """Let the commit rule count a follower, as far as the leader's own disk reaches."""
        replica = self._replica
        progress.counted = replica.durability.countable(progress.match)
        replica.engine.acknowledged(peer, progress.counted, now)
        commit = replica.log.commit_index
        if progress.counted > commit and self._majority_index() > commit:
            replica.count_soon()

    def _majority_index(self) -> int:
        """What a majority holds; the commit rule is asked only when that has grown."""
        counted = sorted([progress.counted for progress in self.progress.values()])
        return counted[-(len(self._replica.members) // 2)]

    def durable_grew(self, now: float) -> None:
        """Acknowledgements that were cut to the leader's disk count for more now."""
        for peer, progress in self.progress.items():
            if progress.match > progress.counted:
                self.count(peer, progress, now)

    def on_reject(self, peer: int, message: Reject, now: float) -> None:
        progress = self.progress.get(peer)
        if progress is None:
            return
        self._replica.alive(peer, now)
        if progress.state is Sending.SNAPSHOT:
            return
        if progress.state is Sending.PROBE:
            if message.previous_index != progress.next - 1:
                return
            if message.previous_index <= progress.match:
                # It acknowledged this in this very term: its directory was copied back, or its disk lied.
                self.diverged.add(peer)
                self._replica.note_change()
                return
        elif message.previous_index <= progress.match:
            return
        progress.restart(min(message.hint, message.previous_index))


class Follower:
    def __init__(self, replica: Member, elections: Elections) -> None:
        self._replica = replica
        self._elections = elections
        self._acked = (0, 0)
        """(term, index) last acknowledged."""

    def on_append(self, peer: int, message: Append, now: float) -> None:
        replica = self._replica
        for _, command in message.entries:
            if not known_type(command):
                replica.refused += 1
                return
        if not self._elections.follow(peer, message.term, now):
            return
        start = self._skip_committed(message)
        previous = (message.previous_index, message.previous_term)
        if start is not None:
            previous = start
        held = replica.log.term_at(previous[0])
        if held != previous[1]:
            self._reject(peer, message)
            return
        self._take(peer, message, previous, now)

    def _skip_committed(self, message: Append) -> tuple[int, int] | None:
        """Where the log begins only after `previous_index`: everything committed is the leader's too (its log is
        complete), so comparing may begin at the log's anchor."""
        log = self._replica.log
        if message.previous_index >= log.first_index:
            return None
        return log.first_index, log.entry(log.first_index)[2]

    def _take(self, peer: int, message: Append, previous: tuple[int, int], now: float) -> None:
        replica = self._replica
        index, term = previous
        skipped = self.matching(message, index)
        match = index + skipped
        fresh = message.entries[match - message.previous_index :]
        if fresh and self.would_undo(match):
            self._replica.refused += 1
            return
        if match > index:
            index, term = match, replica.log.entry(match)[2]
        commit = min(message.commit, match + len(fresh))
        if fresh:
            entries: list[Entry] = [
                (command, match + 1 + at, entry_term) for at, (entry_term, command) in enumerate(fresh)
            ]
            replica.engine.append(peer, message.term, commit, (index, term), entries, now)
        else:
            replica.durability.match(message.term, match)
            self.raise_commit(peer, message.term, message.commit, now)
        self._replica.ack_due = True

    def matching(self, message: Append, after: int) -> int:
        """How many entries after index `after` the log already holds with the same terms. They are never cut off."""
        log = self._replica.log
        count = 0
        for at in range(after - message.previous_index, len(message.entries)):
            if log.term_at(message.previous_index + 1 + at) != message.entries[at][0]:
                break
            count += 1
        return count

    def would_undo(self, match: int) -> bool:
        """Whether replacing what follows `match` would cut off what is committed."""
        return match < self._replica.log.commit_index

    def raise_commit(self, peer: int, term: int, commit: int, now: float) -> None:
        """Never above what the leader of `term` has been matched up to: an unmatched tail may be lost."""
        commit = self.committable(term, commit)
        if commit > self._replica.log.commit_index:
            self._replica.engine.follow(peer, term, commit, now)

    def committable(self, term: int, commit: int) -> int:
        return min(commit, self._replica.durability.matched(term))

    def _reject(self, peer: int, message: Append) -> None:
        log = self._replica.log
        floor = log.commit_index + 1
        if log.last_index < message.previous_index:
            hint = log.last_index + 1
        else:
            hint = log.first_of_term(message.previous_index, floor)
        self._replica.send(peer, Reject(self._replica.group, message.term, message.previous_index, max(hint, floor)))

    def on_beat(self, peer: int, term: int, commit: int, sent: int, now: float) -> int | None:
        """The answer to a heartbeat: the durable match, or None when something was rejected or another is followed."""
        replica = self._replica
        if not self._elections.follow(peer, term, now):
            return None
        matched = replica.durability.matched(term)
        if commit > replica.log.commit_index:
            self.raise_commit(peer, term, commit, now)
        if sent > matched:
            # On a stream in order this means that something sent before was lost.
            hint = max(matched, min(replica.log.commit_index, replica.log.last_index)) + 1
            replica.send(peer, Reject(replica.group, term, sent, hint))
            return None
        return replica.durability.claim(term)

    def acknowledgement(self) -> Ack | None:
        """What there is to tell the leader: more is durable, or it repeated what was already acknowledged."""
        replica = self._replica
        term = replica.term
        claim = replica.durability.claim(term)
        if not self._replica.ack_due and (term, claim) == self._acked:
            return None
        if claim < replica.durability.matched(term) and (term, claim) == self._acked:
            # The sync under way will bring more; heartbeats show meanwhile that this replica lives.
            return None
        self._replica.ack_due = False
        self._acked = (term, claim)
        return Ack(replica.group, term, claim)
