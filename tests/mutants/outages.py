"""Bugs that let a fault spread: a change of leader that delays deadlines, and a dead group that hurts the others."""

from __future__ import annotations

from holdfast_shard.machine import LockMachine, MetaMachine
from holdfast_shard.machine.timers import Timers
from holdfast_shard.node import service
from holdfast_shard.node.service import GroupService

from .mutant import Mutant, Promise, Selection, patch

_TICKS = Selection(("tests/shard/node/test_ticks.py",))


def _scenario(test: str) -> Selection:
    return Selection((f"tests/simulation/test_scenarios.py::{test}",))


def _counts_permanent_marks(self: Timers) -> int:
    return sum(len(bucket.items) for bucket in self._buckets)


MUTANTS = (
    Mutant(
        "outages: an idle group writes no ticks", Promise.FREE, patch(LockMachine, "is_timing", False),
        (_scenario("test_change_of_leader_in_an_idle_group_hardly_lengthens_a_lease"),),
    ),
    Mutant("outages: a new leader ticks slowly", Promise.FREE, patch(service, "EARLY_MS", 0), (_TICKS,)),
    Mutant(
        "outages: no tick precedes a shutdown", Promise.FREE, patch(GroupService, "tick", lambda self, now: None),
        (_TICKS,),
    ),
    Mutant("outages: every group ticks", Promise.COUNTED, patch(LockMachine, "is_timing", True), (_TICKS,)),
    Mutant("outages: offers cause ticks", Promise.COUNTED, patch(Timers, "count", _counts_permanent_marks), (_TICKS,)),
    Mutant(
        "outages: the meta group writes no ticks", Promise.COUNTED, patch(MetaMachine, "is_timing", False),
        (Selection(("tests/shard/machine/test_key_use.py",)),),
    ),
)  # fmt: skip
