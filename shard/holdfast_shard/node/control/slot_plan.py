"""Chooses the next move of slots, and the next step of the open move. It reads no clock and keeps no state."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Final, Literal

from holdfast_common.protocol.admin.cluster import Waiting
from holdfast_common.protocol.layout import Layout
from holdfast_common.protocol.limits import GROUP_POOLS_MAX, MOVE_BYTES_MAX, MOVE_SLOT_ROWS_MAX, MOVE_SLOTS_MAX, SLOTS
from holdfast_common.protocol.tenants import DEFAULT_POOL
from holdfast_shard.formation import place_slots
from holdfast_shard.machine.meta_state.slot_moves import Move, MoveEnd
from holdfast_shard.machine.move_records import ExportSlots, MoveStatus, Obstacle, PauseSlots

RING_GROUPS_MAX: Final = 256
"""The number of groups up to which slots follow the hash ring. A larger ring would take too long to compute."""
EXPORT_MARGIN: Final = 0.2
"""The part of the pause that is left when the source exports although some slots are still in use."""

Step = PauseSlots | ExportSlots | Literal["import"] | MoveEnd


def next_step(move: Move, layout: Layout, source: MoveStatus | None, target: MoveStatus | None) -> Step | None:
    """Return the step that the open move needs now, if any. A status is None if that group's leader is not reached."""
    number = move.number
    if target is not None and target.last.move == number:
        return MoveEnd(number, target.last.slots, target.last.held)
    if source is None or source.last.move > number:
        return None
    if source.last.move == number:
        return "import" if source.last.slots else MoveEnd(number)
    if target is None:
        # Exported slots would be unavailable until the target returns. An empty export ends the move instead.
        return ExportSlots(number, ())
    if source.paused != number:
        return PauseSlots(number, move.slots, layout.pause_ms, layout.end_old_claims)
    if source.busy and source.pause_left_ms > EXPORT_MARGIN * layout.pause_ms:
        return None
    return ExportSlots(number, move.slots, layout.end_old_claims)


@lru_cache(maxsize=GROUP_POOLS_MAX)
def ring_positions(groups: int) -> Sequence[int]:
    """Return the position of each slot's owner among this many groups of a pool, or nothing for too large a ring."""
    return [group - 1 for group in place_slots(range(1, groups + 1))] if groups <= RING_GROUPS_MAX else ()


class SlotPlan:
    """The moves that are possible now in one pool.

    ``owners`` has the group of each slot. ``statuses`` has the groups whose leaders are reached. ``stuck_slots`` has
    the slots that cannot move at present. ``has_initial_shares`` tells whether a group without slots has its quota
    shares.
    """

    def __init__(
        self,
        layout: Layout,
        owners: Sequence[int],
        statuses: Mapping[int, MoveStatus],
        stuck_slots: Mapping[int, Obstacle],
        has_initial_shares: Callable[[int], bool],
        pool: int = DEFAULT_POOL,
    ) -> None:
        self._layout = layout
        self._pool = layout.pools[pool]
        self._owners = owners
        self._statuses = statuses
        self._stuck_slots = stuck_slots
        slots = Counter(owners)
        wanted = layout.wanted_slots(slots, self._pool)
        self._surplus = {group: slots[group] - count for group, count in wanted.items() if slots[group] > count}
        self._deficit = {group: count - slots[group] for group, count in wanted.items() if slots[group] < count}
        self._unready_targets = dict(self._find_unready(slots, has_initial_shares))
        """The groups that lack slots but cannot take any yet."""

    def _find_unready(
        self, slots: Counter[int], has_initial_shares: Callable[[int], bool]
    ) -> Iterator[tuple[int, Waiting]]:
        """Yield each group that cannot take slots, with the reason.

        A group gets its first slot only when all lower ones of its pool are ready, because a router that sees a
        group in the slot table opens sessions in all lower ones.
        """
        lower_obstacle: Waiting | None = None
        for group in sorted(self._deficit):
            if lower_obstacle is not None and not slots[group]:
                yield group, lower_obstacle
                continue
            if group >= len(self._layout.groups):
                obstacle = Waiting(group, "catching_up", f"group {group} has not been added yet")
            elif group not in self._statuses:
                obstacle = Waiting(group, "no_leader", f"group {group} needs a leader to take slots")
            elif not slots[group] and not has_initial_shares(group):
                obstacle = Waiting(group, "catching_up", f"group {group} is getting its quota shares")
            else:
                continue
            yield group, obstacle
            if not slots[group]:
                lower_obstacle = obstacle

    def choose(self, number: int) -> Move | None:
        """Return the next move. Slots that the hash ring gives to a group that lacks some go first."""
        sources = {group for group in self._surplus if self._obstacle(group) is None}
        room = self._fair_deficits()
        targets = {group for group, count in room.items() if count and group not in self._unready_targets}
        if not sources or not targets:
            return None

        def size(source: int, target: int) -> int:
            return min(self._surplus[source], room[target], MOVE_SLOTS_MAX)

        groups = self._layout.planned_groups(self._pool)
        ring = [groups[position] for position in ring_positions(len(groups))] or self._owners
        movable = [
            slot for slot, owner in enumerate(self._owners) if owner in sources and slot not in self._stuck_slots
        ]
        pairs = Counter((self._owners[slot], ring[slot]) for slot in movable if ring[slot] in targets)
        if pairs:
            source, target = max(pairs, key=lambda pair: (min(pairs[pair], size(*pair)), pairs[pair]))
            slots = [slot for slot in movable if (self._owners[slot], ring[slot]) == (source, target)]
        elif movable:
            source = max(sorted({self._owners[slot] for slot in movable}), key=self._surplus.__getitem__)
            target = max(sorted(targets), key=room.__getitem__)
            slots = sorted(
                (slot for slot in movable if self._owners[slot] == source), key=lambda slot: ring[slot] == source
            )
        else:
            return None
        return Move(number, source, target, tuple(slots[: size(source, target)]))

    def _fair_deficits(self) -> dict[int, int]:
        """Divide the slots that can move among the groups that lack some, so that all come equally close to their goal.

        Groups that are not ready count too. Otherwise the first new group would take all slots that are not pinned.
        """
        unstuck = Counter(owner for slot, owner in enumerate(self._owners) if slot not in self._stuck_slots)
        movable = sum(min(surplus, unstuck[group]) for group, surplus in self._surplus.items())

        def deficits_above(level: int) -> dict[int, int]:
            return {group: max(count - level, 0) for group, count in self._deficit.items()}

        level = bisect_left(range(SLOTS), True, key=lambda each: sum(deficits_above(each).values()) <= movable)
        room = deficits_above(level)
        for group in [group for group in sorted(room) if self._deficit[group] >= level][: movable - sum(room.values())]:
            room[group] += 1
        return room

    def _obstacle(self, group: int) -> Waiting | None:
        """Return why a group cannot give up any slot, or None if it can."""
        status = self._statuses.get(group)
        if status is None:
            return Waiting(group, "no_leader", f"group {group} needs a leader to give up slots")
        if status.closed_ms:
            return Waiting(group, "catching_up", f"group {group} keeps its slots while it is closed after the restore")
        if status.old_claims and not self._layout.end_old_claims:
            keys = ", ".join(sorted({key or f"of tenant {tenant}" for tenant, key in status.old_claims}))
            return Waiting(
                group,
                "old_claims",
                f"group {group} keeps its slots, because clients whose claims cannot follow a move have used it "
                f"(API key {keys}): upgrade or stop them, and wait ten minutes",
            )
        return None

    def waiting(self) -> list[Waiting]:
        """Return the reasons why the slots are not as wanted. There are none if they are."""
        unready = [each for group, each in self._unready_targets.items() if each.group == group]
        return [*(self._obstacle(group) or self._explain_surplus(group) for group in sorted(self._surplus)), *unready]

    def _explain_surplus(self, group: int) -> Waiting:
        surplus = self._surplus[group]
        summary = f"group {group} has {surplus} {'slot' if surplus == 1 else 'slots'} left to give up"
        reasons = {self._stuck_slots.get(slot) for slot, owner in enumerate(self._owners) if owner == group}
        if None in reasons:
            return Waiting(group, "catching_up", summary)
        if "pinned" in reasons:
            return Waiting(
                group, "pinned", f"{summary}, but locks are held or awaited there: each slot moves once it is free"
            )
        limit = f"{MOVE_SLOT_ROWS_MAX:,} marks and locks, or {MOVE_BYTES_MAX >> 20} MiB of them"
        return Waiting(group, "too_large", f"{summary}, but each has more than {limit}: remove some")
