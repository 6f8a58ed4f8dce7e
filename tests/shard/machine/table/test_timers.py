"""Timers return items when they are due, in a deterministic order, and never report the next deadline too late."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from holdfast_shard.machine.table.timers import BUCKET_MAX, NEVER, Key, Timed, Timers


class Item(Timed):
    def __init__(self, number: int, due: int) -> None:
        self.number = number
        self.due = due
        self.timer_bucket = None

    def timer_key(self) -> Key:
        return (self.due, 0, 0, self.number, 0, "")


def take(timers: Timers, clock: int) -> list[Timed]:
    return [item for _, item in timers.pop_due(clock, NEVER)]


TIMES = st.one_of(st.integers(0, 300), st.integers(0, 10_000), st.integers(0, 90_000_000))
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("add"), TIMES),
        st.tuples(st.just("extend"), TIMES),
        st.tuples(st.just("discard"), TIMES),
        st.tuples(st.just("pass"), TIMES),
        st.tuples(st.just("many"), st.integers(0, 5000)),
    ),
    max_size=60,
)


@settings(max_examples=300, deadline=None)
@given(steps=STEPS, start=st.integers(0, 10**6))
def test_items_are_taken_as_soon_as_they_are_due(steps: list[tuple[str, int]], start: int) -> None:
    clock = start
    timers = Timers()
    timed: dict[int, Item] = {}
    count = 0
    for what, number in steps:
        if what in ("add", "many"):
            for offset in range(80 if what == "many" else 1):
                count += 1
                item = timed[count] = Item(count, clock + 1 + number + offset)
                timers.add(item, item.due)
        elif timed and what == "extend":
            timed[min(timed)].due += number
        elif timed and what == "discard":
            timers.discard(timed.pop(max(timed)))
        elif what == "pass":
            clock += number
            expected = sorted(item.timer_key() for item in timed.values() if item.due <= clock)
            taken = take(timers, clock)
            assert [item.timer_key() for item in taken] == expected
            assert all(item.timer_bucket is None for item in taken)
            timed = {at: item for at, item in timed.items() if item.due > clock}
        due = timers.next_due()
        if timed:
            assert due is not None
            assert clock < due <= min(item.due for item in timed.values())
    assert (timers.next_due() is None) == (not timed)


def test_next_due_time_is_exact_for_a_single_item() -> None:
    timers = Timers()
    for due in (1, 127, 128, 5000, 86_400_000):
        item = Item(1, due)
        timers.add(item, due)
        assert timers.next_due() == due
        timers.discard(item)
        assert timers.next_due() is None


def test_far_deadlines_need_few_buckets() -> None:
    timers = Timers()
    for number in range(100_000):
        timers.add(Item(number, number * 864), number * 864)
    assert len(timers._buckets) < 600


def test_discarded_item_may_share_key_with_later_item() -> None:
    """A leader checks the next deadline, which reorganizes the buckets, and a follower does not. Both must take the
    same items."""
    for looks in (True, False):
        timers = Timers()
        first = Item(7, 1151)
        timers.add(first, first.due)
        assert take(timers, 1030) == []
        timers.discard(first)
        second = Item(7, 1151)
        timers.add(second, second.due)
        if looks:
            timers.next_due()
        assert take(timers, 1060) == []
        assert take(timers, 1200) == [second]


class CountedItem(Item):
    looks = 0

    def timer_key(self) -> Key:
        CountedItem.looks += 1
        return super().timer_key()


@pytest.mark.parametrize("spread_ms", [1, 5000])
def test_taking_a_few_of_many_due_items_scans_only_one_bucket(spread_ms: int) -> None:
    timers, rng = Timers(), Random(0)
    items = [CountedItem(number, 100 + rng.randrange(spread_ms)) for number in rng.sample(range(12_000), 12_000)]
    for item in items:
        timers.add(item, item.due)
    for item in items[:2000]:
        timers.discard(item)
    taken: list[Timed] = []
    while timers.has_due(10_000):
        CountedItem.looks = 0
        taken += [item for _, item in timers.pop_due(10_000, 100)]
        assert CountedItem.looks < BUCKET_MAX + 500
    assert taken == sorted(items[2000:], key=Item.timer_key)
