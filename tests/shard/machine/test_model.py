"""The machine against the naive reference, in lock step over traces that Hypothesis makes up."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from tests.shard.machine.comparison import TRACES, agree, drawn
from tests.shard.machine.traces import coordinating_trace, trace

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
