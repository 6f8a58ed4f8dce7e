"""The comparison with the reference model catches every mutant within the traces of a normal test run."""

from __future__ import annotations

from random import Random

import pytest

from holdfast_common.protocol import limits
from tests.mutants.lock_machine import PATCHES, coordination
from tests.shard.machine.comparison import TRACES, agree, drawn
from tests.shard.machine.lockstep import World
from tests.shard.machine.traces import coordinating_trace, trace

pytestmark = pytest.mark.long

LIKELY = {
    "snapshot_without_what_is_over": 573,
    "mark_written_after_its_change": 327,
    "deleted_tenant_leaves_its_row": 137,
    "snapshot_without_answers": 84,
    "heavy_waiter_overtaken": 82,
    "awaited_hold_extended": 52,
    "stolen_hold_is_extended": 51,
    "epoch_check_off": 19,
    "cache_extended": 162,
    "used_up_share_stays_delegated": 35,
    "lock_time_from_before_the_level": 35,
    "cancel_before_acquire_forgotten": 29,
    "another_capacity_taken": 28,
    "generous_to_strangers": 50,
    "lowered_ttl_ends_leases": 28,
    "life_of_a_mark_shortened": 32,
    "cancelled_ticket_stays": 23,
    "gate_falls": 4,
    "keepalive_shortens_a_lease": 14,
    "older_share_counts": 13,
    "writer_starved": 10,
    "one_release_undoes_every_reentry": 9,
    "dead_claim_served": 81,
    "history_lost_in_a_snapshot": 1,
    "restored_waiters_never_time_out": 8,
}
"""A seed that is known to catch each rarely caught mutant. It is tried first."""
LIKELY_TO_CONTRADICT = {"ended_session_frees_at_once": 8, "steal_leaves_the_change_number": 51}


def is_found(name: str) -> bool:
    make = coordinating_trace if name in coordination.MUTANTS else trace
    with pytest.MonkeyPatch.context() as patch:
        PATCHES[name](patch)
        for seed in (LIKELY.get(name, 0), *range(TRACES)):
            try:
                agree(*drawn(Random(seed), make), short=False)
            except AssertionError as error:
                if not isinstance(error.__cause__, AssertionError):
                    raise  # the mutant itself is broken
                return True
    return False


@pytest.mark.parametrize("name", list(PATCHES))
def test_every_mutant_is_caught_within_default_traces(name: str) -> None:
    assert is_found(name)


@pytest.mark.parametrize(
    "name",
    [
        "steal_does_not_wait_for_the_victim",
        "steal_leaves_the_change_number",
        "base_counted_twice",
        "ended_session_frees_at_once",
    ],
)
def test_mutants_that_end_holds_early_are_caught_without_the_reference_model(name: str) -> None:
    """The machine and the reference could share a bug. The responses that clients received depend on neither."""
    with pytest.MonkeyPatch.context() as patch:
        PATCHES[name](patch)
        assert any(map(contradicts_a_belief, (LIKELY_TO_CONTRADICT.get(name, 0), *range(TRACES))))


def contradicts_a_belief(seed: int) -> bool:
    steps, freed_max = drawn(Random(seed))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "FREED_PER_ENTRY_MAX", freed_max)
        try:
            World(freed_max, compared=False).run(steps)
        except AssertionError as error:
            return "still counts on" in str(error)
    return False


def test_failing_trace_is_shortened() -> None:
    with pytest.MonkeyPatch.context() as patch:
        PATCHES["lost_steal_event"](patch)
        found = next(error for error in map(disagreement, range(TRACES)) if error is not None)
    steps = str(found).splitlines()[1:]
    assert "steal=True" in str(found)
    assert len(steps) <= 3


def disagreement(seed: int) -> AssertionError | None:
    try:
        agree(*drawn(Random(seed)))
    except AssertionError as error:
        return error
    return None
