"""Slot tables in which a pool's first group has nearly all slots, so that a change of groups takes only a few moves.

An even table needs 64 moves, nearly all of slots that no client uses. That would triple the cost of a run.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from itertools import count, islice
from unittest import mock

from holdfast_common.protocol.layout import Layout, PoolLayout
from holdfast_common.protocol.limits import SLOTS
from holdfast_common.protocol.names import slot_of
from holdfast_shard.formation import place_slots
from tests.simulation.plan import Plan
from tests.simulation.watch import TENANT

UNUSED_EVERY = 64
"""The interval of the unused slots that are spread as well, so that a change still takes more than one move."""
BACKED_UP = ("restore: early of cut-off", "restore: early of connected", "restored/0", "restored/1", "restored/2")
"""The names that are held or offered during the backup of ``restores.py``."""


@cache
def even_table(groups: int) -> list[int]:
    return place_slots(range(1, groups + 1))


def names_in(group: int, prefix: str = "name-") -> list[str]:
    """Return three names that belong to this one of two groups."""
    names = (f"{prefix}{number}" for number in count())
    return list(islice((name for name in names if even_table(2)[slot_of(TENANT, name)] == group), 3))


class NarrowTables:
    """Spreads the slots of a plan's names as usual, and leaves most others in group 1."""

    def __init__(self, plan: Plan) -> None:
        steps = [step for client in plan.clients for worker in client.workers for step in worker]
        names = {name for step in steps for name in (step.name, f"{step.name} of all agents", *step.names)}
        if plan.restores:
            names.update(BACKED_UP)
        self._spread = {slot_of(TENANT, name) for name in names}.union(range(0, SLOTS, UNUSED_EVERY))

    def table(self, groups: int) -> list[int]:
        return [owner if slot in self._spread else 1 for slot, owner in enumerate(even_table(groups))]

    @contextmanager
    def wanted(self) -> Iterator[None]:
        """Make the controller aim for these tables, and found pools with them."""
        positions = cache(lambda groups: [owner - 1 for owner in self.table(groups)])
        counts = cache(lambda groups: Counter(positions(groups)))

        def wanted_slots(layout: Layout, present: Mapping[int, int], pool: PoolLayout | None = None) -> dict[int, int]:
            return {
                group: counts(each.size)[position]
                for each in (layout.pools if pool is None else (pool,))
                for position, group in enumerate((*layout.planned_groups(each), *each.drained_groups))
            }

        with (
            mock.patch.object(Layout, "wanted_slots", wanted_slots),
            mock.patch("holdfast_shard.node.control.slot_plan.ring_positions", positions),
            mock.patch("holdfast_shard.node.control.voter_plan.ring_positions", positions),
        ):
            yield
