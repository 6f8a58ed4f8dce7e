"""The keys of Redis clients are holds that CREATE and UPDATE write on conditions."""

from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest

from holdfast_common.protocol import limits
from holdfast_common.protocol.frames import (
    DELETED_VERSION,
    FIRST_HOLDER_ONLY,
    RELEASED_BY_HOLDER,
    SDK_HELD,
    EventKind,
    Kind,
    MarkKind,
    Mode,
    Options,
    PastHold,
    QuotaShare,
    Reason,
    Status,
)
from holdfast_common.protocol.levels import COORDINATING_LEVEL, HARDENED_LEVEL
from holdfast_common.protocol.limits import (
    KEY_TTL_MS_MAX,
    KEY_VALUE_SHOWN_MAX,
    METADATA_BYTES_MAX,
    SORTED_SET_BYTES_MAX,
    TTL_MS_MAX,
)
from holdfast_common.protocol.redis_keys import FOREVER, KeyType, KeyView
from holdfast_shard.machine import LockMachine
from tests.shard.machine import invariants
from tests.shard.machine.driver import GENESIS, PLENTY, Cluster, Op, frame, section
from tests.shard.machine.key_driver import create, delete, found, state, update

STRING, SORTED_SET, FOREIGN, FREE = KeyType.STRING, KeyType.SORTED_SET, KeyType.FOREIGN, KeyView(KeyType.FREE)


def allot(cluster: Cluster, version: int = 2, **quotas) -> None:
    options = Options(quota_share=QuotaShare(1, version, PLENTY, PLENTY, PLENTY, **quotas))
    cluster.entry(frame(0, section(0, 0, [Op(Kind.ALLOT, options=options)])))


def test_key_and_native_hold_exclude_each_other(one, two) -> None:
    token = create(one, "a").token
    assert found(create(two, "a", b"w")) == state(two, "a") == KeyView(STRING, b"v", 10_000, 10_000, token)
    assert two.acquire("a").status == Status.BUSY
    assert two.check("a", token)
    assert two.acquire("b", ttl=700).token > token
    for refused in (create(one, "b"), delete(one, "b"), update(two, "b", ttl=5)):
        assert found(refused) == state(one, "b") == KeyView(FOREIGN, b"", 700)


def test_delete_passes_the_lock_on_and_is_in_the_history(cluster, one, two) -> None:
    one.caller = "key 10.0.0.1"
    token = create(one, "a").token
    two.acquire("a", wait=5000)
    assert delete(one, "a", was=b"v").status == Status.OK
    assert cluster.granted() == ["a"]
    [past] = msgspec.convert(one.look(Kind.HISTORY, "a").detail, list[PastHold])
    assert (past.token, past.client, past.caller, past.reason) == (token, 0, one.caller, Reason.RELEASED)


@pytest.mark.parametrize("wrong", [{"was": b"w"}, {"deadline": -1}, {"deadline": 10_001}, {"token": 99}])
def test_update_whose_condition_fails_changes_nothing(one, wrong) -> None:
    assert found(delete(one, "a", **wrong)) == FREE
    token = create(one, "a").token
    before = state(one, "a")
    assert found(delete(one, "a", **wrong)) == found(update(one, "a", STRING, b"x", ttl=5, **wrong)) == before
    assert state(one, "a") == before
    assert delete(one, "a", was=b"v", deadline=before.deadline, token=token).status == Status.OK


def test_digest_of_a_string_does_not_match_a_sorted_set_with_the_same_bytes(one) -> None:
    create(one, "a", key_type=SORTED_SET)
    assert found(delete(one, "a", was=b"v")).type == SORTED_SET


def test_only_another_string_or_type_gets_a_new_token(cluster, one, two) -> None:
    first = create(one, "a").token
    two.acquire("a", wait=5000)
    assert update(one, "a", STRING, b"v", ttl=900).token == update(one, "a", ttl=800).token == first
    second = update(one, "a", STRING, b"w").token
    assert state(one, "a") == KeyView(STRING, b"w", 800, 800, second)
    third = update(one, "a", SORTED_SET, b"w").token
    assert first < second < third == update(one, "a", SORTED_SET, b"x").token
    assert (state(one, "a").value, one.check("a", second), cluster.granted()) == (b"x", False, [])


@pytest.mark.parametrize("ttl", [60_000, FOREVER])
def test_shortened_key_ends_at_its_new_deadline(cluster, one, two, ttl) -> None:
    create(one, "a", ttl=ttl)
    two.acquire("a", wait=5000)
    update(one, "a", ttl=50)
    assert cluster.machine.due_ms() == 50
    cluster.pass_time(49)
    assert cluster.granted() == []
    cluster.pass_time(1)
    assert [event.kind for event in cluster.take_events()] == [EventKind.GRANTED]


@pytest.mark.parametrize(
    ("ttl", "seen_ttl", "remaining_ms"),
    [(20_000, 9000, 19_700), (5000, 9000, 4700), (300, 9000, 1), (5000, 1, 5000), (FOREVER, 9000, FOREVER)],
)
def test_new_ttl_counts_from_the_read_and_is_never_exceeded(cluster, one, ttl, seen_ttl, remaining_ms) -> None:
    create(one, "a", ttl=10_000, key_type=SORTED_SET)
    cluster.pass_time(1300)
    assert update(one, "a", ttl=ttl, seen_ttl=seen_ttl).status == Status.OK
    assert state(one, "a").remaining_ms == remaining_ms


def test_new_ttl_counts_from_the_write_at_level_5() -> None:
    cluster = Cluster(LockMachine(replace(GENESIS, level=HARDENED_LEVEL)))
    client = cluster.client()
    create(client, "a", ttl=10_000, key_type=SORTED_SET)
    cluster.pass_time(1300)
    update(client, "a", ttl=5000, seen_ttl=9000)
    assert state(client, "a").remaining_ms == 5000


def test_key_without_ttl_outlives_its_client_and_a_snapshot(cluster, one) -> None:
    token = create(one, "a", b"\0\xff").token
    update(one, "a", ttl=FOREVER)
    assert not cluster.machine.has_running_timers
    cluster.pass_time(2 * KEY_TTL_MS_MAX)
    cluster.restart()
    assert not cluster.machine.has_client(1, one.number)
    later = cluster.client()
    assert state(later, "a") == KeyView(STRING, b"\0\xff", FOREVER, FOREVER, token)
    assert later.view("a").holders[0].remaining_ms == later.acquire("a").detail[1] == KEY_TTL_MS_MAX


def test_operations_on_leases_and_tokens_cannot_change_a_key(cluster, one) -> None:
    token = create(one, "a").token
    seq, before = one.seq, state(one, "a")
    for lease in range(1, seq + 2):
        assert one.keepalive(lease, ttl=99_000).status == one.op(Kind.END, lease=lease).status == Status.LEASE_ENDED
    one.op(Kind.CANCEL, "a", token=seq)
    for kind in (Kind.RENEW, Kind.SETTLE, Kind.PROCLAIM):
        refusal = one.op(kind, "a", token=token, ttl=99_000)
        assert refusal.status == Status.INVALID
        assert "Redis" in refusal.detail
    assert one.op(Kind.FINISH, "a", token=token, lease=MarkKind.WINDOW).status == Status.NOT_HELD
    assert (state(one, "a"), one.view("a").marks) == (before, ())


REVOCATIONS = {
    "break": lambda client, _: client.op(Kind.FORCE, "a"),
    "steal": lambda client, _: client.acquire("a", ttl=60_000, steal=True),
    "release": lambda client, token: client.release("a", token),
    "release as the holder": lambda client, token: client.op(Kind.RELEASE, "a", token=token, lease=RELEASED_BY_HOLDER),
}


@pytest.mark.parametrize("revoke", REVOCATIONS.values(), ids=REVOCATIONS)
def test_revoked_key_looks_foreign_until_its_deadline(cluster, one, two, revoke) -> None:
    revoke(one, create(one, "a").token)
    two.acquire("a", ttl=60_000, wait=60_000)
    cluster.restart()
    cluster.pass_time(9999)
    for refused in (update(one, "a", ttl=5000, was=b"v"), update(one, "a", STRING, b"w"), create(one, "a")):
        assert found(refused) == state(one, "a") == KeyView(FOREIGN, b"", 1)
    assert (cluster.take_events(), cluster.machine.usage_of(1)[0]) == ([], 1)
    cluster.pass_time(1)
    assert cluster.granted() == ["a"]
    invariants.check(cluster.machine)


def test_revoked_key_can_be_deleted_by_its_value(one) -> None:
    create(one, "a")
    one.op(Kind.FORCE, "a")
    assert found(delete(one, "a", was=b"w")).type == FOREIGN
    assert delete(one, "a", was=b"v").status == Status.OK


@pytest.mark.parametrize("revoke", REVOCATIONS.values(), ids=REVOCATIONS)
def test_key_without_ttl_is_broken_only_with_now(one, revoke) -> None:
    refusal = revoke(one, create(one, "a", ttl=FOREVER).token)
    assert refusal.status == Status.INVALID
    assert "'now'" in refusal.detail
    assert (state(one, "a").type, one.view("a").waiters) == (STRING, 0)
    assert one.op(Kind.FORCE, "a", options=Options(now=True)).status == Status.OK
    assert state(one, "a") == FREE


def test_lock_delay_is_foreign(cluster, one) -> None:
    one.acquire("a", ttl=100, lock_delay_ms=500)
    cluster.pass_time(100)
    assert found(create(one, "a")) == state(one, "a") == KeyView(FOREIGN, b"", 500)


def test_create_replaces_only_the_senders_own_hold_after_a_recall(cluster, one, two) -> None:
    cached = two.cache("a").token
    assert (create(one, "a").status, found(delete(one, "a"))) == (Status.CHANGED, FREE)
    one.acquire("a")
    two.release("a", cached)
    [granted] = cluster.take_events(EventKind.GRANTED)
    assert found(create(two, "a", replaces=granted.token)).type == FOREIGN
    cluster.allow(1)
    assert create(one, "a", replaces=granted.token).token > granted.token
    invariants.check(cluster.machine)


def test_delegated_hold_is_neither_free_nor_foreign_until_it_is_recalled(cluster, one, two) -> None:
    two.op(Kind.ACQUIRE, "a", token=SDK_HELD + 8)
    assert (create(one, "a").status, delete(one, "a").status) == (Status.CHANGED, Status.MOVED)
    assert len(cluster.take_events(EventKind.RECALL)) == 1


def test_read_of_a_key_returns_one_holder_of_a_shared_lock(one) -> None:
    for _ in range(3):
        one.acquire("a", mode=Mode.SHARED)
    assert [len(one.look(Kind.GET, "a", token=flag).detail[3]) for flag in (0, FIRST_HOLDER_ONLY)] == [3, 1]


def test_limits_of_values_and_ttls(one) -> None:
    assert create(one, "a", bytes(KEY_VALUE_SHOWN_MAX), 1).status == Status.OK
    assert found(create(one, "a")).value == bytes(KEY_VALUE_SHOWN_MAX)
    update(one, "a", STRING, bytes(KEY_VALUE_SHOWN_MAX + 1))
    assert found(create(one, "a")).value is None
    assert update(one, "a", STRING, bytes(METADATA_BYTES_MAX), ttl=KEY_TTL_MS_MAX).status == Status.OK
    refusals = [
        update(one, "a", STRING, bytes(METADATA_BYTES_MAX + 1)), update(one, "a", ttl=KEY_TTL_MS_MAX + 1),
        update(one, "a", ttl=-1), update(one, "a", 4), create(one, "b", ttl=0), create(one, "b", key_type=0),
        create(one, "a\n"),
    ]  # fmt: skip
    assert {answer.status for answer in refusals} == {Status.INVALID}


def test_quotas_refuse_and_never_clamp(cluster, one) -> None:
    create(one, "a", b"value", FOREVER)
    allot(cluster, ttl_ms=TTL_MS_MAX - 1, metadata_bytes=3)
    for ttl in (TTL_MS_MAX, FOREVER):
        assert create(one, "b", ttl=ttl).status == update(one, "a", ttl=ttl).status == Status.QUOTA_TTL
    assert create(one, "b", b"long").status == update(one, "a", STRING, b"long").status == Status.QUOTA_METADATA
    cluster.allow(1, version=3)
    assert create(one, "b").status == Status.QUOTA_HELD
    assert update(one, "a", STRING, b"w").status == delete(one, "a").status == create(one, "b").status == Status.OK


def test_limits_of_sorted_sets(cluster, one) -> None:
    allot(cluster, metadata_bytes=256)
    assert create(one, "a", bytes(SORTED_SET_BYTES_MAX), key_type=SORTED_SET).status == Status.OK
    assert update(one, "a", SORTED_SET, bytes(SORTED_SET_BYTES_MAX + 1)).status == Status.INVALID
    allot(cluster, 3, metadata_bytes=2)
    assert update(one, "a", SORTED_SET, bytes(129)).status == Status.QUOTA_METADATA
    assert update(one, "a", SORTED_SET, bytes(128)).status == Status.OK


def test_sorted_set_has_the_limit_of_a_string_at_level_5() -> None:
    client = Cluster(LockMachine(replace(GENESIS, level=HARDENED_LEVEL))).client()
    assert create(client, "a", bytes(METADATA_BYTES_MAX + 1), key_type=SORTED_SET).status == Status.INVALID


@pytest.mark.parametrize("end", ["delete", "expire", "replace"])
def test_each_kibibyte_of_a_sorted_set_counts_as_a_held_lock(cluster, one, end) -> None:
    cluster.allow(3)
    assert create(one, "a", bytes(3073), key_type=SORTED_SET).status == Status.QUOTA_HELD
    assert create(one, "a", bytes(1025), key_type=SORTED_SET).status == Status.OK
    assert update(one, "a", SORTED_SET, bytes(3073)).status == Status.QUOTA_HELD
    assert update(one, "a", SORTED_SET, bytes(3072)).status == Status.OK
    cluster.restart()
    assert create(one, "b").status == Status.QUOTA_HELD
    cluster.allow(1, version=3)
    assert update(one, "a", SORTED_SET, b"renewed".ljust(3072)).status == Status.OK
    if end == "expire":
        cluster.pass_time(10_000)
    else:
        update(one, "a", STRING if end == "replace" else KeyType.FREE)
    assert cluster.machine.usage_of(1)[0] == (end == "replace")


def test_expired_key_is_free_before_its_deadline_is_processed(cluster, one, monkeypatch) -> None:
    monkeypatch.setattr(limits, "STEPS_PER_ENTRY_MAX", 1)
    for name in "abcdef":
        create(one, name, ttl=5)
    cluster.elapsed += 5
    assert found(update(one, "f", ttl=1000, was=b"v")) == FREE
    assert create(one, "e").status == Status.OK


def test_deleting_a_tenant_ends_its_keys(cluster, one, monkeypatch) -> None:
    monkeypatch.setattr(limits, "FREED_PER_ENTRY_MAX", 1)
    for name, ttl in zip("abc", (FOREVER, FOREVER, KEY_TTL_MS_MAX), strict=True):
        create(one, name, ttl=ttl)
    allot(cluster, DELETED_VERSION)
    while cluster.machine.has_backlog:
        cluster.entry()
        cluster.restart()
    cluster.pass_time(limits.TTL_MS_MAX + limits.CLIENT_IDLE_MS)
    assert 1 not in cluster.machine.tenant_numbers()
    invariants.check_rows(cluster.machine)


def test_keys_need_level_5() -> None:
    client = Cluster(LockMachine(replace(GENESIS, level=COORDINATING_LEVEL))).client()
    assert create(client, "a").detail == "kind 27 is no operation of a client"
    assert delete(client, "a").status == Status.INVALID
