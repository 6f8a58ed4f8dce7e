"""Tests which losses and waits a leader notes for the history, and which holder it names."""

from __future__ import annotations

from functools import partial

import pytest

from holdfast_common.protocol.frames import Kind, MarkKind, Mode, Options
from holdfast_common.protocol.history import RecordKind, decode_point, decode_report
from holdfast_common.protocol.levels import BILLING_LEVEL, NEWEST
from holdfast_common.protocol.limits import HISTORY_RECORDS_MAX, HISTORY_TRACES_MAX, SLOW_MS
from holdfast_common.protocol.recipes import RunOutcome
from holdfast_common.protocol.records import (
    HOLDER,
    AdoptWait,
    Incident,
    decode_incident,
    decode_stored_run,
    decode_stored_trace,
    derive_trace_id,
)
from holdfast_common.servers.history import Outbox
from holdfast_shard.machine.table.account import NO_WAIT
from holdfast_shard.node.history.notes import COUNTED_NAMES_MAX, GroupWitness, Notes
from holdfast_shard.node.telemetry.tenant_totals import TenantTotals
from tests.shard.machine.driver import Cluster, Op
from tests.shard.node.fake_leader import Leader


class Node:
    """A fake node that is the leader in odd terms, with two clients."""

    def __init__(self, level: int = NEWEST) -> None:
        leader = Leader(level)
        self.group = Cluster(leader.machine, term=2)
        self.outbox = Outbox("node 1", lambda: 10**12)
        self.notes = Notes(1, self.outbox)
        totals = TenantTotals({1: leader.service}, lambda _: self.group.term if self.group.term % 2 else None)
        totals.new_witness = partial(GroupWitness, self.notes)
        self.group.elect()
        self.first, self.second = self.group.client(), self.group.client()

    def end_round(self) -> None:
        self.outbox.end_round(10**12, 10_000)
        (self.report,) = map(decode_report, self.outbox.reports.take())

    def incidents(self, kind: RecordKind) -> list[tuple[str, Incident]]:
        return [(each.name, decode_incident(each.body)) for each in self.report.records if each.kind == kind]

    def waits(self) -> list[tuple[str, object, object, int]]:
        """Return the name, outcome, holder and milliseconds of each traced wait."""
        traces = [each for each in self.report.records if each.kind == RecordKind.TRACE]
        waits = []
        for trace in traces:
            (span,) = decode_stored_trace(trace.body).after
            waited_ms = (span.end_ns - span.start_ns) // 10**6
            waits.append((trace.name, span.attributes["holdfast.outcome"], span.attributes.get(HOLDER), waited_ms))
        return waits


@pytest.fixture
def node() -> Node:
    return Node()


def test_each_wait_and_failed_attempt_counts_once_and_only_in_a_led_term(node: Node) -> None:
    for name in ("polled", "awaited"):
        node.first.acquire(name, ttl=60_000)
    for _ in range(2):
        node.second.acquire("awaited", wait=200)
        node.group.pass_time(200)
        for _ in range(3):
            node.second.acquire("polled")
        node.group.elect()
    assert list(node.notes.contended.values()) == [{"awaited": (1, 200, 1), "polled": (0, 0, 3)}]


@pytest.mark.parametrize(("names", "kept"), [(COUNTED_NAMES_MAX,) * 2, (COUNTED_NAMES_MAX + 1, COUNTED_NAMES_MAX // 2)])
def test_many_names_displace_only_the_least_contended_of_their_own_tenant(node: Node, names: int, kept: int) -> None:
    witness = GroupWitness(node.notes, 1)
    witness.on_contention(2, "neighbour", 1)
    witness.on_contention(1, "polled", 50 * NO_WAIT)
    for number in range(1, names):
        witness.on_contention(1, str(number), number)
    own, other = node.notes.contended[1], node.notes.contended[2]
    assert (len(own), own["polled"], own[str(names - 1)]) == (kept, (0, 0, 50), (1, names - 1, 0))
    assert other == {"neighbour": (1, 1, 0)}


def test_only_the_leader_of_a_term_notes_its_losses_and_no_digest_changes(node: Node) -> None:
    for name in "abc":
        node.first.acquire(name, ttl=1000, metadata=b"worker")
        node.first.release("kept", node.first.acquire("kept").token)
        node.second.acquire(name, wait=200)
        node.group.pass_time(300)
        node.group.pass_time(700)
        node.group.elect()
    node.end_round()
    losses = [(name, each.reason, each.holder.description) for name, each in node.incidents(RecordKind.LOSS)]
    assert losses == [("a", "expired", "worker"), ("c", "expired", "worker")]
    assert [name for name, _ in node.incidents(RecordKind.TIMEOUT)] == ["a", "c"]
    follower = Leader().machine
    for entry in node.group.log:
        follower.apply(*entry)
    assert (follower.digest, follower.rows_digest()) == (node.group.machine.digest, node.group.machine.rows_digest())


def test_slow_wait_names_the_holder_that_it_waited_for_longest(node: Node) -> None:
    long = node.first.acquire("a", metadata=b"long")
    node.first.acquire("a", wait=9000, metadata=b"short")
    node.group.pass_time(10)
    node.second.acquire("a", wait=9000)
    node.group.pass_time(2000)
    node.first.release("a", long.token)
    node.group.pass_time(SLOW_MS - 1)
    node.first.acquire("a", wait=9000)
    node.first.release("a", long.token + 1)
    node.second.release("a", long.token + 2)
    node.end_round()
    assert node.waits() == [("a", "granted", "long", 2010), ("a", "granted", "long", 2099)]
    assert node.incidents(RecordKind.TIMEOUT) == []


@pytest.mark.parametrize(
    ("held", "wanted", "options"),
    [
        ("a", "a", {}),
        ("a", "a", {"mode": Mode.PERMITS, "capacity": 2, "permits": 2}),
        ("{t}/a", "{t}/a/b", {"mode": Mode.TREE}),
        ("{t}/a/b", "{t}/a", {"mode": Mode.TREE}),
    ],
)
def test_timeout_names_holder_and_waiter(node: Node, held: str, wanted: str, options: dict[str, int]) -> None:
    token = node.first.acquire(held, metadata=b"holder", **options).token
    node.second.acquire(wanted, wait=50, metadata=b"waiter", **options)
    node.group.pass_time(50)
    node.end_round()
    ((name, each),) = node.incidents(RecordKind.TIMEOUT)
    assert (name, each.reason, each.token, each.holder_lock or name) == (wanted, "timed_out", token, held)
    assert (each.holder.description, each.waiter.description) == ("holder", "waiter")
    assert node.waits() == [(wanted, "timed_out", "holder", 50)]


def test_claim_of_held_names_and_claim_by_prefix_are_noted_when_they_time_out(node: Node) -> None:
    node.first.acquire("a", metadata=b"holder")
    node.second.op(Kind.CLAIM, wait=500, options=Options(cursor="a"))
    node.second.op(Kind.CLAIM, "queue/", wait=500)
    node.group.pass_time(500)
    node.end_round()
    assert node.waits() == [("a", "timed_out", "holder", 500), ("queue/", "timed_out", None, 500)]


def test_flood_of_short_timeouts_is_counted_and_leaves_room_for_a_long_wait(node: Node) -> None:
    node.first.acquire("a")
    node.second.batch([Op(Kind.ACQUIRE, name="a", wait=5) for _ in range(HISTORY_RECORDS_MAX + 3)])
    node.second.acquire("a", wait=3000)
    node.group.pass_time(5)
    node.group.pass_time(2995)
    node.end_round()
    assert len(node.incidents(RecordKind.TIMEOUT)) == HISTORY_RECORDS_MAX
    assert decode_point(node.report.points[1]).counts["dropped.timeout"] == 4
    assert node.waits()[-1][3] == 3000


def test_wait_that_a_router_adopts_has_no_second_trace(node: Node) -> None:
    node.first.acquire("a", metadata=b"holder")
    node.second.op(Kind.ACQUIRE, "a", wait=500)
    node.group.pass_time(500)
    derived_id = derive_trace_id(1, 1, node.second.number, 1)
    assert node.notes.adopt(AdoptWait(derived_id, "caller"))[HOLDER] == "holder"
    node.end_round()
    assert (node.waits(), node.incidents(RecordKind.TIMEOUT)[0][1].trace_id) == ([], "caller")


def test_announced_wait_names_its_holder_although_other_waits_have_used_up_the_traces(node: Node) -> None:
    token = node.first.acquire("a", metadata=b"holder").token
    node.first.batch([Op(Kind.ACQUIRE, name="a", wait=SLOW_MS) for _ in range(HISTORY_TRACES_MAX)])
    node.second.op(Kind.ACQUIRE, "a", wait=9000)
    derived_id = derive_trace_id(1, 1, node.second.number, 1)
    node.notes.adopt(AdoptWait(derived_id, "caller", has_ended=False))
    node.group.pass_time(2 * SLOW_MS)
    node.first.release("a", token)
    assert node.notes.adopt(AdoptWait(derived_id, "caller"))[HOLDER] == "holder"


@pytest.mark.parametrize("level", [BILLING_LEVEL, NEWEST])
def test_runs_but_not_skipped_calls_are_recorded_from_level_11_on(level: int) -> None:
    node = Node(level)
    for second, report in enumerate([RunOutcome.SUCCEEDED, RunOutcome.SKIPPED, RunOutcome.FAILED, None], start=1):
        token = node.first.acquire("job", ttl=100).token
        node.first.op(Kind.MARK, "job", lease=MarkKind.WINDOW, token=1000 * second, options=Options(limit=1000))
        node.group.pass_time(7 if report else 100)
        if report:
            node.first.op(Kind.RELEASE, "job", token=token, ttl=report)
    node.end_round()
    runs = [(each.kind, decode_stored_run(each.body)) for each in node.report.records if each.kind != RecordKind.LOSS]
    expected = [
        (1000, RecordKind.RUN, "succeeded", 7),
        (3000, RecordKind.FAILED_RUN, "failed", 7),
        (4000, RecordKind.FAILED_RUN, "lost", 100),
    ]
    found = sorted((run.window_ms, kind, run.outcome, run.took_ms) for kind, run in runs)
    assert found == (expected if level > BILLING_LEVEL else [])
