"""Tests that late messages and messages that violate the protocol change no state and do not stop the group."""

from __future__ import annotations

import zlib
from collections.abc import Iterator

import msgspec
import pytest

from holdfast_shard.raft import ReplicaHalted
from holdfast_shard.raft.disk_errors import JournalFailed
from holdfast_shard.raft.member import VIOLATION_LOG_S
from holdfast_shard.raft.messages import (
    Ack,
    Append,
    AskPreVote,
    Beat,
    BeatReply,
    Message,
    PreVote,
    Reject,
    Resigned,
    SnapshotChunk,
    SnapshotProgress,
    TimeoutNow,
    Vote,
    decode,
    encode,
)
from holdfast_shard.raft.replica import Replica
from tests.shard.raft.cluster import Cluster, Node
from tests.shard.raft.schedules import SMALL


class Talk:
    """A stable three-node cluster in which a test can inject messages from any node."""

    def __init__(self) -> None:
        self.cluster = Cluster(3, config=SMALL)
        self._last: dict[tuple[int, int], bytes] = {}
        self.cluster.filter = self._keep
        self.leader = self.cluster.elect()
        for n in range(40):
            self.cluster.put(b"%d:" % n + bytes(400))
        self.cluster.settle()
        self.cluster.run(1.0)
        self.one, self.two = (node for node in self.cluster.nodes.values() if node is not self.leader)
        self._number = 10**9

    def _keep(self, source: int, target: int, message: bytes) -> bool:
        self._last[source, target] = message
        return True

    def say(self, source: Node, target: Node, *messages: Message) -> None:
        self._number += 1
        bundle = msgspec.structs.replace(
            decode(self._last[source.number, target.number]), number=self._number, messages=list(messages)
        )
        target.host.receive(source.number, encode(bundle), self.cluster.now)
        self.cluster.turn(target)

    def go_on(self) -> None:
        """Check that the group still commits. Reconnect first, because injected messages used up the message
        numbers."""
        for one, two in ((1, 2), (1, 3), (2, 3)):
            self.cluster.disconnect(one, two)
            self.cluster.connect(one, two)
        self.cluster.put(b"more")
        self.cluster.settle()


@pytest.fixture
def talk() -> Iterator[Talk]:
    talk = Talk()
    yield talk
    talk.go_on()


def replica(node: Node) -> Replica:
    return node.host.replicas[1]


def state(node: Node) -> tuple[object, ...]:
    found = replica(node)
    return found.term, found.role, found.leader, found.last_index, found.log.commit_index, found.log.first_index


def test_resigned_and_timeout_now_messages_are_ignored_unless_the_leader_sent_them(talk: Talk) -> None:
    term = replica(talk.one).term
    before = state(talk.one)
    talk.say(talk.two, talk.one, Resigned(1, term), TimeoutNow(1, term))
    assert state(talk.one) == before
    before = state(talk.leader)
    talk.say(talk.two, talk.leader, Resigned(1, term), TimeoutNow(1, term))
    assert state(talk.leader) == before


def test_leader_rejects_second_leader_in_same_term(talk: Talk) -> None:
    term, before, refused = replica(talk.leader).term, state(talk.leader), replica(talk.leader).protocol_violations
    last = replica(talk.leader).last_index
    chunk = SnapshotChunk(1, term, last + 9, term, 1, 1, 0, zlib.crc32(b"x"), b"x")
    talk.say(talk.one, talk.leader, Append(1, term, last, term, last, []), Beat([(1, term, last, last)]), chunk)
    assert state(talk.leader) == before
    assert replica(talk.leader).protocol_violations == refused + 3


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_second_leader_in_a_term_is_counted_each_time_and_logged_once_per_interval(
    talk: Talk, role: str, caplog: pytest.LogCaptureFixture
) -> None:
    target = talk.leader if role == "leader" else talk.one
    found, before = replica(target), state(target)
    term, last = found.term, found.last_index

    def logged_after(seconds: float, *messages: Message) -> list[tuple[object, ...]]:
        caplog.clear()
        for message in messages:
            found.receive(talk.two.number, message, talk.cluster.now + seconds)
        return [(each.levelname, each.group, each.peer, each.term, each.why) for each in caplog.records]

    append = Append(1, term, last, term, last + 1, [(term, b"\0x")])
    chunk = SnapshotChunk(1, term, last + 9, term, 1, 1, 0, zlib.crc32(b"x"), b"x")
    line = ("ERROR", 1, talk.two.number, term, "a second leader in this term")
    assert logged_after(0.0, append, chunk) == [line]
    talk.say(talk.two, target, Beat([(1, term, last, last)]))
    assert len(caplog.records) == 1
    assert logged_after(VIOLATION_LOG_S - 1, append) == []
    assert logged_after(VIOLATION_LOG_S, append, append) == [line]
    assert (found.protocol_violations, state(target)) == (6, before)


def test_change_of_leader_is_no_violation(talk: Talk) -> None:
    for node in (talk.one, talk.two):
        talk.cluster.disconnect(talk.leader.number, node.number)
    talk.cluster.run(5.0)
    talk.go_on()
    assert replica(talk.leader).leader in (talk.one.number, talk.two.number)
    assert [replica(node).protocol_violations for node in talk.cluster.nodes.values()] == [0, 0, 0]


def test_entries_of_unknown_type_are_rejected(talk: Talk) -> None:
    found, before = replica(talk.one), state(talk.one)
    refused = found.protocol_violations
    talk.say(talk.leader, talk.one, Append(1, found.term, found.last_index, found.term, 0, [(found.term, b"\x7fx")]))
    assert state(talk.one) == before
    assert found.protocol_violations == refused + 1


def test_append_that_starts_in_the_compacted_log_is_matched_from_the_first_remaining_index(talk: Talk) -> None:
    found, before = replica(talk.one), state(talk.one)
    assert found.log.first_index > 2, "the log must have been compacted"
    entries = [
        (term, payload)
        for payload, _, term in map(replica(talk.leader).log.entry, range(found.log.first_index, found.last_index + 1))
    ]
    older = [(1, b"\x00")] * (found.log.first_index - 2)
    talk.say(talk.leader, talk.one, Append(1, found.term, 1, 1, found.log.commit_index, older + entries))
    assert state(talk.one) == before


def test_responses_to_requests_never_sent_are_ignored(talk: Talk) -> None:
    found, before, refused = replica(talk.leader), state(talk.leader), replica(talk.leader).protocol_violations
    term, last = found.term, found.last_index
    talk.say(
        talk.one, talk.leader, Ack(1, term, last + 5), BeatReply([(1, term, last + 5), (7, term, 1)]),
        Reject(1, term, last + 3, 1), SnapshotProgress(1, term, 3, 1 << 40, True), Vote(1, term),
        PreVote(1, term, term), SnapshotProgress(1, term, last + 9, 0, False),
    )  # fmt: skip
    assert state(talk.leader) == before
    assert found.protocol_violations >= refused + 2


def test_late_chunk_of_old_snapshot_is_ignored(talk: Talk) -> None:
    found, before = replica(talk.one), state(talk.one)
    chunk = SnapshotChunk(1, found.term, found.log.commit_index, found.term, 3, 1, 0, zlib.crc32(b"x"), b"x")
    talk.say(talk.leader, talk.one, chunk)
    assert state(talk.one) == before
    assert found.snapshot_transfer.installed == 0


def test_corrupt_duplicate_and_out_of_order_chunks_are_not_written(talk: Talk) -> None:
    found, before = replica(talk.one), state(talk.one)
    index = found.last_index + 100

    def chunk(offset: int, data: bytes, crc: int) -> SnapshotChunk:
        return SnapshotChunk(1, found.term, index, found.term, 10, 77, offset, crc, data)

    good = chunk(0, b"abc", zlib.crc32(b"abc"))
    talk.say(talk.leader, talk.one, chunk(0, b"abc", 1), good, good, chunk(6, b"xyz", zlib.crc32(b"xyz")))
    assert found.snapshot_transfer._incoming is not None
    assert found.snapshot_transfer._incoming.offset == 3
    talk.say(talk.leader, talk.one, chunk(3, b"defghij", zlib.crc32(b"defghij")))
    assert found.snapshot_transfer.refused == 1, "the checksum of the whole file is wrong"
    assert state(talk.one) == before


def test_incoming_snapshot_is_dropped_once_follower_has_applied_its_index(talk: Talk) -> None:
    found = replica(talk.one)
    index = found.last_index + 1
    talk.say(talk.leader, talk.one, SnapshotChunk(1, found.term, index, found.term, 9, 7, 0, zlib.crc32(b"a"), b"a"))
    assert found.snapshot_transfer._incoming is not None
    talk.go_on()
    found.snapshot_transfer.drop_obsolete_incoming(index - 1)
    assert found.snapshot_transfer._incoming is not None
    assert found.compaction.begin() is not None
    assert found.snapshot_transfer._incoming is None


def test_pre_vote_request_with_stale_log_does_not_reset_election_timer(talk: Talk) -> None:
    found = replica(talk.one)
    deadline = found.elections.deadline
    talk.say(talk.two, talk.one, AskPreVote(1, found.term, 1, 1))
    assert found.elections.deadline == deadline


def test_journal_failure_during_proposal_halts_host(talk: Talk, monkeypatch: pytest.MonkeyPatch) -> None:
    """A partly written entry may be in the journal but not in the log, so the host must not continue."""

    def refuse(*_: object) -> int:
        raise JournalFailed("the journal failed: input/output error")

    with monkeypatch.context() as patch:
        patch.setattr(talk.leader.journal, "append_entry", refuse)
        with pytest.raises(JournalFailed):
            talk.leader.host.propose(1, b"x", talk.cluster.now)
    assert talk.leader.host.halted
    with pytest.raises(ReplicaHalted):
        talk.leader.host.propose(1, b"x", talk.cluster.now)
    talk.cluster.crash(talk.leader.number)
    talk.cluster.start(talk.leader.number)


def test_halted_host_does_not_transfer_leadership(talk: Talk) -> None:
    host = talk.two.host
    host.halt()
    assert not host.hand_over_all(talk.cluster.now)
    host.synced(1 << 40, talk.cluster.now)
    talk.cluster.crash(talk.two.number)
    talk.cluster.start(talk.two.number)
