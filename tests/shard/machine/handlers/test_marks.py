"""Gates, windows and offers (``docs/internals/locks.md``, Marks)."""

from __future__ import annotations

import pytest

from holdfast_common.protocol.frames import Kind, MarkKind, Mode, Options, Status
from holdfast_common.protocol.levels import DELEGATING_LEVEL
from holdfast_common.protocol.limits import CLIENT_IDLE_MS, DEPTH_MAX, MARK_TTL_MS_MAX, TOKEN_MAX
from holdfast_shard.machine import Genesis, LockMachine
from tests.shard.machine.driver import ALL_SLOTS, GENESIS, Client, Cluster

GATE, WINDOW, OFFER = MarkKind


def test_gate_mark_accepts_the_same_token_and_rejects_a_lower_one(one: Client, two: Client) -> None:
    assert [one.mark("db", GATE, token).status for token in (5, 5, 7)] == [Status.OK] * 3
    late = two.mark("db", GATE, 6)
    assert (late.status, late.token) == (Status.BUSY, 7)


def test_window_mark_is_accepted_once_and_outlives_the_client_that_set_it(cluster: Cluster, one: Client) -> None:
    assert one.mark("job", WINDOW, 60).status == Status.OK
    cluster.pass_time(CLIENT_IDLE_MS)
    cluster.restart()
    other = cluster.client()
    assert [other.mark("job", WINDOW, start).status for start in (60, 120)] == [Status.BUSY, Status.OK]
    assert cluster.client(2).mark("job", WINDOW, 60).status == Status.OK


def test_snapshot_in_progress_shows_the_value_that_a_mark_had_at_its_start(cluster: Cluster, one: Client) -> None:
    one.mark("db", GATE, 5)
    digest, chunks = cluster.machine.rows_digest(), cluster.machine.export()
    first = next(chunks)
    one.mark("db", GATE, 7)
    restored = LockMachine(GENESIS)
    restored.restore([first, *chunks])
    assert restored.rows_digest() == digest != cluster.machine.rows_digest()


def test_mark_expiry_is_never_shortened(cluster: Cluster, one: Client) -> None:
    for name, ttl in [("a", 500), ("a", 1000), ("a", 100), ("b", 100), ("b", 0), ("b", 100)]:
        one.mark(name, GATE, 1, ttl)
    cluster.pass_time(999)
    assert one.view("a").marks[0].remaining_ms == 1
    cluster.pass_time(1)
    assert [len(one.view(name).marks) for name in "ab"] == [0, 1]


def test_force_release_keeps_the_marks_and_removing_marks_keeps_the_lock(one: Client) -> None:
    one.mark("a", GATE, 1)
    one.mark("a", WINDOW, 1)
    one.acquire("a")
    assert one.op(Kind.FORCE, "a", options=Options(now=True)).status == Status.OK
    assert len(one.view("a").marks) == 2
    token = one.acquire("a").token
    assert [one.op(Kind.UNMARK, "a").status for _ in range(2)] == [Status.OK, Status.NOT_HELD]
    assert one.check("a", token)


def test_only_new_mark_needs_quota(cluster: Cluster, one: Client) -> None:
    cluster.allow(held=1)
    assert [one.mark(name, GATE, 1).status for name in "aab"] == [Status.OK, Status.OK, Status.QUOTA_HELD]


@pytest.mark.parametrize(
    ("field", "at", "beyond"),
    [
        ("value", TOKEN_MAX, TOKEN_MAX + 1),
        ("value", 0, -1),
        ("ttl", MARK_TTL_MS_MAX, MARK_TTL_MS_MAX + 1),
        ("ttl", 0, -1),
        ("kind", OFFER, OFFER + 1),
        ("name", "a/" * DEPTH_MAX, "a/" * DEPTH_MAX + ":"),
        ("name", "a:1", "a"),
    ],
)
def test_mark_arguments_are_validated(cluster: Cluster, one: Client, field: str, at: object, beyond: object) -> None:
    good = {"name": "a/1", "kind": OFFER}
    assert one.mark(**{**good, field: beyond}).status == Status.INVALID
    assert cluster.machine.counts()["held"] == 0
    assert one.mark(**{**good, field: at}).status == Status.OK


def test_group_below_level_4_rejects_level_4_operations() -> None:
    one = Cluster(LockMachine(Genesis("cluster", 1, ALL_SLOTS, GENESIS.quota_shares, DELEGATING_LEVEL))).client()
    for kind in (Kind.MARK, Kind.WITHDRAW, Kind.UNMARK, Kind.CLAIM, Kind.PROCLAIM):
        assert one.op(kind, "a/").status == Status.INVALID
    assert one.acquire("{t}/a", mode=Mode.TREE).status == Status.INVALID
