"""The guarantees of each lock operation, with one test per guarantee."""

from __future__ import annotations

import pytest

from holdfast_common.protocol.frames import EventKind, Kind, Mode, Options, QuotaShare, Reason, Status
from holdfast_common.protocol.limits import HOLDERS_SHOWN_MAX, READ_BYTES_PER_GROUP_REQUEST_MAX
from holdfast_common.protocol.names import slot_of
from holdfast_shard.machine import Genesis, LockMachine
from tests.shard.machine.driver import GENESIS, Client, Cluster, Op, frame, section

A, B, C = b"a" * 16, b"b" * 16, b"c" * 16


# Exclusive, shared, permits.


def test_second_acquire_is_busy_until_first_is_released(one: Client, two: Client) -> None:
    first = one.acquire("a")
    assert (first.status, first.deadline) == (Status.OK, 10_000)
    assert two.acquire("a").status == Status.BUSY
    assert one.release("a", first.token).status == Status.OK
    second = two.acquire("a")
    assert second.status == Status.OK
    assert second.token > first.token


def test_permits_stay_taken_after_a_restart_from_a_snapshot(cluster: Cluster, one: Client, two: Client) -> None:
    assert one.permits("a", 2, 3).status == Status.OK
    cluster.restart()
    assert two.permits("a", 2, 3).status == Status.BUSY
    assert two.permits("a", 1, 3).status == Status.OK


def test_tokens_increase_across_release_expiry_steal_and_failover(cluster: Cluster, one: Client, two: Client) -> None:
    tokens = [one.acquire("a").token]
    one.release("a", tokens[-1])
    tokens.append(one.acquire("a", ttl=100).token)
    cluster.pass_time(100)
    tokens.append(one.acquire("a").token)
    tokens.append(two.acquire("a", steal=True, now=True).token)
    cluster.elect()
    two.release("a", tokens[-1])
    tokens.append(one.acquire("a").token)
    assert tokens == sorted(set(tokens))


def test_readers_share_lock_and_writer_waits_for_all(cluster: Cluster, one: Client, two: Client) -> None:
    first, second = one.shared("a"), two.shared("a")
    assert (first.status, second.status) == (Status.OK, Status.OK)
    assert one.acquire("a", wait=5000).status == Status.QUEUED
    one.release("a", first.token)
    assert cluster.take_events(EventKind.GRANTED) == []
    two.release("a", second.token)
    assert [event.client for event in cluster.take_events(EventKind.GRANTED)] == [one.number]


def test_reader_waits_behind_waiting_writer(one: Client, two: Client, three: Client) -> None:
    one.shared("a")
    assert two.acquire("a", wait=5000).status == Status.QUEUED
    assert three.shared("a").status == Status.BUSY
    assert three.shared("a", wait=5000).status == Status.QUEUED


def test_semaphore_grants_up_to_its_capacity_and_a_waiter_for_many_permits_is_not_overtaken(
    cluster: Cluster, one: Client, two: Client
) -> None:
    first = one.permits("s", 2, 4)
    assert one.permits("s", 2, 4).status == Status.OK
    assert two.permits("s", 3, 4, wait=5000).status == Status.QUEUED
    assert two.permits("s", 1, 4, wait=5000).status == Status.QUEUED
    one.release("s", first.token)
    assert cluster.take_events(EventKind.GRANTED) == []


def test_capacity_mismatch_is_rejected_with_both_values(one: Client, two: Client) -> None:
    one.permits("s", 1, 4)
    answer = two.permits("s", 1, 5)
    assert (answer.status, answer.detail) == (Status.CAPACITY_MISMATCH, [4, 5])


def test_free_semaphore_accepts_new_capacity(one: Client, two: Client) -> None:
    one.release("s", one.permits("s", 1, 4).token)
    assert two.permits("s", 1, 5).status == Status.OK


def test_capacity_is_not_shown_after_the_last_waiter_for_permits_leaves(one: Client, two: Client) -> None:
    one.acquire("s", ttl=60_000)
    two.permits("s", 1, 4, wait=60_000)
    ticket = two.seq
    assert one.look(Kind.GET, "s").detail[1] == 4
    two.op(Kind.CANCEL, "s", token=ticket)
    assert one.look(Kind.GET, "s").detail[1] == 0


# Waiting.


def test_waiters_are_granted_in_order_one_per_release(cluster: Cluster, one: Client) -> None:
    held = one.acquire("a")
    waiters = [cluster.client() for _ in range(50)]
    for waiter in waiters:
        assert waiter.acquire("a", wait=60_000).status == Status.QUEUED
    order, token = [], held.token
    for _ in waiters:
        cluster.take_events()
        one.release("a", token)
        granted = cluster.take_events()
        assert [event.kind for event in granted if event.client != one.number][-1:] == [EventKind.GRANTED]
        grants = [event for event in granted if event.kind == EventKind.GRANTED]
        assert len(grants) == 1
        order.append(grants[0].client)
        token = grants[0].token
    assert order == [waiter.number for waiter in waiters]


def test_wait_times_out_at_deadline_on_group_clock(cluster: Cluster, one: Client, two: Client) -> None:
    one.acquire("a", ttl=60_000)
    two.acquire("a", wait=500, ttl=60_000)
    cluster.pass_time(499)
    assert cluster.take_events() == []
    cluster.pass_time(1)
    (event,) = cluster.take_events()
    assert (event.kind, event.reason, event.client) == (EventKind.ENDED, Reason.TIMED_OUT, two.number)


def test_deadline_of_a_grant_is_counted_from_when_the_waiter_asked(cluster: Cluster, one: Client, two: Client) -> None:
    held = one.acquire("a", ttl=60_000)
    two.acquire("a", wait=60_000, ttl=10_000)
    cluster.pass_time(4000)
    two.keepalive(two.seq)
    cluster.pass_time(3000)
    one.release("a", held.token)
    (event,) = cluster.take_events(EventKind.GRANTED)
    assert event.deadline_ms == 14_000


def test_waiter_is_skipped_if_its_lease_expires_in_the_same_log_entry(
    cluster: Cluster, one: Client, two: Client, three: Client
) -> None:
    one.acquire("a", ttl=1000)
    two.acquire("a", wait=60_000, ttl=1000)
    three.acquire("a", wait=60_000, ttl=60_000)
    cluster.pass_time(2000)
    assert [event.client for event in cluster.take_events(EventKind.GRANTED)] == [three.number]


def test_failed_nonblocking_acquire_leaves_no_state(cluster: Cluster, one: Client, two: Client) -> None:
    held = one.acquire("a")
    two.acquire("a")
    one.release("a", held.token)
    assert cluster.take_events() == []
    assert one.look(Kind.GET, "a").detail[3] == []


def test_busy_response_reports_waiters_and_lease_time_left(cluster: Cluster, one: Client, two: Client) -> None:
    one.acquire("a", ttl=10_000)
    two.acquire("a", wait=60_000)
    cluster.pass_time(4000)
    assert two.acquire("a").detail[:3] == [1, 6000, 0]


# Leases and sessions.


def test_lease_lasts_exactly_ttl_and_keepalive_extends_it(cluster: Cluster, one: Client, two: Client) -> None:
    one.acquire("a", ttl=1000)
    lease = one.seq
    cluster.pass_time(999)
    assert two.acquire("a").status == Status.BUSY
    assert one.keepalive(lease, ttl=1000).deadline == 1000
    cluster.pass_time(999)
    assert two.acquire("a").status == Status.BUSY
    cluster.pass_time(1)
    assert two.acquire("a").status == Status.OK
    assert one.keepalive(lease).detail == [Reason.EXPIRED, ""]


def test_expired_holder_is_notified_with_reason(cluster: Cluster, one: Client) -> None:
    held = one.acquire("a", ttl=100)
    cluster.pass_time(100)
    (event,) = cluster.take_events()
    assert (event.kind, event.token, event.reason) == (EventKind.LOST, held.token, Reason.EXPIRED)


def test_one_keepalive_extends_all_session_locks(cluster: Cluster, one: Client, two: Client) -> None:
    lease = one.open(A, ttl=1000)
    for name in "abc":
        assert one.acquire(name, lease=lease).status == Status.OK
    cluster.pass_time(900)
    one.keepalive(lease, ttl=1000)
    cluster.pass_time(900)
    assert [two.acquire(name).status for name in "abc"] == [Status.BUSY] * 3
    cluster.pass_time(100)
    assert [two.acquire(name).status for name in "abc"] == [Status.OK] * 3


def test_ending_own_session_frees_all_locks_immediately(one: Client, two: Client) -> None:
    lease = one.open(A)
    for name in "abc":
        one.acquire(name, lease=lease)
    assert one.op(Kind.END, lease=lease).status == Status.OK
    assert [two.acquire(name).status for name in "abc"] == [Status.OK] * 3
    assert one.acquire("d", lease=lease).status == Status.LEASE_ENDED


def test_session_can_reacquire_a_lock_only_if_it_is_reentrant(one: Client, two: Client) -> None:
    lease = one.open(A)
    first = one.acquire("a", lease=lease)
    assert one.acquire("a", lease=lease).status == Status.ALREADY_HELD
    again = one.acquire("a", lease=lease, reentrant=True)
    assert (again.status, again.token) == (Status.OK, first.token)
    one.release("a", first.token)
    assert two.acquire("a").status == Status.BUSY
    one.release("a", first.token)
    assert two.acquire("a").status == Status.OK


def test_lock_delay_applies_after_expiry_but_not_after_release(cluster: Cluster, one: Client, two: Client) -> None:
    held = one.acquire("a", lock_delay_ms=5000)
    one.release("a", held.token)
    assert two.acquire("a", ttl=100, lock_delay_ms=5000).status == Status.OK
    cluster.pass_time(100)
    assert one.acquire("a").detail == [0, 0, 5000]
    assert one.acquire("a", wait=60_000, ttl=60_000).status == Status.QUEUED
    cluster.pass_time(4999)
    assert cluster.take_events(EventKind.GRANTED) == []
    cluster.pass_time(1)
    assert len(cluster.take_events(EventKind.GRANTED)) == 1


# Stealing and breaking.


def test_steal_skips_queue_and_waits_for_holder_to_release(
    cluster: Cluster, one: Client, two: Client, three: Client
) -> None:
    held = one.acquire("a")
    three.acquire("a", wait=60_000, ttl=60_000)
    assert two.acquire("a", steal=True, reason="deploy", wait=60_000, ttl=60_000).status == Status.QUEUED
    (lost,) = cluster.take_events(EventKind.LOST)
    assert (lost.client, lost.token, lost.reason, lost.text) == (one.number, held.token, Reason.STOLEN, "deploy")
    one.release("a", held.token)
    assert [event.client for event in cluster.take_events(EventKind.GRANTED)] == [two.number]


def test_queued_steal_reports_no_waiters_ahead(one: Client, two: Client, three: Client) -> None:
    one.acquire("a")
    three.acquire("a", wait=60_000)
    assert two.acquire("a", steal=True, wait=60_000).detail[0] == 0


def test_lock_stolen_from_a_session_is_held_until_the_last_reported_deadline(
    cluster: Cluster, one: Client, two: Client
) -> None:
    lease = one.open(A, ttl=10_000)
    one.acquire("a", lease=lease)
    one.acquire("b", lease=lease)
    cluster.pass_time(2000)
    two.acquire("a", steal=True, wait=60_000, ttl=60_000)
    assert one.keepalive(lease, change=0).status == Status.CHANGED
    cluster.pass_time(7999)
    one.keepalive(lease)
    assert cluster.take_events(EventKind.GRANTED) == []
    cluster.pass_time(1)
    assert [event.client for event in cluster.take_events(EventKind.GRANTED)] == [two.number]
    assert two.acquire("b").status == Status.BUSY


def test_holder_detects_a_missed_steal_event_from_the_change_number(cluster: Cluster, one: Client, two: Client) -> None:
    lease = one.open(A)
    held = one.acquire("a", lease=lease)
    assert one.keepalive(lease, change=0).status == Status.OK
    two.acquire("a", steal=True, now=True)
    assert one.keepalive(lease, change=0).status == Status.CHANGED
    change, ended, holds, waiting, lost, *_ = one.holds(lease)
    assert (ended, holds, waiting, lost) == (0, [], [], [["a", held.token, Reason.STOLEN]])
    assert one.keepalive(lease, change=change).status == Status.OK


def test_plain_hold_being_stolen_is_not_extended(cluster: Cluster, one: Client, two: Client) -> None:
    one.acquire("a", ttl=1000)
    lease = one.seq
    two.acquire("a", steal=True, wait=60_000, ttl=60_000)
    cluster.pass_time(500)
    answer = one.keepalive(lease, ttl=1000)
    assert (answer.status, answer.deadline) == (Status.CHANGED, 500)
    cluster.pass_time(500)
    assert len(cluster.take_events(EventKind.GRANTED)) == 1


def test_immediate_steal_that_exceeds_a_limit_does_not_affect_the_holder(
    cluster: Cluster, one: Client, two: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast_shard.machine.handlers.acquire.LOCKS_PER_SESSION_MAX", 1)
    held = one.acquire("a", ttl=60_000)
    lease = two.open(A)
    two.acquire("b", lease=lease)
    assert two.acquire("a", lease=lease, steal=True, now=True).status == Status.TOO_MANY_LOCKS
    cluster.entry(frame(0, section(0, 0, [Op(Kind.ALLOT, options=Options(quota_share=QuotaShare(1, 2, 1, 9, 9)))])))
    assert two.acquire("a", steal=True, now=True).status == Status.QUOTA_HELD
    assert one.check("a", held.token)
    assert cluster.take_events() == []


def test_force_release_revokes_by_default_and_frees_at_once_with_the_now_option(
    cluster: Cluster, one: Client, two: Client
) -> None:
    held = one.acquire("a")
    assert two.op(Kind.FORCE, "a", token=held.token + 1).status == Status.NOT_HELD
    assert two.op(Kind.FORCE, "a", options=Options(reason="stuck")).status == Status.OK
    assert two.acquire("a").status == Status.BUSY
    assert two.op(Kind.FORCE, "a", options=Options(now=True)).status == Status.OK
    assert two.acquire("a").status == Status.OK
    assert [event.reason for event in cluster.take_events(EventKind.LOST)] == [Reason.FORCED]


def test_ending_the_session_of_another_client_notifies_it_and_waits_for_the_deadline(
    cluster: Cluster, one: Client, two: Client
) -> None:
    lease = one.open(A, ttl=5000)
    one.acquire("a", lease=lease)
    assert two.op(Kind.END, options=Options(session=A, reason="retired")).status == Status.OK
    assert one.keepalive(lease).detail == [Reason.SESSION_ENDED, "retired"]
    assert two.acquire("a").status == Status.BUSY
    cluster.pass_time(5000)
    assert two.acquire("a").status == Status.OK
    assert two.op(Kind.END, options=Options(session=A)).status == Status.LEASE_ENDED


def test_ending_the_session_of_another_client_with_the_now_option_frees_its_locks_at_once(
    one: Client, two: Client
) -> None:
    lease = one.open(A)
    one.acquire("a", lease=lease)
    two.op(Kind.END, options=Options(session=A, now=True))
    assert two.acquire("a").status == Status.OK


def test_release_by_other_client_notifies_holder(cluster: Cluster, one: Client, two: Client) -> None:
    held = one.acquire("a")
    assert two.release("a", held.token).status == Status.OK
    (event,) = cluster.take_events()
    assert (event.client, event.kind, event.reason) == (one.number, EventKind.LOST, Reason.RELEASED)


def test_session_losses_are_listed_until_acknowledged(cluster: Cluster, one: Client, two: Client) -> None:
    lease = one.open(A, ttl=600_000)
    first = one.acquire("a", lease=lease)
    two.op(Kind.FORCE, "a", options=Options(now=True))
    cluster.pass_time(100_000)
    one.keepalive(lease, ttl=600_000)
    change, _, _, _, lost, *_ = one.holds(lease)
    assert lost == [["a", first.token, Reason.FORCED]]
    second = one.acquire("a", lease=lease)
    two.op(Kind.FORCE, "a", options=Options(now=True))
    one.keepalive(lease, ttl=600_000, change=change)
    assert one.holds(lease)[4] == [["a", second.token, Reason.FORCED]]


def test_session_cannot_wait_twice_for_the_same_lock(one: Client, two: Client) -> None:
    for name in "abc":
        two.acquire(name)
    lease = one.open(A)
    for name in "abc":
        assert one.acquire(name, lease=lease, wait=5000).status == Status.QUEUED
    again = one.acquire("b", lease=lease, wait=5000)
    assert (again.status, again.detail) == (Status.ALREADY_HELD, 0)


# Negative cache entries.


def test_acquire_waits_until_last_cache_entry_is_released(
    cluster: Cluster, one: Client, two: Client, three: Client
) -> None:
    first, second = one.cache("a"), two.cache("a")
    assert (first.status, second.status) == (Status.OK, Status.OK)
    assert three.acquire("a").status == Status.QUEUED
    assert [event.kind for event in cluster.take_events()] == [EventKind.RECALL] * 2
    assert one.cache("a").status == Status.BUSY
    one.release("a", first.token)
    assert cluster.take_events() == []
    two.release("a", second.token)
    assert [event.client for event in cluster.take_events(EventKind.GRANTED)] == [three.number]


def test_unreleased_cache_entries_expire_within_one_second(cluster: Cluster, one: Client, two: Client) -> None:
    one.cache("a")
    two.acquire("a")
    cluster.pass_time(1000)
    assert len(cluster.take_events(EventKind.GRANTED)) == 1


def test_cache_entry_with_lock_delay_is_rejected(one: Client, two: Client) -> None:
    """A lock delay would let an entry that lasts at most a second block the name for a minute."""
    answer = one.acquire("a", ttl=1000, mode=int(Mode.CACHE), lock_delay_ms=60_000)
    assert answer.status == Status.INVALID
    assert two.acquire("a").status == Status.OK


def test_held_lock_cannot_be_cached_as_free_and_a_cache_entry_is_not_a_hold(one: Client, two: Client) -> None:
    one.acquire("a")
    assert two.cache("a").status == Status.BUSY
    assert two.cache("b").status == Status.OK
    assert two.look(Kind.GET, "b").detail[3] == []
    assert two.cluster.machine.counts()["held"] == 1


# Counts and quota shares.


def test_usage_counts_are_exact_and_quotas_are_enforced(cluster: Cluster, one: Client, two: Client) -> None:
    cluster.entry(frame(0, section(0, 0, [Op(Kind.ALLOT, options=Options(quota_share=QuotaShare(1, 2, 2, 1, 1)))])))
    first = one.acquire("a", ttl=60_000)
    one.acquire("b", ttl=60_000)
    assert one.acquire("c").status == Status.QUOTA_HELD
    assert two.acquire("a", wait=60_000, ttl=60_000).status == Status.QUEUED
    assert two.acquire("b", wait=60_000).status == Status.QUOTA_WAITERS
    two.open(A)
    assert two.op(Kind.OPEN, options=Options(session=B)).status == Status.QUOTA_SESSIONS
    counts = cluster.machine.counts()
    assert (counts["held"], counts["waiters"], counts["sessions"]) == (2, 1, 1)
    one.release("a", first.token)
    counts = cluster.machine.counts()
    assert (counts["held"], counts["waiters"]) == (2, 0)


def test_outdated_quota_share_is_ignored_and_a_lower_share_revokes_nothing(cluster: Cluster, one: Client) -> None:
    def allot(version: int, held: int) -> None:
        quota_share = QuotaShare(1, version, held, 10, 10)
        cluster.entry(frame(0, section(0, 0, [Op(Kind.ALLOT, options=Options(quota_share=quota_share))])))

    allot(2, 2)
    allot(1, 0)
    held = [one.acquire(name) for name in "ab"]
    assert [answer.status for answer in held] == [Status.OK] * 2
    allot(3, 1)
    assert one.check("a", held[0].token)
    assert one.acquire("c").status == Status.QUOTA_HELD


def test_tenant_cannot_set_quota_share(cluster: Cluster, one: Client) -> None:
    mine = Op(Kind.ALLOT, options=Options(quota_share=QuotaShare(1, 9, 0, 0, 0)))
    cluster.entry(frame(-1, section(0, 0, [mine])))
    assert one.acquire("a").status == Status.OK
    assert one.op(Kind.ALLOT, options=Options(quota_share=QuotaShare(1, 9, 9, 9, 9))).status == Status.INVALID


# Tenants.


def test_tenants_are_isolated(cluster: Cluster, one: Client) -> None:
    other = cluster.client(tenant=2)
    one.acquire("b")
    held = one.acquire("a")
    assert other.acquire("a").status == Status.OK
    assert other.release("a", held.token).status == Status.NOT_HELD
    assert not other.check("a", held.token)
    assert [row[0] for row in other.look(Kind.LIST).detail[0]] == ["a"]
    stranger = Client(cluster, 2, cluster.client().number)
    assert stranger.acquire("b").status == Status.UNREGISTERED
    assert stranger.look(Kind.HOLDS, lease=1).status == Status.UNREGISTERED


# Reads.


def test_get_shows_holder_grant_reason_and_age(cluster: Cluster, one: Client, two: Client) -> None:
    one.acquire("a", metadata=b"host-1")
    two.acquire("a", wait=60_000)
    cluster.pass_time(3000)
    name, _, waiters, holders, closed, count, *_ = two.look(Kind.GET, "a").detail
    assert (name, waiters, closed, count) == ("a", 1, 0, 1)
    _, _, _, client, _, _, metadata, held, remaining, why, *_ = holders[0]
    assert (metadata, held, remaining, why, client) == (b"host-1", 3000, 7000, "free", one.number)


def test_list_pages_return_each_name_under_prefix_once(one: Client) -> None:
    names = {f"jobs/{n}" for n in range(100)}
    for name in [*names, "other"]:
        one.acquire(name)
    seen: list[str] = []
    cursor = ""
    while True:
        locks, cursor = one.look(Kind.LIST, "jobs/", options=Options(limit=7, cursor=cursor)).detail
        seen += [row[0] for row in locks]
        assert len(locks) <= 7
        if not cursor:
            break
    assert len(seen) == 100
    assert set(seen) == names


def test_list_tolerates_bad_limit_and_rejects_bad_cursor(one: Client) -> None:
    one.open(A)
    one.acquire("a")
    for kind in (Kind.LIST, Kind.SESSIONS):
        for limit in (-1, -(2**62), 2**62):
            assert one.look(kind, options=Options(limit=limit)).status == Status.OK
        for cursor in ("x", "1" * 5000, "-1:", "4096:", "٣:", "zz"):
            assert one.look(kind, options=Options(cursor=cursor)).status == Status.INVALID


def test_reads_beyond_the_budget_of_one_request_must_be_retried(one: Client) -> None:
    for n in range(300):
        one.acquire(f"jobs/{n}", metadata=b"m" * 1024)
    answers = one.run([Op(Kind.LIST, 0, "jobs/") for _ in range(200)], read=True)
    shown = sum(len(lock[3]) for answer in answers if answer.detail for lock in answer.detail[0])
    assert 300 <= shown < READ_BYTES_PER_GROUP_REQUEST_MAX / 1024 + 300
    assert answers[0].status == Status.OK
    assert answers[-1].status == Status.AGAIN
    nothing = one.run([Op(Kind.LIST, 0, "none/") for _ in range(200)], read=True)
    assert sum(answer.status == Status.AGAIN for answer in nothing) > 120, "each costs at least 256 rows for the slots"


def test_truncated_page_returns_cursor(one: Client) -> None:
    names = {f"jobs/{n}" for n in range(5000)}
    for name in names:
        one.acquire(name, metadata=b"m" * 1024)
    seen: list[str] = []
    cursor = ""
    for _ in range(100):
        locks, cursor = one.look(Kind.LIST, "jobs/", options=Options(cursor=cursor)).detail
        seen += [lock[0] for lock in locks]
        if not cursor:
            break
    assert sorted(seen) == sorted(names)


def test_get_truncates_long_holder_list(one: Client) -> None:
    for _ in range(HOLDERS_SHOWN_MAX + 1):
        one.shared("a")
    _, _, _, holders, _, count, *_ = one.look(Kind.GET, "a").detail
    assert (len(holders), count) == (HOLDERS_SHOWN_MAX, HOLDERS_SHOWN_MAX + 1)


def test_sessions_are_listed_with_hold_count_and_metadata(one: Client, two: Client) -> None:
    lease = one.open(A, metadata=b"worker")
    one.acquire("a", lease=lease)
    two.open(B)
    views, cursor = two.look(Kind.SESSIONS, options=Options(limit=1)).detail
    assert (views[0][0], views[0][5], views[0][7]) == (A, 1, b"worker")
    views, cursor = two.look(Kind.SESSIONS, options=Options(limit=1, cursor=cursor)).detail
    assert (views[0][0], cursor) == (B, "")


def test_expired_holds_are_never_shown(cluster: Cluster, one: Client) -> None:
    names = [f"n{n}" for n in range(1500)]
    lease = one.open(A, ttl=1000)
    for name in names:
        one.acquire(name, lease=lease)
    cluster.elapsed += 1000
    cluster.entry()
    assert cluster.machine.has_backlog
    assert one.look(Kind.LIST).detail[0] == []
    assert one.acquire(names[-1]).status == Status.OK


def test_ticket_state_can_be_read(cluster: Cluster, one: Client, two: Client) -> None:
    held = one.acquire("a", ttl=60_000)
    two.acquire("a", wait=60_000, ttl=60_000)
    ticket = two.seq
    assert two.look(Kind.TICKETS, "a", token=ticket).detail[1] == Status.QUEUED
    one.release("a", held.token)
    (event,) = cluster.take_events(EventKind.GRANTED)
    _, status, token, deadline, *_ = two.look(Kind.TICKETS, "a", token=ticket).detail
    assert (status, token, deadline) == (Status.OK, event.token, event.deadline_ms)
    two.release("a", token)
    assert two.look(Kind.TICKETS, "a", token=ticket).detail[1] == Status.NOT_HELD


def test_lock_that_belongs_to_another_group_is_reported_as_moved() -> None:
    slot = slot_of(1, "mine")
    cluster = Cluster(LockMachine(Genesis("cluster", 1, (slot,), GENESIS.quota_shares)))
    one = cluster.client()
    assert one.acquire("mine").status == Status.OK
    assert one.acquire("not mine").status == Status.MOVED
    assert one.look(Kind.GET, "not mine").status == Status.MOVED
    assert GENESIS.group == 1
