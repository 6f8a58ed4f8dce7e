"""Compare the lock machine with the reference model, step by step, on random traces."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from tests.shard.machine.comparison import TRACES, agree, drawn
from tests.shard.machine.traces import coordinating_trace, moving_trace, trace

# Shrinking is disabled: Hypothesis would only shrink the seed, while a trace gets shorter by dropping steps.
run = settings(max_examples=TRACES, deadline=None, phases=[Phase.explicit, Phase.reuse, Phase.generate])


@run
@given(st.randoms(use_true_random=True))
def test_machine_matches_reference_on_random_traces(rng: Random) -> None:
    agree(*drawn(rng))


@settings(run, max_examples=100)
@given(st.randoms(use_true_random=True))
def test_machine_matches_reference_on_marks_claims_and_tree_locks(rng: Random) -> None:
    agree(*drawn(rng, coordinating_trace))


@settings(run, max_examples=30)
@given(st.randoms(use_true_random=True))
def test_machine_matches_reference_while_slots_move(rng: Random) -> None:
    agree(*drawn(rng, moving_trace))


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.timeout(3600)
@settings(run, max_examples=20_000)
@given(st.randoms(use_true_random=True))
def test_machine_matches_reference_in_soak_run(rng: Random) -> None:
    agree(*drawn(rng, rng.choice([trace, coordinating_trace, moving_trace])))
