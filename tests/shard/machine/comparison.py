"""Generate random traces, and compare the lock machine with the reference model on them."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

import pytest

from holdfast_common.protocol import limits
from tests.shard.machine.lockstep import failure, shortened
from tests.shard.machine.reference_book import PAUSED_MAX
from tests.shard.machine.reference_moves import SLOT_BYTES_MAX
from tests.shard.machine.steps import Step
from tests.shard.machine.traces import trace

TRACES = 250
STEPS = 60
PAUSED_LIMITS = ("PAUSED_WAITERS_MAX", "PAUSED_CLAIMS_MAX", "PAUSED_CLIENTS_MAX", "PAUSED_CLIENTS_RESERVE")


def drawn(rng: Random, make: Callable[[Random, int], list[Step]] = trace) -> tuple[list[Step], int]:
    """Return a trace and a limit on items freed per entry. The limit is sometimes tiny, to exercise every freeing
    order."""
    return make(rng, STEPS), rng.choice([limits.FREED_PER_ENTRY_MAX] * 3 + [1, 2])


def agree(steps: list[Step], freed_max: int, *, short: bool = True) -> None:
    """Raise ``AssertionError`` if the machine and the reference diverge. With ``short``, shorten the failing trace
    first."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "FREED_PER_ENTRY_MAX", freed_max)
        patch.setattr(limits, "MOVE_SLOT_BYTES_MAX", SLOT_BYTES_MAX)
        for name in PAUSED_LIMITS:
            patch.setattr(limits, name, PAUSED_MAX)
        error = failure(steps, freed_max)
        if error is None:
            return
        if short:
            steps, error = shortened(steps, freed_max)
        lines = "\n".join(f"    {step!r}," for step in steps)
        raise AssertionError(f"{error!r} with freed_max={freed_max}, after\n{lines}") from error
