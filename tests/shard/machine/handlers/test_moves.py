"""Whole slots move between two lock machines, with their marks and request ids and without a lock."""

from __future__ import annotations

from dataclasses import replace

import pytest
from msgspec import convert

from holdfast_common.protocol import limits
from holdfast_common.protocol.frames import (
    DELETED_VERSION,
    FOLLOWS_SLOT_TABLE,
    FOLLOWS_SLOT_TABLE_NOT_SDK_HELD,
    SDK_HELD,
    EventKind,
    Kind,
    MarkKind,
    Options,
    QuotaShare,
    Reason,
    Status,
)
from holdfast_common.protocol.levels import (
    BILLING_LEVEL,
    CLIENTS_PER_SECOND_BITS,
    COORDINATING_LEVEL,
    HARDENED_LEVEL,
    NEWEST,
    STAMP_MIN,
    TOKENS_PER_SECOND_BITS,
)
from holdfast_common.protocol.messages import WatchRequest
from holdfast_common.protocol.names import slot_of
from holdfast_common.protocol.recipes import JobPage, RunOutcome
from holdfast_common.protocol.redis_keys import FOREVER, KeyType, KeyView
from holdfast_common.protocol.tenants import Quotas
from holdfast_shard.machine import LockMachine
from holdfast_shard.machine.meta_state.quota_shares import QuotaShares
from holdfast_shard.machine.move_records import (
    EndOldClaims,
    ExportSlots,
    ImportSlots,
    MovedKey,
    MovedMark,
    MoveResult,
    PauseSlots,
    decode_import,
)
from holdfast_shard.machine.records import Restored
from holdfast_shard.node.serving.watches import Watches
from tests.shard.machine import invariants
from tests.shard.machine.driver import GENESIS, PLENTY, Cluster, Op, frame, section
from tests.shard.machine.key_driver import create, delete, state, update
from tests.shard.machine.move_driver import NAME, SLOT, Group, request

OTHER = slot_of(1, "{u}")
REQUEST = b"r" * 16


def move(source: Group, target: Group, number: int = 1, slots=(SLOT,)) -> None:
    """Move the slots, and restart each group from a snapshot after its step."""
    assert source.export(number, slots).slots == slots
    invariants.check_rows(source.machine)
    source.restart()
    assert target.step(source.machine.exported) == Status.OK
    invariants.check_rows(target.machine)
    target.restart()


@pytest.fixture
def a() -> Group:
    return Group()


@pytest.fixture
def b() -> Group:
    return Group(group=2, slots=())


# Pausing.


def test_pause_postpones_only_acquires_in_its_slots(a) -> None:
    token = a.one.acquire(NAME).token
    a.step(PauseSlots(1, (SLOT,), 250))
    a.restart()
    assert a.two.acquire("{t}/b").status == Status.MOVED
    assert a.two.acquire("{u}").status == a.two.mark(NAME, MarkKind.GATE).status == Status.OK
    assert (a.machine.move_status().paused, a.machine.move_status().busy) == (1, 1)
    assert a.one.release(NAME, token).status == Status.OK
    assert a.machine.move_status().busy == 0


def test_pause_ends_by_the_group_clock_and_a_copy_does_not_extend_it(a) -> None:
    a.step(PauseSlots(1, (SLOT,), 250))
    assert a.machine.move_status(100).pause_left_ms == 150
    a.pass_time(249)
    assert a.step(PauseSlots(1, (SLOT,), 250)) == Status.STALE
    assert a.one.acquire(NAME).status == Status.MOVED
    a.pass_time(1)
    assert a.one.acquire(NAME).status == Status.OK


def test_pause_recalls_delegated_and_cache_holds_however_old(a) -> None:
    a.one.op(Kind.ACQUIRE, NAME, token=SDK_HELD + 8)
    a.two.cache("{t}/b")
    a.pass_time(500)
    a.step(PauseSlots(1, (SLOT,), 250))
    assert [event.name for event in a.take_events(EventKind.RECALL)] == [NAME, "{t}/b"]


def test_pause_skips_a_slot_with_an_old_hold_and_ends_with_the_export(a) -> None:
    a.one.acquire(NAME)
    a.pass_time(251)
    a.one.acquire("{u}")
    a.step(PauseSlots(1, (SLOT, OTHER), 250))
    assert [a.two.acquire(name).status for name in ("{t}/b", "{u}/b")] == [Status.OK, Status.MOVED]
    assert a.export(1, (SLOT, OTHER)).slots == ()
    assert a.two.acquire("{u}/b").status == Status.OK


# Quiet and pinned slots.


def _delay(a: Group) -> None:
    a.one.acquire(NAME, ttl=100, lock_delay_ms=1000)
    a.pass_time(100)


@pytest.mark.parametrize(
    "pin",
    [
        pytest.param(lambda a: a.one.acquire(NAME), id="hold"),
        pytest.param(lambda a: a.one.op(Kind.ACQUIRE, NAME, token=SDK_HELD + 8), id="delegated"),
        pytest.param(lambda a: a.one.cache(NAME), id="cache"),
        pytest.param(_delay, id="delay"),
    ],
)
def test_pinned_slot_stays_until_it_is_quiet(a, pin) -> None:
    pin(a)
    assert a.export(1, (SLOT, OTHER)) == MoveResult(1, (OTHER,), {}, {SLOT: "pinned"})
    a.pass_time(10_000)
    assert a.export(2).slots == (SLOT,)


def test_name_that_is_freed_in_the_entry_of_the_export_goes_to_the_waiting_claim_first(a) -> None:
    token = a.one.acquire(NAME).token
    a.claim(wait=5000, options=Options(cursor=NAME))
    release = frame(1, section(a.one.number, 1, [Op(Kind.RELEASE, 2, NAME, token=token)]))
    a.entry(release, request(ExportSlots(1, (SLOT,))))
    assert a.granted() == [NAME]
    assert a.machine.owns(SLOT)


def test_deferred_grant_to_a_claim_pins_its_slot(a, monkeypatch) -> None:
    token = a.one.acquire(NAME).token
    a.claim(wait=60_000, options=Options(cursor=NAME))
    a.two.batch([Op(Kind.ACQUIRE, name=f"{{u}}{at}", ttl=100) for at in range(5)])
    a.allow(1)
    monkeypatch.setattr(limits, "STEPS_PER_ENTRY_MAX", 1)
    a.elapsed += 100  # The grant has to wait until the expired holds have freed the quota.
    a.one.release(NAME, token)
    assert a.export().stayed == {SLOT: "pinned"}
    a.pass_time(0)
    assert a.granted() == [NAME]


def test_closed_group_exports_nothing_and_says_when_it_opens(a) -> None:
    a.machine._lock_table.restore_guards = Restored(closed_until=1000)
    assert a.export().stayed == {SLOT: "closed"}
    assert a.one.acquire(NAME).detail == a.machine.move_status().closed_ms == 1000


# Late and repeated messages.


def test_late_steps_change_nothing(a, b) -> None:
    a.one.mark(NAME, MarkKind.GATE, 5)
    move(a, b, 1)
    first = a.machine.exported
    move(b, a, 2)
    assert [a.step(PauseSlots(1, (SLOT,), 250)), a.step(ExportSlots(1, (SLOT,))), b.step(first)] == [Status.STALE] * 3
    assert [group.one.acquire(NAME).status for group in (a, b)] == [Status.OK, Status.MOVED]


def test_export_is_kept_until_the_next_one(a) -> None:
    a.one.mark(NAME, MarkKind.GATE, 5)
    a.export(1)
    exported = a.machine.exported
    a.step(ExportSlots(1, (SLOT,)))
    a.step(PauseSlots(2, (OTHER,), 250))
    a.restart()
    assert a.machine.exported == exported
    assert decode_import(exported).slots == (SLOT,)


@pytest.mark.parametrize("is_paused", [True, False])
def test_copy_of_an_operation_that_got_moved_is_never_carried_out(a, b, is_paused) -> None:
    client, acquire = (a if is_paused else b).one, [Op(Kind.ACQUIRE, 1, NAME)]
    a.step(PauseSlots(1, (SLOT,), 250))
    assert client.run(acquire)[0].status == Status.MOVED
    if is_paused:
        a.pass_time(250)
    else:
        move(a, b)
    assert client.run(acquire)[0].status == Status.MOVED


@pytest.mark.parametrize(
    "step",
    [
        b"\xc1",
        PauseSlots(1, (SLOT,), limits.MOVE_PAUSE_MS_MAX + 1),
        ExportSlots(1, tuple(range(limits.MOVE_SLOTS_MAX + 1))),
        ExportSlots(1, (limits.SLOTS,)),
        ImportSlots(1, (OTHER,), ()),
        ImportSlots(1, (), (MovedMark(1, SLOT, NAME, 0, 0, 0),)),
        ImportSlots(1, (SLOT,), (MovedMark(1, SLOT, "", 0, 0, 0),)),
        ImportSlots(1, (SLOT,), (MovedMark(1, SLOT, NAME, 0, 0, 0),) * 2),
        ImportSlots(1, (SLOT,), (MovedKey(1, SLOT, NAME, 1, b"", 1, 1, 0, "", None),) * 2),
        ImportSlots(1, (SLOT,), (MovedKey(1, SLOT, "", 1, b"", 1, 1, 0, "", None),)),
    ],
)
def test_malformed_step_changes_nothing(step) -> None:
    group = Group(slots=(OTHER,))
    before = group.machine.rows_digest()
    assert group.step(step) == Status.INVALID
    assert group.machine.rows_digest() == before


def test_steps_are_accepted_at_their_limits_and_only_from_level_5_on(a) -> None:
    step = PauseSlots(1, tuple(range(limits.MOVE_SLOTS_MAX)), limits.MOVE_PAUSE_MS_MAX)
    assert (a.step(step), Group(level=COORDINATING_LEVEL).step(step)) == (Status.OK, Status.INVALID)


# Tokens.


@pytest.mark.parametrize("stamp", [0, STAMP_MIN])
def test_tokens_rise_above_the_sources_delegated_range(a, b, stamp) -> None:
    a.control(stamp=stamp)
    held = a.one.op(Kind.ACQUIRE, NAME, token=SDK_HELD + 100)
    a.one.release(NAME, held.token)
    move(a, b)
    assert b.one.acquire(NAME).token > held.detail == held.token + 99


def test_target_with_an_old_stamp_covers_idle_tenants_and_keeps_delegating_whole_ranges(a, b) -> None:
    b.control(stamp=STAMP_MIN)
    a.one.release(NAME, a.one.acquire(NAME).token)
    a.control(stamp=STAMP_MIN + 1000)
    a.pass_time(5000)
    move(a, b)
    held = b.one.op(Kind.ACQUIRE, NAME, token=SDK_HELD + 100)
    assert (held.token, held.detail) == ((STAMP_MIN + 1005 << TOKENS_PER_SECOND_BITS) + 1, held.token + 99)


def test_added_group_numbers_its_clients_above_the_stamp_of_its_genesis() -> None:
    assert Group(slots=(), stamp=STAMP_MIN).one.number == (STAMP_MIN << CLIENTS_PER_SECOND_BITS) + 1


# Marks and request ids.


def test_marks_move_with_their_remaining_time_and_quota_share(a, b) -> None:
    a.pass_time(50_000)
    a.one.mark(NAME, MarkKind.GATE, 7, ttl=1000)
    a.one.mark(NAME, MarkKind.WINDOW, 9)
    a.pass_time(400)
    b.pass_time(90_000)
    move(a, b)
    assert [(mark.value, mark.remaining_ms) for mark in b.one.view(NAME).marks] == [(7, 600), (9, 0)]
    assert [group.machine.usage_of(1)[0] for group in (a, b)] == [0, 2]
    assert [group.machine.share_of(1)[0] for group in (a, b)] == [PLENTY - 2, PLENTY + 2]
    assert b.machine.move_status().last.held == {1: 2}


def test_source_ignores_shares_that_still_include_its_exported_marks(a, b) -> None:
    shares = QuotaShares((1, 2), {1: Quotas(1000, 1000, 1000, 2 * PLENTY, 1000, 1000, 10, 60_000, 100)})
    a.one.mark(NAME, MarkKind.WINDOW, 9)
    move(a, b)
    a.allow(PLENTY)
    assert a.machine.share_of(1)[0] == PLENTY - 1
    assert not shares.would_change(1, a.machine.take_usage(1))
    shares.transfer_moved_quota(a.machine.move_status().last.move, 1, 2, {1: 1})
    a.allow(5, shares.quota_share(1, 1).version)
    assert a.machine.share_of(1)[0] == 5


def test_offers_leave_the_source_and_reach_the_targets_claims_in_order(a, b) -> None:
    names = ["q/{u}1", "q/{t}2", "q/{u}0"]
    for name in names:
        a.one.mark(name, MarkKind.OFFER)
    b.claim(prefix="q/", wait=5000)
    move(a, b, slots=(SLOT, OTHER))
    assert a.claim(prefix="q/").status == Status.BUSY
    assert [*b.granted(), b.claim(prefix="q/").detail, b.claim(prefix="q/").detail] == names


def test_offers_of_a_large_slot_are_listed_over_several_entries_and_keep_their_order(a, b, monkeypatch) -> None:
    names = [f"{{t}}/{at}" for at in range(30, 0, -1)]
    a.one.batch([Op(Kind.MARK, name=name, lease=MarkKind.OFFER) for name in names])
    monkeypatch.setattr(limits, "MOVE_ROWS_MAX", 5)
    monkeypatch.setattr(limits, "STEPS_PER_ENTRY_MAX", 4)
    move(a, b)
    assert b.machine.has_backlog
    assert [b.claim().detail for _ in names] == names


def test_floors_of_a_restore_reach_a_group_that_was_added_later(a, b) -> None:
    floor = STAMP_MIN + 9 << TOKENS_PER_SECOND_BITS
    a.machine._lock_table.restore_guards = Restored(0, floor, 5000)
    move(a, b)
    assert b.one.mark(NAME, MarkKind.GATE, floor - 1).status == Status.BUSY
    assert b.one.mark(NAME, MarkKind.WINDOW, 5000).status == Status.BUSY


def test_request_ids_move_and_expire_on_time(a, b) -> None:
    offer = {"lease": MarkKind.OFFER, "options": Options(request=REQUEST)}
    a.one.op(Kind.MARK, NAME, **offer)
    a.one.op(Kind.WITHDRAW, NAME)
    a.one.release(NAME, a.one.acquire(NAME, request=REQUEST).token)
    a.pass_time(1000)
    b.pass_time(limits.CLIENT_IDLE_MS - 1)
    move(a, b)
    b.pass_time(1)  # The target forgets the tenant's last client.
    client = b.client()
    assert client.op(Kind.MARK, NAME, **offer).status == Status.OK
    assert not client.view(NAME).marks
    b.pass_time(limits.REQUEST_ID_MS - 1002)
    assert client.acquire(NAME, request=REQUEST).status == Status.NOT_HELD
    b.pass_time(1)
    assert client.acquire(NAME, request=REQUEST).status == Status.OK


@pytest.mark.parametrize("share", [(), (QuotaShare(1, DELETED_VERSION, 0, 0, 0),)], ids=["unknown", "deleted"])
def test_import_for_a_tenant_without_a_share_gives_it_none(a, share) -> None:
    target = Cluster(LockMachine(replace(GENESIS, slots=(), quota_shares=share)))
    a.one.mark(NAME, MarkKind.GATE)
    a.export()
    target.entry(request(a.machine.exported))
    assert (target.machine.share_of(1)[0], target.machine.usage_of(1)[0]) == (0, 0 if share else 1)


def test_history_stays_readable_in_the_source(a, b) -> None:
    token = a.one.acquire(NAME).token
    a.one.release(NAME, token)
    move(a, b)
    assert a.one.look(Kind.GET, NAME).status == Status.MOVED
    assert [hold[0] for hold in a.one.look(Kind.HISTORY, NAME).detail or ()] == [token]


def test_watchers_see_marks_arrive_and_never_see_them_leave(a, b) -> None:
    a.one.mark(NAME, MarkKind.GATE, 5)
    token = a.one.acquire("{u}").token
    watches = [Watches(1, group.machine) for group in (a, b)]
    for each in watches:
        each.on_request("router", 1, WatchRequest("{", True, True, 1), 1)
        each.take_notices(1, bool)
    a.export(1)
    b.step(a.machine.exported)
    assert [
        [view.name for notice in each.take_notices(1, bool) for view in notice.watched.views] for each in watches
    ] == [
        [],
        [NAME],
    ]
    a.one.release("{u}", token)
    a.export(2, (OTHER,))
    assert [(notice.watched.left, notice.watched.views) for notice in watches[0].take_notices(1, bool)] == [
        (["{u}"], [])
    ]


@pytest.mark.parametrize("is_key", [False, True])
def test_prefix_watchers_learn_that_a_mark_or_a_redis_key_has_left(a, is_key) -> None:
    if is_key:
        create(a.one, name=NAME)
    else:
        a.one.mark(NAME, MarkKind.GATE, 5)
    watches = Watches(1, a.machine)
    watches.on_request("router", 1, WatchRequest("{", True, True, 1), 1)
    watches.take_notices(1, bool)
    a.export(1)
    assert [notice.watched.left for notice in watches.take_notices(1, bool)] == [[NAME]]


# Size.


def fill(group: Group, tag: str, count: int, length: int = 0) -> None:
    group.one.batch([Op(Kind.MARK, name=f"{tag}{at}".ljust(length, "x"), ttl=0) for at in range(count)])


def test_whole_import_fits_in_a_group_request_however_many_tenants_have_counters(a) -> None:
    for number in range(4, limits.TENANTS_MAX):
        a.machine._lock_table.tenant(number).last_token = limits.TOKEN_MAX
    fill(a, "{t}", 1990, 512)
    assert a.export().stayed == {SLOT: "too_large"}
    a.one.batch([Op(Kind.UNMARK, name=f"{{t}}{at}".ljust(512, "x")) for at in range(300)])
    assert a.export(2).slots == (SLOT,)
    assert 0.95 * limits.MOVE_BYTES_MAX < len(request(a.machine.exported)) < limits.GROUP_REQUEST_BYTES_MAX


@pytest.mark.parametrize(("limit", "value"), [("MOVE_BYTES_MAX", 1500), ("MOVE_ROWS_MAX", 19)])
def test_slot_that_does_not_fit_beside_others_moves_next_time(a, monkeypatch, limit, value) -> None:
    monkeypatch.setattr(limits, limit, value)
    fill(a, "{t}", 10, 100)
    fill(a, "{u}", 10, 100)
    assert a.export(1, (SLOT, OTHER, 0)) == MoveResult(1, (SLOT, 0), {1: 10}, {OTHER: "no_room"})
    assert a.export(2, (SLOT, OTHER)).slots == (OTHER,)


@pytest.mark.parametrize(("count", "stayed"), [(10, {}), (11, {SLOT: "too_large"})])
def test_single_slot_may_exceed_the_rows_of_a_move_but_not_those_of_a_slot(a, monkeypatch, count, stayed) -> None:
    monkeypatch.setattr(limits, "MOVE_ROWS_MAX", 2)
    monkeypatch.setattr(limits, "MOVE_SLOT_ROWS_MAX", 10)
    fill(a, "{t}", count)
    assert a.export().stayed == stayed


def test_each_mark_of_a_name_counts_as_a_row(a, monkeypatch) -> None:
    monkeypatch.setattr(limits, "MOVE_SLOT_ROWS_MAX", 2)
    for kind in MarkKind:
        a.one.mark(NAME, kind)
    assert a.export().stayed == {SLOT: "too_large"}


def test_request_ids_keep_a_slot_only_until_they_expire(a, monkeypatch) -> None:
    monkeypatch.setattr(limits, "MOVE_SLOT_ROWS_MAX", 2)
    a.one.acquire("{u}", ttl=2 * limits.REQUEST_ID_MS)  # The client stays, and with it the expired records.
    for at in range(3 * limits.MOVE_REQUEST_IDS_PER_ROW):
        a.one.release(NAME, a.one.acquire(NAME, request=bytes([at]) * 16).token)
    assert a.export(1).stayed == {SLOT: "too_large"}
    a.pass_time(limits.REQUEST_ID_MS)
    assert a.machine._lock_table.request_index[SLOT]
    assert a.export(2).slots == (SLOT,)


def test_snapshot_in_progress_shows_the_state_before_the_export_and_the_import(a, b) -> None:
    a.one.mark(NAME, MarkKind.OFFER)
    for group in (a, b):
        rows, chunks = group.machine.rows_digest(), group.machine.export()
        first = next(chunks)
        group.step(a.machine.exported or ExportSlots(1, (SLOT,)))
        copy = LockMachine(GENESIS)
        copy.restore([first, *chunks])
        assert copy.rows_digest() == rows
        copy.apply(*group.log[-1])
        assert (copy.digest, copy.rows_digest()) == (group.machine.digest, group.machine.rows_digest())


# Claims.


@pytest.mark.parametrize("options", [None, Options(cursor=NAME)], ids=["tag", "names"])
def test_claim_for_another_group_is_sent_on_only_if_it_follows_the_table(b, options) -> None:
    tokens = (FOLLOWS_SLOT_TABLE, FOLLOWS_SLOT_TABLE_NOT_SDK_HELD, SDK_HELD)
    statuses = [b.claim(token=token, wait=5000, options=options).status for token in tokens]
    assert statuses == [Status.MOVED, Status.MOVED, Status.INVALID]


@pytest.mark.parametrize(
    ("token", "is_revoked"), [(FOLLOWS_SLOT_TABLE, True), (FOLLOWS_SLOT_TABLE_NOT_SDK_HELD, False)]
)
def test_claim_that_follows_the_table_says_whether_an_sdk_relies_on_it(a, token, is_revoked) -> None:
    held = a.claim(token=token, options=Options(cursor=NAME)).token
    a.one.release(NAME, held)
    assert a.one.check(NAME, held) == is_revoked


def test_old_claimer_stops_moves_until_the_group_has_forgotten_it(a) -> None:
    a.two.caller = "key7 10.0.0.1"
    a.claim(token=SDK_HELD)
    a.restart()
    assert a.machine.move_status().old_claims == ((1, "key7"),)
    a.step(PauseSlots(1, (OTHER,), 250))
    assert a.one.acquire("{u}").status == Status.OK
    assert a.export(1).stayed == {SLOT: "old_claims"}
    a.pass_time(limits.CLIENT_IDLE_MS)
    assert a.export(2).slots == (SLOT,)


def test_claim_that_waits_during_the_upgrade_counts_as_old_until_its_client_claims_again() -> None:
    group = Group(level=COORDINATING_LEVEL)
    group.claim(wait=5000)
    group.control(level=HARDENED_LEVEL)
    assert group.export(1).stayed == {SLOT: "old_claims"}
    group.claim()
    assert group.export(2).slots == (SLOT,)


def test_old_claims_are_cancelled_once_after_a_move_that_overrides_them(a, monkeypatch) -> None:
    monkeypatch.setattr(limits, "STEPS_PER_ENTRY_MAX", 10)
    a.two.batch([Op(Kind.CLAIM, name="q/", token=SDK_HELD, wait=5000) for _ in range(150)])
    a.claim(a.one, "q/", wait=5000)
    assert a.export(1, end_old_claims=True).slots == (SLOT,)
    assert (a.machine.move_status().claims_to_end, a.events) == (1, [])
    a.step(EndOldClaims(1))
    assert len(a.events) == 100
    a.restart()
    a.claim(prefix="q/", token=SDK_HELD, wait=5000)
    assert a.step(EndOldClaims(1)) == Status.STALE
    a.pass_time(0)
    assert [(event.client, event.reason) for event in a.events] == [(a.two.number, Reason.CANCELLED)] * 150
    assert a.machine.usage_of(1)[1] == 2
    invariants.check_rows(a.machine)


# The keys of Redis clients.


def test_keys_move_with_their_value_token_revocation_quota_and_remaining_time(a, b) -> None:
    forever = create(a.one, NAME, b"x", FOREVER, key_type=KeyType.SORTED_SET).token
    timed = create(a.one, "{t}/b", ttl=5000).token
    create(a.one, "{t}/c", ttl=3000)
    a.one.op(Kind.FORCE, "{t}/c")
    a.pass_time(1000)
    b.pass_time(70_000)
    a.step(PauseSlots(1, (SLOT,), 250))
    assert (a.machine.move_status().busy, a.two.acquire("{t}/d").status) == (0, Status.MOVED)
    move(a, b)
    assert create(a.one, "{t}/d").status == delete(a.one, NAME).status == Status.MOVED
    assert (a.machine.usage_of(1)[0], b.machine.usage_of(1)[0], b.machine.share_of(1)[0]) == (0, 3, PLENTY + 3)
    assert a.one.look(Kind.HISTORY, NAME).detail == []
    assert state(b.one, NAME) == KeyView(KeyType.SORTED_SET, b"x", FOREVER, FOREVER, forever)
    assert state(b.one, "{t}/b") == KeyView(KeyType.STRING, b"v", 4000, 74_000, timed)
    assert state(b.one, "{t}/c") == KeyView(KeyType.FOREIGN, b"", 2000)
    assert update(b.one, "{t}/b", ttl=2000, was=b"v").token == timed
    b.pass_time(2000)
    assert create(b.one, "{t}/b").token > timed
    assert create(b.one, "{t}/c").status == Status.OK


def test_largest_sorted_set_moves_with_all_its_quota(a, b) -> None:
    value = bytes(limits.SORTED_SET_BYTES_MAX)
    create(a.one, NAME, value, key_type=KeyType.SORTED_SET)
    move(a, b)
    assert (a.machine.usage_of(1)[0], b.machine.usage_of(1)[0], b.machine.share_of(1)[0]) == (0, 16, PLENTY + 16)
    assert state(b.one, NAME).value == value


@pytest.mark.parametrize("is_claim", [False, True])
def test_waiter_behind_a_key_pins_the_slot(a, is_claim) -> None:
    create(a.one, NAME)
    waiter = a.claim(wait=1000, options=Options(cursor=NAME)) if is_claim else a.two.acquire(NAME, wait=1000)
    assert waiter.status == Status.QUEUED
    assert a.export().stayed == {SLOT: "pinned"}


def test_keys_count_towards_the_size_of_a_move(a, monkeypatch) -> None:
    monkeypatch.setattr(limits, "MOVE_BYTES_MAX", 1000)
    create(a.one, NAME, bytes(1000))
    assert a.export().stayed == {SLOT: "too_large"}


@pytest.mark.parametrize(("level", "window_ms"), [(BILLING_LEVEL, 0), (NEWEST, 7000)])
def test_job_moves_with_the_window_of_its_run_if_the_target_is_at_level_11(a, level, window_ms) -> None:
    token, target = a.one.acquire(NAME).token, Group(group=2, slots=(), level=level)
    a.one.mark(NAME, MarkKind.WINDOW, 7000)
    a.one.release(NAME, token)
    move(a, target)
    (job,) = convert(target.one.look(Kind.JOBS).detail, JobPage).jobs
    assert (job.outcome, job.window_ms) == (RunOutcome.ENDED, window_ms)
