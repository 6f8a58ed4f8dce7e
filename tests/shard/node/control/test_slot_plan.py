"""The controller's choice of moves, and of the steps of the open move."""

from __future__ import annotations

from collections import Counter

import pytest
from msgspec.structs import replace

from holdfast_common.protocol.layout import GroupLayout, Layout
from holdfast_common.protocol.levels import SPLIT_SLOTS_LEVEL
from holdfast_common.protocol.limits import MOVE_SLOTS_MAX, SLOTS
from holdfast_common.protocol.messages import PoolRecord, SlotTable
from holdfast_shard.formation import pack_slots, place_slots
from holdfast_shard.machine.meta_state.slot_moves import Move, MoveEnd, SplittingMove
from holdfast_shard.machine.move_records import (
    ExportNames,
    ExportSlots,
    MoveResult,
    MoveStatus,
    PauseNames,
    PauseSlots,
    ReadySlots,
)
from holdfast_shard.node.control.slot_plan import RING_GROUPS_MAX, SlotPlan, next_step

TWO = tuple(place_slots([1, 2]))


def layout_of(wanted, groups, **settings):
    rows = tuple(GroupLayout(group, (1,)) for group in range(groups + 1))
    return Layout(1, 1, (), rows, wanted_groups=wanted, **settings)


def plan_of(wanted, owners=TWO, *, splits=False, statuses=None, stayed=None, ready=None, unsupplied=(), **settings):
    groups = range(1, max(wanted, *owners) + 1)
    statuses = dict.fromkeys(groups, MoveStatus(level=SPLIT_SLOTS_LEVEL)) | (statuses or {})
    reached = {group: status for group, status in statuses.items() if status is not None}
    layout = layout_of(wanted, len(groups), **settings)
    pool = PoolRecord(0, "default", tuple(groups), SlotTable(1, pack_slots(owners), splits))
    stuck = {(owners[slot], slot): why for slot, why in (stayed or {}).items()}
    return SlotPlan(layout, pool, reached, stuck, ready or {}, lambda group: group not in unsupplied)


def settle(wanted, owners=TWO, **options):
    """Make moves until none is possible. Return the owners, the moves, and the remaining reasons by group."""
    owners, moves = list(owners), []
    while move := (plan := plan_of(wanted, owners, **options)).choose(len(moves) + 1):
        assert 0 < len(move.slots) <= MOVE_SLOTS_MAX
        moves.append(move)
        for slot in move.slots:
            assert owners[slot] == move.source
            owners[slot] = move.target
    return owners, moves, {each.group: each.reason for each in plan.waiting()}


def test_groups_get_equal_shares_with_the_fewest_slots_and_mostly_as_the_ring_suggests():
    owners, moves, reasons = settle(8)
    assert (Counter(owners), reasons) == (dict.fromkeys(range(1, 9), 512), {})
    assert sum(len(move.slots) for move in moves) == 3072
    assert len(moves) < 110
    assert sum(map(int.__eq__, owners, place_slots(range(1, 9)))) > 0.95 * SLOTS
    owners, moves, reasons = settle(3, owners)
    assert (sorted(Counter(owners).values()), set(owners), reasons) == ([1365, 1365, 1366], {1, 2, 3}, {})
    assert {move.source for move in moves} == {4, 5, 6, 7, 8}


def test_many_groups_get_slots_without_the_ring():
    assert plan_of(RING_GROUPS_MAX + 1).choose(1).target > 2


def test_other_slots_are_taken_for_pinned_ones():
    pinned = dict.fromkeys(range(0, SLOTS, 2), "pinned")
    owners, _, reasons = settle(3, stayed=pinned)
    assert (owners.count(3), reasons) == (1365, {})
    assert all(owners[slot] == TWO[slot] for slot in pinned)


@pytest.mark.parametrize("obstacle", ["pinned", "too_large"])
def test_drain_of_whole_slots_waits_for_the_last_slot(obstacle):
    owners = [1] * (SLOTS - 40) + [2] * 40
    owners, _, reasons = settle(1, owners, stayed={SLOTS - 1: obstacle})
    assert (owners.count(2), reasons) == (1, {2: obstacle})


def test_drain_with_splits_is_settled_at_one_slot_and_moves_that_slot_only_when_it_is_ready():
    owners = [1] * (SLOTS - 1) + [2]
    plan = plan_of(1, owners, splits=True)
    assert (plan.choose(1), plan.waiting()) == (None, [])
    plan = plan_of(1, owners, splits=True, ready={2: ReadySlots([SLOTS - 1], [])})
    assert (plan.choose(1), plan.is_awaited(plan.choose(1))) == (SplittingMove(1, 2, 1, (SLOTS - 1,), False), False)


def test_move_has_the_kind_of_its_table():
    assert [type(plan_of(3, splits=splits).choose(1)) for splits in (False, True)] == [Move, SplittingMove]


@pytest.mark.parametrize("group", [1, 2])
def test_no_splitting_move_begins_while_its_source_or_target_is_below_the_level(group):
    plan = plan_of(1, splits=True, statuses={group: MoveStatus(level=SPLIT_SLOTS_LEVEL - 1)})
    assert plan.choose(1) is None
    assert any(each.group == group and "holdfast upgrade" in each.detail for each in plan.waiting())


def test_stragglers_follow_to_the_owner_after_all_slots_have_moved_and_free_ones_go_first():
    free, contended = [slot for slot in range(SLOTS) if TWO[slot] == 2][:2]
    ready = {1: ReadySlots([free], [contended])}
    assert plan_of(3, splits=True, ready=ready).choose(1).target == 3
    plan = plan_of(2, splits=True, ready=ready)
    assert (plan.choose(1), plan.waiting()) == (SplittingMove(1, 1, 2, (free,), False), [])
    assert plan_of(2, splits=True, ready={1: ReadySlots([], [contended])}).choose(1).pauses
    assert plan_of(2, splits=True, ready=ready, statuses={2: None}).choose(1) is None


def test_old_claims_keep_a_group_from_giving_up_slots_unless_they_may_be_ended():
    statuses = {2: MoveStatus(old_claims=((1, "abcdefghijkl"),))}
    plan = plan_of(1, statuses=statuses)
    assert (plan.choose(1), plan.waiting()[0].reason) == (None, "old_claims")
    assert "API key abcdefghijkl" in plan.waiting()[0].detail
    assert plan_of(1, statuses=statuses, end_old_claims=True).choose(1).source == 2


@pytest.mark.parametrize("statuses", [{1: None}, {2: None}, {2: MoveStatus(closed_ms=5)}])
def test_no_move_begins_without_both_leaders_or_in_a_closed_group(statuses):
    plan = plan_of(1, statuses=statuses)
    assert plan.choose(1) is None
    assert ("no_leader" in [each.reason for each in plan.waiting()]) == (None in statuses.values())


@pytest.mark.parametrize("options", [{"unsupplied": [4]}, {"statuses": {4: None}}])
def test_group_gets_its_first_slot_only_when_it_and_all_lower_ones_are_ready(options):
    owners, _, reasons = settle(5, **options)
    assert (set(owners), set(reasons)) == ({1, 2, 3}, {1, 2, 4})


MOVE = Move(7, 1, 2, (3, 4))
IDLE = MoveStatus(MoveResult(6, (9,)))
EXPORTED, IMPORTED = MoveStatus(MoveResult(7, (3,))), MoveStatus(MoveResult(7, (3,), {1: 5}))


@pytest.mark.parametrize(
    ("source", "target", "step"),
    [
        (IDLE, IDLE, PauseSlots(7, (3, 4), 250)),
        (replace(IDLE, paused=7, busy=1, pause_left_ms=51), IDLE, None),
        (replace(IDLE, paused=7, busy=1, pause_left_ms=50), IDLE, ExportSlots(7, (3, 4))),
        (replace(IDLE, paused=7, pause_left_ms=249), IDLE, ExportSlots(7, (3, 4))),
        (replace(IDLE, paused=7), None, ExportSlots(7, ())),
        (None, IDLE, None),
        (MoveStatus(MoveResult(7)), None, MoveEnd(7)),
        (EXPORTED, None, "import"),
        (EXPORTED, IDLE, "import"),
        (None, IMPORTED, MoveEnd(7, (3,), {1: 5})),
        (MoveStatus(MoveResult(8)), IDLE, None),
    ],
)
def test_next_step_follows_from_the_two_groups(source, target, step):
    assert next_step(MOVE, layout_of(1, 2), source, target) == step


@pytest.mark.parametrize(
    ("pauses", "source", "target", "step"),
    [
        (True, IDLE, IDLE, PauseNames(7, (3, 4), 250)),
        (True, replace(IDLE, paused=7, busy=1, pause_left_ms=51), IDLE, None),
        (True, replace(IDLE, paused=7), IDLE, ExportNames(7, (3, 4), 1, 2)),
        (False, IDLE, IDLE, ExportNames(7, (3, 4), 1, 2)),
        (False, IDLE, None, ExportNames(7, (), 1, 2)),
    ],
)
def test_splitting_move_has_its_own_steps_and_pauses_only_if_its_record_says_so(pauses, source, target, step):
    assert next_step(SplittingMove(7, 1, 2, (3, 4), pauses), layout_of(1, 2), source, target) == step
