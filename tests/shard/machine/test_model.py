"""The machine against the naive reference, in lock step over traces that Hypothesis makes up."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from holdfast.protocol import limits
from tests.shard.machine.lockstep import failure, shortened
from tests.shard.machine.steps import Step
from tests.shard.machine.traces import coordinating_trace, trace

TRACES = 250
STEPS = 60


def drawn(rng: Random, make: Callable[[Random, int], list[Step]] = trace) -> tuple[list[Step], int]:
    """A trace, and how much an entry may free of what is over: at times little, for then every order of freeing is
    met."""
    return make(rng, STEPS), rng.choice([limits.FREED_PER_ENTRY_MAX] * 3 + [1, 2])


def agree(steps: list[Step], freed_max: int, *, short: bool = True) -> None:
    """Raises ``AssertionError`` when machine and reference come apart; with a ``short`` trace that shows it."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "FREED_PER_ENTRY_MAX", freed_max)
        error = failure(steps, freed_max)
        if error is None:
            return
        if short:
            steps, error = shortened(steps, freed_max)
        lines = "\n".join(f"    {step!r}," for step in steps)
        raise AssertionError(f"{error!r} with freed_max={freed_max}, after\n{lines}") from error


# Hypothesis would shrink a seed; leaving out steps is what makes a trace short.
run = settings(max_examples=TRACES, deadline=None, phases=[Phase.explicit, Phase.reuse, Phase.generate])


@run
@given(st.randoms(use_true_random=True))
def test_the_machine_and_the_reference_agree_on_everything(rng: Random) -> None:
    agree(*drawn(rng))


@settings(run, max_examples=100)
@given(st.randoms(use_true_random=True))
def test_they_agree_on_marks_claims_and_tree_locks(rng: Random) -> None:
    agree(*drawn(rng, coordinating_trace))


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.timeout(3600)
@settings(run, max_examples=20_000)
@given(st.randoms(use_true_random=True))
def test_the_machine_and_the_reference_agree_for_long(rng: Random) -> None:
    agree(*drawn(rng, rng.choice([trace, coordinating_trace])))
