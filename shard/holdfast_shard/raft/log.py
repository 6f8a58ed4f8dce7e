"""The in-memory Raft log of one group, which is mirrored to the journal, and the tracking of its durable prefix.

PySyncObj uses `Log` in place of its own journal. An entry is a tuple (command, index, term), and a command is one type
byte followed by the payload.

The library assumes that an appended entry is already durable, so `Durability` tracks that separately. It uses journal
write numbers rather than indices, because after a truncation an index is reused for a different entry.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from .interface import LogDamaged, ReplicaHalted
from .voters import VoterList

if TYPE_CHECKING:
    from .journal import Journal
    from .recovery import RecoveredGroup

REPLACES: Final = (
    "createJournal",
    "_SyncObj__raftLog",
    "_SyncObj__deleteEntriesFrom",
    "_SyncObj__deleteEntriesTo",
    "_SyncObj__sendNextNodeIdx",
    "_SyncObj__raftMatchIndex",
)

Entry = tuple[bytes, int, int]

REGULAR: Final = b"\x00"
NO_OP: Final = b"\x01"
CONFIG: Final = b"\x04"
"""The type of an entry that lists all voters of the group. Its payload is an encoded `VoterList`."""
REGULAR_TYPE: Final = 0
CONFIG_TYPE: Final = 4
"""The same types as integers, which the first byte of a command can be compared with at almost no cost."""
NO_VOTERS: Final = VoterList((), 0, 0)
ENTRY_OVERHEAD_BYTES: Final = 160
"""The memory that an entry needs in addition to its command: the tuple, its integers and its write number."""


def has_known_type(command: bytes) -> bool:
    """Return whether a command is a regular entry, a no-op or a well-formed CONFIG.

    PySyncObj's types 2 (membership change) and 3 (version change) are not accepted.
    """
    return command[:1] == REGULAR or command == NO_OP or _is_config(command)


def _is_config(command: bytes) -> bool:
    if command[:1] != CONFIG:
        return False
    try:
        VoterList.decode(command[1:])
    except ValueError:
        return False
    return True


def _voters_in(command: bytes, index: int) -> VoterList:
    """Return the list in the CONFIG entry at `index`."""
    decoded = VoterList.decode(command[1:])
    return VoterList(decoded.voters, index, decoded.version)


class Log:
    """The Raft log of one group.

    Invariants:

    - Indices are consecutive, and `_write_numbers[i]` is the journal write number of `_entries[i]`.
    - `_entries[0]`, the anchor, is used only for log matching and is never sent or applied again.
      It is the snapshot's last entry, or the oldest entry that compaction has kept.
    - Entries at or below `commit_index` are never truncated.
    - `_configs` has the voters as of the newest snapshot or earlier, followed by those of each later CONFIG entry.
    """

    def __init__(
        self, group: int, journal: Journal, recovered: RecoveredGroup | None, snapshot: tuple[int, int] | None
    ) -> None:
        self._group = group
        self._journal = journal
        self.term = recovered.term if recovered else 0
        self.voted_for = recovered.voted_for if recovered else None
        index, term = snapshot or (1, 0)
        self.commit_index = index
        self.applied_index = index
        """The index of the last applied entry. The code that applies entries keeps it up to date."""
        self.on_vote: Callable[[], None] = lambda: None
        """The callback that runs after each write of a term or vote."""
        self.vote_write_number = 0
        """The write number of the latest term and vote. Messages that depend on them must wait until it is durable."""
        self.on_truncate: Callable[[int], None] = lambda last: None
        """The callback that receives the new last index after each truncation."""
        self.on_config: Callable[[], None] = lambda: None
        """The callback that runs whenever `config` may have changed."""
        self._configs = [NO_VOTERS]
        entries = [(command, i, t) for i, t, command in recovered.entries] if recovered else []
        self._entries: list[Entry] = self._align_with_snapshot(entries, index, term)
        if recovered is not None and recovered.compacted_index > index:
            raise LogDamaged(
                f"group {group}: entries up to {recovered.compacted_index} were compacted, but the newest readable"
                f" snapshot ends at {index}"
            )
        self.last_index = self._entries[-1][1]
        self._write_numbers = [0] * len(self._entries)
        self.size_bytes = sum(len(entry[0]) + ENTRY_OVERHEAD_BYTES for entry in self._entries)

    def _align_with_snapshot(self, entries: list[Entry], index: int, term: int) -> list[Entry]:
        anchor = (NO_OP, index, term)
        if entries and entries[0][1] > index + 1:
            raise LogDamaged(
                f"group {self._group}: the journal begins at {entries[0][1]} but the snapshot ends at {index}"
            )
        if entries and entries[0][1] == index + 1:
            return [anchor, *entries]
        position = index - entries[0][1] if entries else 0
        if position < len(entries) and entries[position][2] == term:
            return entries
        # The node stopped after it installed a snapshot but before it recorded that in the journal. The snapshot
        # supersedes the journal's entries.
        if entries or index > 1:
            self._journal.append_snapshot_start(self._group, index, term)
        return [anchor]

    @property
    def first_index(self) -> int:
        return self._entries[0][1]

    @property
    def last_term(self) -> int:
        return self._entries[-1][2]

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if the log does not contain that index."""
        position = index - self._entries[0][1]
        return self._entries[position][2] if 0 <= position < len(self._entries) else None

    def entry(self, index: int) -> Entry:
        position = index - self._entries[0][1]
        assert position >= 0, "the entry has been compacted"
        return self._entries[position]

    def entries(self, index: int, count: int | None = None) -> list[Entry]:
        """Return `count` entries starting at `index`, or all of them. Return an empty list if `index` was compacted."""
        position = index - self._entries[0][1]
        if position < 0:
            return []
        return self._entries[position:] if count is None else self._entries[position : position + count]

    @property
    def config(self) -> VoterList:
        """The voters in force. A CONFIG entry counts from the moment at which it is appended."""
        return self._configs[-1]

    def config_at(self, index: int) -> VoterList:
        """Return the voters as of `index`, which must not be below the index of the newest snapshot."""
        position = len(self._configs) - 1
        while self._configs[position].index > index:
            position -= 1
        return self._configs[position]

    def reset_voters(self, voters: VoterList) -> None:
        """Set the voters as of the snapshot that was just loaded, and read the CONFIG entries after that snapshot."""
        later = self.entries(self.commit_index + 1)
        self._configs = [voters, *[_voters_in(entry[0], entry[1]) for entry in later if entry[0][:1] == CONFIG]]
        self.on_config()

    def first_of_term(self, index: int, floor: int) -> int:
        """Return the first index that has the same term as the entry at `index`. The result is never below `floor`."""
        first = self._entries[0][1]
        term = self._entries[index - first][2]
        while index > floor and index > first and self._entries[index - 1 - first][2] == term:
            index -= 1
        return index

    def last_durable_index(self, index: int, write_number: int) -> int:
        """Scan forward from `index` and return the last index whose write number is at most `write_number`."""
        writes = self._write_numbers
        position = index - self._entries[0][1] + 1
        while position < len(writes) and writes[position] <= write_number:
            position += 1
        return position - 1 + self._entries[0][1]

    def restart_at(self, index: int, term: int) -> None:
        """Restart the log at an installed snapshot. Keep later entries only if the log contains (index, term)."""
        assert index > self.commit_index
        self._journal.append_snapshot_start(self._group, index, term)
        if self.term_at(index) == term:
            self.drop_before(index)
        else:
            self._entries = [(NO_OP, index, term)]
            self.last_index = index
            self._write_numbers = [0]
            self.size_bytes = ENTRY_OVERHEAD_BYTES
            self.on_truncate(index)
        self.commit_index = index

    def drop_before(self, index: int) -> None:
        """Discard the entries before `index`, which becomes the new anchor."""
        count = index - self._entries[0][1]
        if count <= 0:
            return
        assert index <= max(self.commit_index, self.last_index)
        self.size_bytes -= sum(len(entry[0]) + ENTRY_OVERHEAD_BYTES for entry in self._entries[:count])
        del self._entries[:count]
        del self._write_numbers[:count]
        while len(self._configs) > 1 and self._configs[1].index <= index:
            del self._configs[0]

    def tail_start(self, index: int, tail_bytes: int) -> int:
        """Return the index at which the retained tail of the log starts. The tail is the longest run of entries that
        ends just before `index` and fits in `tail_bytes`."""
        first = self._entries[0][1]
        size_bytes = 0
        while index > first:
            size_bytes += len(self._entries[index - 1 - first][0]) + ENTRY_OVERHEAD_BYTES
            if size_bytes > tail_bytes:
                break
            index -= 1
        return index

    def bytes_after(self, index: int) -> int:
        position = index - self._entries[0][1] + 1
        return sum(len(entry[0]) + ENTRY_OVERHEAD_BYTES for entry in self._entries[max(position, 0) :])

    # The journal interface that PySyncObj calls.

    def __len__(self) -> int:
        return len(self._entries)

    def __getitem__(self, position: int) -> Entry:
        return self._entries[position]

    def add(self, command: bytes, index: int, term: int) -> None:
        assert index == self.last_index + 1, "log indices must be consecutive"
        self._write_numbers.append(self._journal.append_entry(self._group, index, term, command))
        self._entries.append((command, index, term))
        self.last_index = index
        self.size_bytes += len(command) + ENTRY_OVERHEAD_BYTES
        if command[0] == CONFIG_TYPE:
            self._configs.append(_voters_in(command, index))
            self.on_config()

    def deleteEntriesFrom(self, position: int) -> None:  # noqa: N802 - the library's name
        index = position + self._entries[0][1]
        if index <= self.commit_index:
            raise ReplicaHalted(f"group {self._group}: cannot truncate committed entry {index}")
        if index > self.last_index:
            return
        self._journal.append_truncate(self._group, index)
        self.size_bytes -= sum(len(entry[0]) + ENTRY_OVERHEAD_BYTES for entry in self._entries[position:])
        del self._entries[position:]
        self.last_index = index - 1
        del self._write_numbers[position:]
        self.on_truncate(index - 1)
        self.revert_voters()

    def revert_voters(self) -> None:
        """Return to the previous voters if a truncation has removed CONFIG entries."""
        if self.config.index > self.last_index:
            self._configs = [config for config in self._configs if config.index <= self.last_index]
            self.on_config()

    def setCurrentTerm(self, term: int, voted_for: int | None) -> None:  # noqa: N802 - the library's name
        assert term >= self.term, "the term must not decrease"
        self.vote_write_number = self._journal.append_vote(self._group, term, voted_for)
        self.term = term
        self.voted_for = voted_for
        self.on_vote()

    def getCurrentTerm(self) -> int:  # noqa: N802 - the library's name
        return self.term

    def getVotedForNodeId(self) -> int | None:  # noqa: N802 - the library's name
        return self.voted_for

    def setRaftCommitIndex(self, index: int) -> None:  # noqa: N802 - the library's name
        assert index >= self.commit_index, "the commit index must not decrease"
        self.commit_index = index

    def getRaftCommitIndex(self) -> int:  # noqa: N802 - the library's name
        # At startup this is the snapshot's index. With a lower value, the library would scan every index from 1 in a
        # single tick. With a higher value, it could treat uncommitted entries as committed.
        return self.commit_index

    def onOneSecondTimer(self) -> None:  # noqa: N802 - the library's name
        pass

    def _destroy(self) -> None:
        pass


class Durability:
    """Tracks how much of a log is durable and how much is known to match the leader's log.

    The log is durable up to `index`. A match is valid only in the term in which it was established.
    """

    def __init__(self, log: Log) -> None:
        self._log = log
        self.synced_write_number = 0
        """The highest durable write number of the journal."""
        self.index = log.last_index
        self._matched = 0
        self._matched_term = 0
        log.on_truncate = self.on_truncated

    def synced(self, write_number: int) -> bool:
        """Advance the durable index after a journal sync up to `write_number`. Return whether it advanced."""
        self.synced_write_number = write_number
        durable_index = self._log.last_durable_index(self.index, write_number)
        has_advanced = durable_index > self.index
        self.index = durable_index
        return has_advanced

    def on_truncated(self, last: int) -> None:
        """Lower the durable and match indices to `last` after a truncation, because the indices above it are reused."""
        self.index = min(self.index, last)
        self._matched = min(self._matched, last)

    def record_match(self, term: int, index: int) -> None:
        """Record that the log matches the log of the leader of `term` up to `index`."""
        if term != self._matched_term:
            self._matched_term = term
            self._matched = 0
        if index > self._matched:
            self._matched = index

    def match_index(self, term: int) -> int:
        """Return the index up to which the log is known to match the leader of `term`, or 0 if there is no match
        yet."""
        return self._matched if term == self._matched_term else 0

    def ackable_index(self, term: int) -> int:
        """Return the highest index that may be acknowledged in `term`. The log up to that index must be durable and
        known to match the log of that term's leader."""
        return min(self.match_index(term), self.index)

    def on_snapshot_installed(self, index: int) -> None:
        """Record that an installed snapshot has made everything up to `index` durable."""
        self.index = max(self.index, index)

    def cap_at_durable(self, index: int) -> int:
        """Cap a follower's acknowledgement at the leader's own durable index.

        This is necessary because PySyncObj counts the leader's copy of an entry before it is synced.
        """
        return min(index, self.index)

    def apply_limit(self, commit: int) -> int:
        """Return the highest index that may be applied. The entry there must be both committed and durable on this
        replica.

        A sole voter commits an entry before it is synced. This check makes its results wait for the sync, and also the
        commit index that it sends to learners.
        """
        return min(commit, self.index)

    def term_is_durable(self) -> bool:
        """Return whether the current term and vote are durable, so that messages that depend on them may be sent."""
        return self._log.vote_write_number <= self.synced_write_number
