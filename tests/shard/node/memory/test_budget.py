"""The rule by which a node pauses tenants. Sizes are in MiB, and the limit is 1,000 MiB."""

from __future__ import annotations

import pytest

from holdfast_shard.node.memory.budget import Assessment, Budget
from holdfast_shard.node.memory_gauge import Memory

MIB = 1 << 20
LIMIT = 1000


def memory(free: int, others: int = 0) -> Memory:
    return Memory(free * MIB, LIMIT * MIB, (LIMIT - free - others) * MIB)


def assess(budget: Budget, free: int, *sizes: float, others: int = 0) -> Assessment:
    """Assess the tenants 1, 2 and so on. Other programs use ``others``."""
    return budget.assess(memory(free, others), {number: int(size * MIB) for number, size in enumerate(sizes, 1)})


def grow_until_paused(budget: Budget, free: int, reusable: int, cost: float = 1) -> tuple[int, int]:
    """Grow a tenant whose counted MiB take ``cost`` each, from freed memory first. Return its size and what is free."""
    for size in range(1, 10 * LIMIT):
        left = free - max(int(size * cost) - reusable, 0)
        if assess(budget, left, size).paused:
            return size, left
    raise AssertionError("the tenant was never paused")


def test_sizes_are_needed_only_when_two_margins_or_less_are_free() -> None:
    assert Budget().assess_without_sizes(memory(401)) == Assessment(401 * MIB, 200 * MIB)
    assert Budget().assess_without_sizes(memory(400)) is None


@pytest.mark.parametrize(("limit", "resident", "margin"), [(150, 100, 32), (200, 100, 40), (16_000, 100, 100)])
def test_margin_has_room_for_the_logs_but_does_not_exceed_the_process(limit: int, resident: int, margin: int) -> None:
    assert Budget().assess(Memory(50 * MIB, limit * MIB, resident * MIB), {}).margin == margin * MIB


@pytest.mark.parametrize(
    ("free", "named", "paused"),
    [(300, [], set()), (299, [2, 3, 1], set()), (200, [2, 3, 1], set()), (199, [2, 3, 1], {2})],
)
def test_node_names_its_largest_tenants_before_it_pauses_one(free: int, named: list[int], paused: set[int]) -> None:
    assessment = assess(Budget(), free, 10, 600, 40, 1)
    assert ([tenant for tenant, _ in assessment.largest], assessment.paused) == (named, paused)


@pytest.mark.parametrize(("free", "paused"), [(190, {1}), (150, {1, 2}), (70, {1, 2, 3}), (0, {1, 2, 3})])
def test_less_room_pauses_smaller_tenants_but_never_the_smallest(free: int, paused: set[int]) -> None:
    assert assess(Budget(), free, 600, 40, 10, 1).paused == paused


def test_many_equal_tenants_are_paused_before_the_memory_is_gone() -> None:
    assert not assess(Budget(), 100, *[0.8] * 1000).paused
    assert len(assess(Budget(), 50, *[0.85] * 1000).paused) == 1000


@pytest.mark.parametrize("sizes", [(), (5, 1)])
def test_small_state_on_a_machine_that_others_fill_is_not_restricted(sizes: tuple[int, ...]) -> None:
    assessment = assess(Budget(), 90, *sizes, others=850)
    assert (assessment.largest, assessment.paused) == ((), frozenset())
    assert not assess(Budget(), 0, *sizes[1:], others=940).paused


@pytest.mark.parametrize("cost", [0.35, 1, 10])
def test_first_pause_leaves_the_margin_whatever_a_row_really_costs(cost: float) -> None:
    _, free = grow_until_paused(Budget(), 900, reusable=0, cost=cost)
    assert 190 <= free < 200


def test_pause_ends_when_the_state_shrinks_although_the_process_keeps_the_memory() -> None:
    budget = Budget()
    assert assess(budget, 190, 700).paused == {1}
    assert assess(budget, 190, 695).paused == {1}
    assert not assess(budget, 190, 690).paused
    assert not assess(budget, 190, 500).largest


def test_pause_ends_when_memory_is_added() -> None:
    budget = Budget()
    assert assess(budget, 190, 700).paused == {1}
    assert not budget.assess(Memory(690 * MIB, 1500 * MIB, 810 * MIB), {1: 700 * MIB}).paused


def test_tenant_regains_its_former_size_although_some_freed_memory_is_not_reused() -> None:
    budget = Budget()
    first_size, free = grow_until_paused(budget, 900, reusable=0)
    assess(budget, free, 0)
    for size in range(first_size * 9 // 10):
        assert not assess(budget, free - size // 20, size).paused


@pytest.mark.parametrize("reusable", [0, 700])
def test_larger_rows_that_do_not_fit_into_the_freed_memory_are_paused_in_time(reusable: int) -> None:
    budget = Budget()
    _, free = grow_until_paused(budget, 900, reusable=0, cost=0.35)
    assess(budget, free, 0)
    size, free = grow_until_paused(budget, free, reusable, cost=1.2)
    assert free > 80
    assert not assess(budget, free, size // 10).paused


def test_small_rows_can_use_the_freed_memory_again_after_larger_ones_could_not() -> None:
    budget = Budget()
    first_size, free = grow_until_paused(budget, 900, reusable=0, cost=0.35)
    assess(budget, free, 0)
    _, free = grow_until_paused(budget, free, reusable=0, cost=1.2)
    assess(budget, free, 0)
    assert grow_until_paused(budget, free, reusable=700, cost=0.35)[0] > 0.9 * first_size


def test_repeated_leaks_of_larger_rows_do_not_use_up_the_margin() -> None:
    budget, reusable = Budget(), 0
    _, free = grow_until_paused(budget, 900, reusable, cost=0.35)
    for _ in range(20):
        assess(budget, free, 0)
        _, left = grow_until_paused(budget, free, reusable, cost=1.2)
        reusable, free = reusable + free - left, left
    assert free > 80
