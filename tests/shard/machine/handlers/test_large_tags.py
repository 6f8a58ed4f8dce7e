"""Checkpoints move with their names, and a hash whose marks are too large for a move stays behind."""

from __future__ import annotations

from itertools import count

import pytest

from holdfast_common.protocol import limits
from holdfast_common.protocol.frames import CheckpointView, Kind, MarkKind, Status
from holdfast_common.protocol.levels import CHECKPOINTS_LEVEL
from holdfast_common.protocol.names import slot_of
from holdfast_shard.machine.move_records import ExportNames, ReadySlots
from holdfast_shard.machine.moves.search import READ_AGAIN_MS
from tests.shard.machine import invariants
from tests.shard.machine.checkpoint_driver import FULL, in_batches, leave_checkpoints, save, stored
from tests.shard.machine.driver import Op
from tests.shard.machine.handlers.test_stragglers import FREE, Pool
from tests.shard.machine.move_driver import NAME, SLOT, Group

TAG = "{t}"
OTHER_TAG = next(tag for number in count() if slot_of(1, tag := f"{{{number}}}") == SLOT)
NOTHING = ReadySlots([], [])
PAUSE_MS = 250


@pytest.fixture
def pool() -> Pool:
    return Pool()


@pytest.fixture
def a(pool) -> Group:
    return pool.groups[0]


@pytest.fixture
def b(pool) -> Group:
    return pool.groups[1]


@pytest.fixture
def _small_moves(monkeypatch) -> None:
    """Leave room for three full checkpoints, or for ten rows."""
    monkeypatch.setattr(limits, "MOVE_SLOT_BYTES_MAX", 4 * len(FULL))
    monkeypatch.setattr(limits, "MOVE_SLOT_ROWS_MAX", 10)


def names(tag: str, number: int) -> list[str]:
    return [f"{tag}/{at}" for at in range(number)]


def leave_gates(group: Group, number: int) -> None:
    in_batches(group.one, [Op(Kind.MARK, 0, name, MarkKind.GATE, ttl=0) for name in names(TAG, number)])


def search(group: Group) -> tuple[ReadySlots, tuple[int, ...]]:
    return group.machine.ready_slots(PAUSE_MS), group.machine.move_status().oversized


def test_checkpoint_moves_with_its_slot_or_later_with_its_straggler(pool, a, b) -> None:
    [saver] = leave_checkpoints(a.one, [FREE], b"free")
    token = a.one.acquire(NAME).token
    pool.move(1, 2)
    assert [save(group.one, NAME, token, 1, b"busy").status for group in (b, a)] == [Status.MOVED, Status.OK]
    a.one.release(NAME, token)
    pool.move(1, 2)
    assert [b.one.view(name).checkpoint for name in (FREE, NAME)] == [
        CheckpointView(b"free", saver, restored=False),
        CheckpointView(b"busy", token, restored=False),
    ]
    assert [group.machine.counts()["held"] for group in (a, b)] == [0, 2]


def test_target_below_the_level_keeps_a_checkpoint_until_its_upgrade(a) -> None:
    target = Group(group=2, slots=(0,), level=CHECKPOINTS_LEVEL - 1)
    leave_checkpoints(a.one, [NAME], b"x")
    a.export()
    assert target.step(a.machine.exported) == Status.OK
    target.one.op(Kind.UNMARK, NAME)
    target.restart()
    token = target.one.acquire(NAME).token
    assert (stored(target.one, NAME), save(target.one, NAME, token, 1, b"y").status) == (b"x", Status.INVALID)
    target.control(CHECKPOINTS_LEVEL)
    assert save(target.one, NAME, token, 1, b"y").status == Status.OK
    invariants.check_rows(target.machine)


@pytest.mark.parametrize(
    "fill",
    [
        pytest.param(lambda group: leave_checkpoints(group.one, names(TAG, 1100)), id="1,100 full checkpoints"),
        pytest.param(lambda group: leave_gates(group, 12_000), id="12,000 gates", marks=pytest.mark.long),
    ],
)
def test_oversized_tag_stays_while_its_slot_moves_and_its_tenant_is_named(pool, a, b, fill) -> None:
    fill(a)
    leave_checkpoints(a.one, [FREE])
    held = a.machine.counts()["held"]
    assert pool.move(1, 2).slots == (SLOT,)
    assert (pool.owners(NAME), stored(b.one, FREE), a.machine.counts()["held"]) == ([1], FULL, held - 1)
    assert search(a) == (NOTHING, (1,))
    assert pool.export(1, 2).stayed == {SLOT: "pinned"}
    assert save(a.one, NAME, a.one.acquire(NAME).token, 1, b"x").status == Status.OK


def test_two_tags_that_fit_only_alone_move_one_after_the_other(pool, a, b) -> None:
    leave_checkpoints(a.one, [*names(TAG, 501), *names(OTHER_TAG, 500)])
    pool.move(1, 2)
    assert (pool.owners(TAG), pool.owners(OTHER_TAG), search(a)) == ([1], [2], (ReadySlots([SLOT], []), ()))
    pool.move(1, 2)
    assert (b.machine.counts()["held"], a.machine.counts()["stragglers"]) == (1001, 0)


@pytest.mark.usefixtures("_small_moves")
@pytest.mark.parametrize("has_many_rows", [False, True])
def test_oversized_tag_follows_once_it_has_shrunk(pool, a, has_many_rows) -> None:
    leave_gates(a, 11) if has_many_rows else leave_checkpoints(a.one, names(TAG, 4))
    pool.move(1, 2)
    assert search(a) == (NOTHING, (1,))
    a.one.op(Kind.UNMARK, f"{TAG}/0")
    leave_checkpoints(a.one, names(TAG, 1), b"")
    assert search(a) == (NOTHING, (1,)), "a large slot is not read at each search"
    a.pass_time(READ_AGAIN_MS)
    assert search(a) == (ReadySlots([SLOT], []), ())
    assert (pool.move(1, 2).slots, pool.owners(TAG)) == ((SLOT,), [2])


@pytest.mark.usefixtures("_small_moves")
@pytest.mark.parametrize("held_ms", [0, 2 * PAUSE_MS])
def test_oversized_tag_in_use_is_named_and_not_paused(pool, a, held_ms) -> None:
    leave_checkpoints(a.one, names(TAG, 4))
    a.one.acquire(NAME)
    pool.move(1, 2)
    a.pass_time(held_ms)
    assert search(a) == (NOTHING, (1,))


@pytest.mark.usefixtures("_small_moves")
def test_slot_with_too_many_held_names_for_a_pause_is_neither_proposed_nor_named(pool, a) -> None:
    in_batches(a.one, [Op(Kind.ACQUIRE, 0, name) for name in names(TAG, 11)])
    pool.move(1, 2)
    assert search(a) == (NOTHING, ())


@pytest.mark.usefixtures("_small_moves")
def test_small_straggler_follows_although_an_oversized_one_stays(pool, a) -> None:
    leave_checkpoints(a.one, names(TAG, 4))
    token = a.one.acquire(FREE).token
    pool.move(1, 2)
    assert search(a) == (ReadySlots([], [SLOT]), (1,))
    a.one.release(FREE, token)
    a.pass_time(READ_AGAIN_MS)
    assert search(a)[0] == ReadySlots([SLOT], [])
    pool.move(1, 2)
    assert (pool.owners(FREE), pool.owners(TAG), search(a)) == ([2], [1], (NOTHING, (1,)))


@pytest.mark.usefixtures("_small_moves")
def test_tenant_is_no_longer_named_when_the_slot_has_returned(pool, a) -> None:
    leave_checkpoints(a.one, names(TAG, 4))
    pool.move(1, 2)
    search(a)
    pool.export(2, 1)
    assert a.step(pool.groups[1].machine.exported) == Status.OK
    assert search(a) == (NOTHING, ())


@pytest.mark.usefixtures("_small_moves")
@pytest.mark.parametrize("is_in_last_slot", [False, True])
def test_drained_group_keeps_one_slot_for_an_oversized_tag(is_in_last_slot) -> None:
    group, slots = Group(slots=(SLOT, 5)), (5, SLOT) if is_in_last_slot else (SLOT, 5)
    leave_checkpoints(group.one, names(TAG, 4))
    for number in (1, 2):
        group.step(ExportNames(number, slots, 1, 2))
        assert (group.machine.counts()["slots"], group.machine.owns(slots[-1])) == (1, True)
    assert (search(group), stored(group.one, f"{TAG}/0")) == ((NOTHING, (1,)), FULL)
    leave_checkpoints(group.one, names(TAG, 1), b"")
    for number in (3, 4):
        group.step(ExportNames(number, slots, 1, 2))
    assert (group.machine.counts()["slots"], group.machine.counts()["held"], search(group)) == (0, 0, (NOTHING, ()))
