"""Holder metadata, history, contention and usage totals (``docs/internals/locks.md``, History)."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec
import pytest

from holdfast_common.protocol.frames import (
    CALLER_PER_OPERATION,
    SDK_HELD,
    Contention,
    Kind,
    MarkKind,
    Options,
    PastHold,
    Reason,
    Status,
    WaiterView,
    encode,
)
from holdfast_common.protocol.limits import (
    CALLER_CHARS_MAX,
    CONTENDED_SHOWN_MAX,
    CONTENTION_MS,
    CONTENTION_NAMES_MAX,
    CONTENTION_STEP_MS,
    HISTORY_MAX,
    METADATA_BYTES_MAX,
    WAITERS_SHOWN_MAX,
)
from holdfast_common.protocol.usage import GroupUsage
from holdfast_shard.machine import base
from tests.shard.machine.driver import Client, Cluster, Op


def history(client: Client, name: str) -> list[PastHold]:
    return msgspec.convert(client.look(Kind.HISTORY, name).detail, list[PastHold])


def contended(client: Client, prefix: str = "") -> list[tuple[str, int, int, int]]:
    rows = msgspec.convert(client.look(Kind.CONTENDED, prefix).detail, list[Contention])
    return [(row.lock.name, row.waits, row.waited_ms, row.busy) for row in rows]


def proclaim(client: Client, name: str, token: int, value: bytes) -> Status:
    return client.op(Kind.PROCLAIM, name, token=token, options=Options(metadata=value)).status


def test_only_current_holder_can_change_metadata(one: Client) -> None:
    stale, value = one.acquire("a").token, bytes(METADATA_BYTES_MAX)
    one.release("a", stale)
    token = one.acquire("a").token
    assert proclaim(one, "a", token, value) == Status.OK
    assert proclaim(one, "a", token, value + b"x") == Status.INVALID
    assert proclaim(one, "a", stale, b"stale") == Status.NOT_HELD
    one.op(Kind.FORCE, "a")
    assert proclaim(one, "a", token, b"deposed") == Status.NOT_HELD
    assert one.view("a").holders[0].metadata == value
    assert proclaim(one, "b", one.op(Kind.ACQUIRE, "b", token=SDK_HELD + 10).token, b"") == Status.MOVED


def test_observer_is_notified_of_metadata_and_marks_but_not_of_waiting_claims(cluster: Cluster, one: Client) -> None:
    token, told = one.acquire("leader").token, []
    cluster.machine.observe(SimpleNamespace(touched=lambda lock: told.append(lock.name)))
    proclaim(one, "leader", token, b"value")
    one.op(Kind.CLAIM, "q/", wait=100)
    for value in (1, 1, 2):
        one.mark("gate", MarkKind.GATE, value, 100)
    cluster.pass_time(100)
    assert told == ["leader", "gate", "gate", "gate"]


def test_history_records_holder_and_end_reason(cluster: Cluster, one: Client, two: Client) -> None:
    one.caller, two.caller = "key 10.0.0.1", CALLER_PER_OPERATION
    token = one.acquire("a").token
    two.acquire("a", ttl=1000, wait=5000, change=b"web 10.0.0.2")
    cluster.pass_time(300)
    two.op(Kind.FORCE, "a", options=Options(reason="deploy"))
    one.release("a", token)
    cluster.pass_time(700)
    cluster.restart()
    assert history(one, "a") == [
        PastHold(token + 1, 0, two.number, "web 10.0.0.2", 300, 700, 0, Reason.EXPIRED, "", False),
        PastHold(token, 0, one.number, "key 10.0.0.1", 0, 300, 700, Reason.FORCED, "deploy", False),
    ]
    assert history(cluster.client(2), "a") == []


@pytest.mark.parametrize("length", [CALLER_CHARS_MAX, CALLER_CHARS_MAX + 1])
def test_caller_is_truncated_to_limit(one: Client, two: Client, length: int) -> None:
    one.caller, two.caller = "x" * length, CALLER_PER_OPERATION
    one.shared("a", change=b"forged")
    two.shared("a", change=b"\xff" * length)
    assert [hold.caller for hold in one.view("a").holders] == ["x" * CALLER_CHARS_MAX, "\ufffd" * CALLER_CHARS_MAX]


def test_short_holds_evict_only_short_holds_from_history(cluster: Cluster, one: Client) -> None:
    one.acquire("a", ttl=100)
    cluster.pass_time(100)
    for held_ms in (60_000, 1000, 999):
        token = one.acquire("a", ttl=100_000).token
        cluster.pass_time(held_ms)
        one.release("a", token)
    for more in range(1, HISTORY_MAX):
        one.batch([Op(Kind.ACQUIRE, name="b"), Op(Kind.RELEASE, name="b", token=token + more)])
    cluster.restart()
    assert len(history(one, "a")) == 4
    one.release("b", one.acquire("b").token)
    assert [hold.held_ms for hold in history(one, "a")] == [1000, 60_000, 100]


def test_totals_count_each_write_once_and_survive_restart(cluster: Cluster, one: Client) -> None:
    for _ in range(2):
        one.run([Op(Kind.ACQUIRE, 1, "a"), Op(Kind.ACQUIRE, 2, "b", ttl=100), Op(Kind.CANCEL, 4, token=3)])
    cluster.pass_time(100)
    cluster.restart()
    cluster.pass_time(50)
    usage = msgspec.convert(Client(cluster, 0, 0).look(Kind.USAGE, token=one.tenant).detail, GroupUsage)
    totals = usage.totals
    assert (totals.writes, totals.grants, totals.lock_ms, totals.held_ms, usage.used) == (2, 2, 250, 100, (1, 0, 0))
    assert cluster.client(2).look(Kind.USAGE, token=one.tenant).status == Status.INVALID


def test_restore_rejects_corrupt_totals(cluster: Cluster, one: Client) -> None:
    one.acquire("a")
    totals = cluster.machine.totals_of(1)
    damaged = encode(msgspec.structs.replace(totals, ends=[]))
    with pytest.raises(ValueError, match="totals"):
        cluster.machine.restore([chunk.replace(encode(totals), damaged) for chunk in cluster.machine.export()])


def test_reading_the_waiters_returns_the_first_ones_in_order(one: Client) -> None:
    values = [b"%d" % number for number in range(WAITERS_SHOWN_MAX + 2)]
    one.batch([Op(Kind.ACQUIRE, name="a", wait=5000, options=Options(metadata=value)) for value in values])
    shown = msgspec.convert(one.look(Kind.WAITERS, "a").detail, list[WaiterView])
    assert [waiter.metadata for waiter in shown] == values[1:-1]


def test_contention_lists_longest_waits_of_last_minute(cluster: Cluster, one: Client) -> None:
    for name, wait in [("a", 0), ("a", 0), ("b", 0), ("b", CONTENTION_STEP_MS)]:
        one.acquire(name, wait=wait, ttl=2 * CONTENTION_MS)
    cluster.pass_time(CONTENTION_STEP_MS)
    cluster.pass_time(CONTENTION_MS - 1 - cluster.machine._lock_table.clock % CONTENTION_STEP_MS)
    assert contended(one) == [("b", 1, CONTENTION_STEP_MS, 0), ("a", 0, 0, 1)]
    assert contended(one, "a") == [("a", 0, 0, 1)]
    assert contended(cluster.client(2)) == []
    cluster.pass_time(1)
    assert contended(one) == [("b", 1, CONTENTION_STEP_MS, 0)]


@pytest.mark.parametrize("polled_names", [1, 2 * CONTENTION_NAMES_MAX])
def test_flood_of_failed_tries_does_not_displace_waits(cluster: Cluster, one: Client, polled_names: int) -> None:
    polls = [Op(Kind.ACQUIRE, name=f"polled/{number % polled_names}", ttl=600_000) for number in range(1000)]
    one.batch([*polls[:polled_names], *(Op(Kind.ACQUIRE, name=name, ttl=600_000) for name in "ab")])
    for _ in range(12):
        one.batch([Op(Kind.ACQUIRE, name=name, wait=1000) for name in "a" * 9 + "b" * 3])
        one.batch(polls)
        cluster.pass_time(1000)
    first, second, third, *_ = contended(one)
    assert (first, second) == (("a", 108, 108_000, 0), ("b", 36, 36_000, 0))
    assert third == ("polled/0", 0, 0, 12_000) or polled_names > 1


def test_contention_of_many_names_takes_bounded_memory(cluster: Cluster, one: Client) -> None:
    one.batch([Op(Kind.ACQUIRE, name=str(number // 2)) for number in range(4 * CONTENTION_NAMES_MAX)])
    assert one.look(Kind.CONTENDED, "unknown").token <= CONTENTION_NAMES_MAX + 1  # The rows that the read has scanned.


def test_list_of_contended_locks_is_bounded(one: Client) -> None:
    one.batch([Op(Kind.ACQUIRE, name=str(number // 2)) for number in range(2 * CONTENDED_SHOWN_MAX)])
    assert len(contended(one)) == CONTENDED_SHOWN_MAX


def test_reading_contention_stops_when_the_read_budget_is_spent(one: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base, "READ_ROWS_PER_GROUP_REQUEST_MAX", 10)
    for name in "ab":
        for _ in range(10):
            one.shared(name)
        one.acquire(name)
    assert contended(one) == [("a", 0, 0, 1)]
