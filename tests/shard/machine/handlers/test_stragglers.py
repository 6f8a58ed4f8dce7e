"""Slots move between lock machines without their busy names, which follow when they are free."""

from __future__ import annotations

from itertools import count
from zlib import crc32

import pytest
from msgspec.structs import replace

from holdfast_common.protocol import limits
from holdfast_common.protocol.batches import pause_request
from holdfast_common.protocol.frames import (
    FOLLOWS_SLOT_TABLE,
    FROM_OWNER,
    SDK_HELD,
    EventKind,
    Kind,
    MarkKind,
    Options,
    Reason,
    Status,
)
from holdfast_common.protocol.levels import SPLIT_SLOTS_LEVEL
from holdfast_common.protocol.limits import SLOTS
from holdfast_common.protocol.names import hash_of, slot_of
from holdfast_common.protocol.redirects import REDIRECT_BYTES, SLOT_OWNER, redirects_in
from holdfast_common.protocol.redis_keys import FOREVER
from holdfast_shard.machine import LockMachine
from holdfast_shard.machine.handlers.backlog import CLAIMS_PER_TASK
from holdfast_shard.machine.move_records import (
    ExportNames,
    ExportSlots,
    ImportNames,
    ImportSlots,
    MovedMark,
    MoveResult,
    PauseNames,
    PauseSlots,
    ReadySlots,
    decode_import,
)
from holdfast_shard.machine.moves import search
from holdfast_shard.machine.table.ownership import key_of
from holdfast_shard.machine.table.work import GRANT_TO_CLAIM
from tests.shard.machine import invariants
from tests.shard.machine.driver import GENESIS, Answer, Op, frame, section
from tests.shard.machine.key_driver import create, state
from tests.shard.machine.move_driver import NAME, SLOT, Group, neighbours, request

FREE, THIRD = neighbours(NAME, 2)
KEY = key_of(1, NAME)
REQUEST = b"r" * 16
GATE, OFFER = MarkKind.GATE, MarkKind.OFFER
LONG_MS = 3_600_000


class Pool:
    """Three groups. The first has all slots but 0 and 1, which belong to the other two."""

    def __init__(self) -> None:
        self.groups = [Group(slots=tuple(range(2, SLOTS))), Group(group=2, slots=(0,)), Group(group=3, slots=(1,))]
        self.numbers = count(1)

    def export(self, source: int, target: int, slots=(SLOT,)) -> MoveResult:
        group = self.groups[source - 1]
        assert group.step(ExportNames(next(self.numbers), slots, source, target)) == Status.OK
        return group.machine.move_status().last

    def move(self, source: int, target: int, slots=(SLOT,)) -> MoveResult:
        """Make a move, restart both groups from snapshots, and check that each name has one owner."""
        result, pair = self.export(source, target, slots), (self.groups[source - 1], self.groups[target - 1])
        assert pair[1].step(pair[0].machine.exported) == Status.OK
        for group in pair:
            digest = group.machine.rows_digest()
            group.restart()
            assert group.machine.rows_digest() == digest
            invariants.check_rows(group.machine)
        assert all(len(self.owners(name)) == 1 for name in (NAME, FREE, THIRD))
        return result

    def owners(self, name: str, tenant: int = 1) -> list[int]:
        slot = slot_of(tenant, name)
        return [at for at, group in enumerate(self.groups, 1) if group.machine.has_name(tenant, slot, name)]


@pytest.fixture
def pool() -> Pool:
    return Pool()


@pytest.fixture
def a(pool) -> Group:
    return pool.groups[0]


@pytest.fixture
def b(pool) -> Group:
    return pool.groups[1]


def redirected(answer: Answer) -> list[int]:
    assert answer.status == Status.MOVED
    return [group for _, group in redirects_in(answer.detail)]


# What stays and what goes.


def _delay(a: Group) -> None:
    a.one.acquire(NAME, ttl=100, lock_delay_ms=1000)
    a.pass_time(100)


def _awaited_key(a: Group) -> None:
    create(a.one, NAME, ttl=1000)
    a.claim(prefix="", wait=1000, options=Options(cursor=NAME))


@pytest.mark.parametrize(
    "occupy",
    [
        pytest.param(lambda a: a.one.acquire(NAME), id="hold"),
        pytest.param(lambda a: a.one.op(Kind.ACQUIRE, NAME, token=SDK_HELD + 8), id="delegated"),
        pytest.param(lambda a: a.one.cache(NAME), id="cache"),
        pytest.param(_delay, id="delay"),
        pytest.param(_awaited_key, id="awaited key"),
    ],
)
def test_busy_name_stays_with_its_tag_and_follows_when_it_is_quiet(pool, a, occupy) -> None:
    occupy(a)
    assert pool.move(1, 2).slots == (SLOT,)
    assert [pool.owners(name) for name in (NAME, "{t}/b", FREE)] == [[1], [1], [2]]
    assert (pool.move(1, 2).stayed, a.machine.counts()["stragglers"]) == ({SLOT: "pinned"}, 1)
    a.pass_time(200_000)
    assert (pool.move(1, 2).slots, pool.owners(NAME), a.machine.counts()["stragglers"]) == ((SLOT,), [2], 0)


def test_straggler_keeps_its_holder_and_its_queue(pool, a, b) -> None:
    token = a.one.acquire(NAME).token
    pool.move(1, 2)
    answer = b.one.acquire(NAME)
    assert (answer.status, redirects_in(answer.detail)) == (Status.MOVED, [(hash_of(1, NAME), 1)])
    assert (a.two.acquire(NAME, wait=5000).status, a.one.check(NAME, token)) == (Status.QUEUED, True)
    a.one.release(NAME, token)
    assert a.granted() == [NAME]
    assert (redirected(a.one.acquire(FREE)), b.one.acquire(FREE).status) == ([SLOT_OWNER], Status.OK)


def test_reads_and_claims_of_a_straggler_are_redirected(pool, a, b) -> None:
    a.one.acquire(NAME)
    pool.move(1, 2)
    answers = [
        *(b.one.look(kind, NAME) for kind in (Kind.GET, Kind.CHECK, Kind.WAITERS)),
        b.one.look(Kind.LIST, "{t}/", token=FROM_OWNER),
        b.claim(),
        b.claim(prefix="", options=Options(cursor=f"{FREE}\n{NAME}\n{{t}}/b")),
    ]
    assert list(map(redirected, answers)) == [[1]] * 6


def test_marks_keys_and_quota_go_or_stay_with_their_hash(pool, a, b) -> None:
    token = a.one.acquire(NAME).token
    for name in (NAME, FREE):
        a.one.mark(name, GATE, 7)
    for name in ("{t}/key", THIRD):
        create(a.one, name, ttl=FOREVER)
    assert (pool.move(1, 2).held, a.machine.counts()["held"], b.machine.counts()["held"]) == ({1: 2}, 3, 2)
    a.one.release(NAME, token)
    assert (pool.move(1, 2).held, a.machine.counts()["held"]) == ({1: 2}, 0)
    assert [b.one.mark(name, GATE, 6).status for name in (NAME, FREE)] == [Status.BUSY] * 2
    assert [state(b.one, name).remaining_ms for name in ("{t}/key", THIRD)] == [FOREVER] * 2


def test_tokens_rise_above_those_that_a_straggler_got_after_its_slot_had_left(pool, a, b) -> None:
    first = a.one.acquire(NAME).token
    pool.move(1, 2)
    a.one.release(NAME, first)
    for _ in range(5):
        a.one.release(NAME, token := a.one.acquire(NAME).token)
    pool.move(1, 2)
    assert b.one.acquire(NAME).token > token


def test_name_that_is_freed_in_the_entry_of_the_export_goes_to_the_waiting_claim_and_stays(pool, a) -> None:
    token = a.one.acquire(NAME).token
    a.claim(prefix="", wait=5000, options=Options(cursor=NAME))
    release = section(a.one.number, a.one.watermark, [Op(Kind.RELEASE, a.one.seq + 1, NAME, token=token)])
    a.entry(frame(1, release), request(ExportNames(1, (SLOT,), 1, 2)))
    assert (a.granted(), pool.owners(NAME)) == ([NAME], [1])


def test_second_move_passes_entries_on_so_that_one_redirect_suffices(pool, a, b) -> None:
    token = a.one.acquire(NAME).token
    pool.move(1, 2)
    b.one.acquire(FREE)
    pool.move(2, 3)
    c = pool.groups[2]
    assert [redirected(c.one.acquire(name)) for name in (NAME, FREE)] == [[1], [2]]
    assert redirected(b.one.acquire(NAME)) == [SLOT_OWNER]
    a.one.release(NAME, token)
    pool.move(1, 3)
    assert (c.one.acquire(NAME).status, redirected(c.one.acquire(FREE))) == (Status.OK, [2])


def test_straggler_becomes_an_ordinary_name_when_its_slot_returns(pool, a, b) -> None:
    token = a.one.acquire(NAME).token
    pool.move(1, 2)
    b.one.acquire(FREE)
    pool.move(2, 1)
    assert (a.one.check(NAME, token), a.machine.counts()["stragglers"]) == (True, 0)
    assert redirected(a.one.acquire(FREE)) == [2]


@pytest.mark.parametrize("is_in_last_slot", [False, True])
def test_group_with_stragglers_keeps_one_slot(is_in_last_slot) -> None:
    group = Group(slots=(SLOT, 5))
    token = group.one.acquire(NAME).token
    slots = (5, SLOT) if is_in_last_slot else (SLOT, 5)
    for number in (1, 2):
        group.step(ExportNames(number, slots, 1, 2))
        assert (group.machine.counts()["slots"], group.machine.owns(slots[-1])) == (1, True)
    group.one.release(NAME, token)
    for number in (3, 4):
        group.step(ExportNames(number, slots, 1, 2))
    assert (group.machine.counts()["slots"], group.machine.counts()["stragglers"]) == (0, 0)


def test_export_keeps_no_name_of_another_group_for_a_task_that_is_left_over(pool, a, b) -> None:
    a.one.acquire(FREE)
    pool.move(1, 2)
    b.one.acquire(NAME)
    a.machine._lock_table.work_budget.defer(1, (GRANT_TO_CLAIM, SLOT, NAME))
    pool.export(1, 2)
    assert pool.owners(NAME) == [2]


def test_deferred_grant_to_a_claim_keeps_its_name(pool, a) -> None:
    a.machine._lock_table.work_budget.defer(1, (GRANT_TO_CLAIM, SLOT, NAME))
    pool.move(1, 2)
    assert pool.owners(NAME) == [1]


@pytest.mark.parametrize(
    "change",
    [
        pytest.param({"slots": (SLOT, 7)}, id="slot without entries"),
        pytest.param({"followers": {}, "left_behind": {SLOT: {key_of(1, FREE): 1}}}, id="new entry in an owned slot"),
        pytest.param({"followers": {SLOT: [KEY, key_of(1, FREE)]}}, id="follower that is here"),
        pytest.param({"source": 3}, id="follower from another group"),
        pytest.param({"rows": (MovedMark(1, SLOT, FREE, 0, 1, 0),)}, id="row of a name that is here"),
        pytest.param({"slots": (7,), "followers": {7: []}}, id="followers of a foreign slot"),
    ],
)
def test_import_into_an_owned_slot_may_only_remove_entries(pool, a, b, change) -> None:
    a.one.acquire(NAME)
    pool.move(1, 2)
    step, digest = ImportNames(2, (SLOT,), (), source=1, target=2, followers={SLOT: [KEY]}), b.machine.rows_digest()
    assert (b.step(replace(step, **change)), b.machine.rows_digest()) == (Status.INVALID, digest)
    assert b.step(step) == Status.OK


def test_import_of_a_slot_takes_no_straggler_from_its_target(pool, a) -> None:
    a.one.acquire(NAME)
    pool.move(1, 2)
    step = ImportNames(2, (SLOT,), (), source=2, target=1, left_behind={SLOT: {KEY: 3}})
    assert (a.step(step), pool.owners(NAME)) == (Status.INVALID, [1])


# Levels and kinds of move.


@pytest.mark.parametrize("step", [PauseNames(1, (SLOT,), 250), ExportNames(1, (SLOT,), 1, 2), ImportNames(1, (), ())])
def test_splitting_steps_need_their_level(step) -> None:
    group = Group(level=SPLIT_SLOTS_LEVEL - 1)
    assert group.step(step) == Status.INVALID
    group.control(SPLIT_SLOTS_LEVEL)
    assert group.step(step) == Status.OK


@pytest.mark.parametrize("step", [PauseSlots(2, (SLOT,), 250), ExportSlots(2, (SLOT,)), ImportSlots(2, (SLOT,), ())])
def test_groups_with_stragglers_refuse_the_steps_for_whole_slots(pool, a, b, step) -> None:
    a.one.acquire(NAME)
    pool.move(1, 2)
    assert [a.step(step), b.step(step), pool.owners(NAME)] == [Status.INVALID, Status.INVALID, [1]]


def test_late_steps_change_nothing(pool, a, b) -> None:
    token = a.one.acquire(NAME).token
    pool.move(1, 2)
    first = a.machine.exported
    a.one.release(NAME, token)
    pool.move(1, 2)
    late = [a.step(PauseNames(2, (SLOT,), 250)), a.step(ExportNames(2, (7,), 1, 2)), b.step(first)]
    assert (late, pool.owners(NAME)) == ([Status.STALE] * 3, [2])


# Tenants.


def twin_of(name: str) -> str:
    """Return a name with the same hash for tenant 2. A CRC's start value acts like a change of the first bytes."""
    twin = chr(ord(name[0]) ^ 1 ^ 2) + name[1:]
    assert crc32(twin.encode(), 2) == hash_of(1, name)
    return twin


def test_tenants_with_one_hash_are_paused_and_redirected_apart(pool, a, b) -> None:
    twin, other = twin_of(FREE), a.client(2)
    a.one.acquire(FREE)
    a.step(PauseNames(1, (SLOT,), 250))
    assert other.release(twin, other.acquire(twin).token).status == Status.OK
    pool.move(1, 2)
    assert (pool.owners(FREE), b.client(2).acquire(twin).status) == ([1], Status.OK)


# The pause.


def test_pause_postpones_only_the_acquires_of_busy_hashes_without_a_long_hold(pool, a) -> None:
    a.one.shared(THIRD)
    a.pass_time(251)
    token = a.one.acquire(NAME).token
    a.step(PauseNames(1, (SLOT,), 250))
    a.restart()
    statuses = [a.two.shared(name).status for name in (NAME, "{t}/b", FREE, THIRD)]
    assert (statuses, a.machine.move_status().busy) == ([Status.MOVED, Status.MOVED, Status.OK, Status.OK], 1)
    a.one.release(NAME, token)
    assert (a.machine.move_status().busy, redirected(a.two.acquire(NAME))) == (0, [])
    pool.move(1, 2)
    assert [pool.owners(name) for name in (NAME, FREE, THIRD)] == [[2], [1], [1]]


@pytest.mark.parametrize("is_exported", [False, True])
def test_pause_ends_with_the_export_or_by_the_group_clock(pool, a, is_exported) -> None:
    a.one.shared(NAME)
    a.step(PauseNames(1, (SLOT,), 250))
    pool.export(1, 2) if is_exported else a.pass_time(250)
    assert a.two.shared(NAME).status == Status.OK


def test_pause_recalls_idle_holds_unless_their_tag_has_a_long_hold(a) -> None:
    for name in (NAME, FREE):
        a.one.op(Kind.ACQUIRE, name, token=SDK_HELD + 8)
    a.one.acquire("{t}/long")
    a.pass_time(251)
    a.step(PauseNames(1, (SLOT,), 250))
    assert [event.name for event in a.take_events(EventKind.RECALL)] == [FREE]


# The search.


def test_search_reports_free_stragglers_and_those_that_a_pause_may_free(pool, a) -> None:
    token = a.one.acquire(NAME).token
    pool.move(1, 2)
    assert a.machine.ready_slots(250) == ReadySlots([], [SLOT])
    a.pass_time(251)
    assert a.machine.ready_slots(250) == ReadySlots([], [])
    a.one.release(NAME, token)
    assert a.machine.ready_slots(250) == ReadySlots([SLOT], [])


def test_pause_of_a_last_slot_has_failed_if_another_name_has_kept_the_slot() -> None:
    group = Group(slots=(SLOT,))
    token = group.one.acquire(NAME).token
    assert group.machine.ready_slots(250) == ReadySlots([], [SLOT])
    group.step(PauseNames(1, (SLOT,), 250))
    group.one.release(NAME, token)
    token = group.one.acquire(FREE).token
    group.step(ExportNames(1, (SLOT,), 1, 2))
    assert group.machine.ready_slots(250) == ReadySlots([], [])
    group.one.release(FREE, token)
    assert group.machine.ready_slots(250) == ReadySlots([SLOT], [])


def test_search_reads_a_bounded_part_in_turn_but_finds_a_freed_straggler_at_once(pool, a, monkeypatch) -> None:
    monkeypatch.setattr(search, "SEARCH_ROWS", 4)
    names = sorted((f"name-{number}" for number in range(12)), key=lambda name: slot_of(1, name))
    tokens, slots = [a.one.acquire(name).token for name in names], [slot_of(1, name) for name in names]
    pool.move(1, 2, tuple(slots))
    assert [a.machine.ready_slots(250).after_pause for _ in range(7)] == [
        slots[at % 12 :][:2] for at in range(0, 14, 2)
    ]
    a.one.release(names[-1], tokens[-1])
    assert a.machine.ready_slots(250).now == slots[-1:]


# Claims.


def ended(group: Group) -> list[int]:
    return [event.reason for event in group.take_events(EventKind.ENDED)]


@pytest.mark.parametrize("follows_later", [False, True])
def test_waiting_claim_does_not_keep_its_tag_and_ends_when_the_tag_leaves(pool, a, b, follows_later) -> None:
    assert [a.claim(prefix=prefix, wait=LONG_MS).status for prefix in ("{t}/", "{u}/", "jobs/")] == [Status.QUEUED] * 3
    if follows_later:
        token = a.one.acquire(NAME).token
        pool.move(1, 2)
        assert ended(a) == []
        a.one.release(NAME, token)
    pool.move(1, 2)
    assert (ended(a), a.machine.counts()["waiters"], redirected(a.claim())) == ([Reason.EXPIRED], 2, [SLOT_OWNER])
    b.claim(wait=LONG_MS)
    b.one.mark(NAME, OFFER)
    assert b.granted() == [NAME]


def test_many_claims_under_a_tag_end_over_several_entries(pool, a, monkeypatch) -> None:
    claims = [Op(Kind.CLAIM, name="{t}/", token=FOLLOWS_SLOT_TABLE, wait=LONG_MS) for _ in range(3 * CLAIMS_PER_TASK)]
    a.one.batch(claims)
    monkeypatch.setattr(limits, "STEPS_PER_ENTRY_MAX", 20)
    pool.export(1, 2)
    assert len(ended(a)) == CLAIMS_PER_TASK
    a.restart()
    a.pass_time(0)
    assert (len(ended(a)), a.machine.counts()["waiters"]) == (2 * CLAIMS_PER_TASK, 0)
    invariants.check_rows(a.machine)


# Repeated requests.


def test_copy_of_a_redirected_break_is_not_carried_out_when_the_name_has_arrived(pool, a, b) -> None:
    a.one.acquire(NAME)
    pool.move(1, 2)
    force = Op(Kind.FORCE, 1, NAME, options=Options(now=True))
    assert redirected(b.one.run([force])[0]) == [1]
    a.two.op(Kind.FORCE, NAME, options=force.options)
    pool.move(1, 2)
    token = b.two.acquire(NAME).token
    assert (redirected(b.one.run([force])[0]), b.two.check(NAME, token)) == ([1], True)


@pytest.mark.parametrize("is_packed", [False, True])
def test_redirects_of_a_stored_response_count_by_their_bytes(b, is_packed) -> None:
    names = [f"name-{number}" for number in range(250)]
    claim = Op(Kind.CLAIM, 1, token=FOLLOWS_SLOT_TABLE, options=Options(cursor="\n".join(names)))
    ops = [claim, Op(Kind.KEEPALIVE, 2, lease=1)]
    if is_packed:
        b.entry(pause_request([1], restricted=[1]), frame(1, section(b.one.number, 1, ops), caller="key 10.0.0.1"))
    assert len(redirected(b.one.run(ops)[0])) == len(names)
    size = b.machine.record_bytes_of(1)
    b.restart()
    assert len(names) * REDIRECT_BYTES < size == b.machine.record_bytes_of(1) < 2 * len(names) * REDIRECT_BYTES
    b.one.run([], watermark=3)
    assert b.machine.record_bytes_of(1) == 0


def test_request_ids_are_recognized_wherever_their_names_are(pool, a, b) -> None:
    for name in (NAME, FREE):
        a.one.release(name, a.one.acquire(name, request=REQUEST).token)
    token = a.one.acquire(NAME, request=b"q" * 16).token
    pool.move(1, 2)
    assert [a.two.acquire(NAME, request=REQUEST).status, b.two.acquire(FREE, request=REQUEST).status] == [
        Status.NOT_HELD
    ] * 2
    a.one.release(NAME, token)
    pool.move(2, 3)
    pool.move(1, 3)
    client = pool.groups[2].one
    assert [client.acquire(NAME, request=request).status for request in (REQUEST, b"q" * 16)] == [Status.NOT_HELD] * 2


def test_record_that_returns_unchanged_does_not_undo_what_its_request_has_done_since(pool, a, b) -> None:
    token = a.one.acquire(NAME, steal=True, request=REQUEST).token
    pool.move(1, 2)
    a.one.release(NAME, token)
    b.pass_time(1)
    pool.move(2, 1)
    assert a.two.acquire(NAME, steal=True, request=REQUEST).status == Status.NOT_HELD


def test_copy_of_a_record_from_below_level_11_does_not_undo_what_its_request_has_done_since(pool) -> None:
    """Such a record does not tell its name, so a copy leaves with the slot although its name stays."""
    a = pool.groups[0] = Group(slots=tuple(range(2, SLOTS)), level=SPLIT_SLOTS_LEVEL - 1)
    token = a.one.acquire(NAME, steal=True, request=REQUEST).token
    a.control(SPLIT_SLOTS_LEVEL)
    pool.move(1, 2)
    a.one.release(NAME, token)
    pool.groups[1].pass_time(1)
    pool.move(2, 1)
    assert a.two.acquire(NAME, steal=True, request=REQUEST).status == Status.NOT_HELD


def test_records_of_a_name_that_stays_do_not_displace_those_of_the_target(pool, a, b, monkeypatch) -> None:
    monkeypatch.setattr(limits, "REQUEST_IDS_MAX", 4)
    a.one.release(FREE, a.one.acquire(FREE, request=REQUEST).token)
    pool.move(1, 2)
    pool.move(2, 1)
    for number in range(3):
        a.one.release(NAME, a.one.acquire(NAME, request=bytes([number]) * 16).token)
    a.one.acquire(NAME)
    pool.move(1, 2)
    for number in range(3):
        b.one.release(FREE, b.one.acquire(FREE, request=bytes([10 + number]) * 16).token)
    assert b.two.acquire(FREE, request=REQUEST).status == Status.NOT_HELD


# Size.


def entries(slot: int, number: int) -> dict[int, int]:
    return {1 << 32 | at * SLOTS + slot: 3 for at in range(number)}


@pytest.mark.parametrize(("limit", "value"), [("MOVE_ROWS_MAX", 400), ("MOVE_BYTES_MAX", 15_000)])
def test_entries_that_are_passed_on_count_towards_the_size_of_a_move(b, monkeypatch, limit, value) -> None:
    b.step(ImportNames(1, (7, 8), (), source=1, target=2, left_behind={slot: entries(slot, 1000) for slot in (7, 8)}))
    monkeypatch.setattr(limits, limit, value)
    b.step(ExportNames(2, (7, 8), 2, 1))
    assert b.machine.move_status().last == MoveResult(2, (7,), {}, {8: "no_room"})
    assert decode_import(b.machine.exported).left_behind == {7: entries(7, 1000)}
    assert len(b.machine.exported) <= limits.MOVE_BYTES_MAX


def test_held_names_count_towards_the_rows_of_a_move(pool, a, monkeypatch) -> None:
    monkeypatch.setattr(limits, "MOVE_ROWS_MAX", 10)
    a.one.batch([Op(Kind.ACQUIRE, name=f"{tag}{at}") for tag in ("{t}", "{u}") for at in range(6)])
    assert pool.move(1, 2, (SLOT, slot_of(1, "{u}"))).stayed == {slot_of(1, "{u}"): "no_room"}


def test_snapshot_in_progress_shows_the_stragglers_and_the_pause_of_its_start(pool, a) -> None:
    token = a.one.acquire(NAME).token
    a.one.acquire(FREE)
    pool.move(1, 2)
    a.step(PauseNames(2, (SLOT,), 250))
    digest, chunks = a.machine.rows_digest(), a.machine.export()
    first = next(chunks)
    a.one.release(NAME, token)
    pool.export(1, 2)
    restored = LockMachine(GENESIS)
    restored.restore([first, *chunks])
    assert (restored.rows_digest(), restored.counts()["stragglers"]) == (digest, 2)
