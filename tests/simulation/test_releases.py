"""Short plans with long leases, for each way in which a release or a renewal by LockID can be lost."""

from __future__ import annotations

import pytest

from tests.simulation.plan import Client, Fault, Plan, Step
from tests.simulation.release_plans import LONG_TTLS_S, PREFIX, AgentEvent, Ending, Reclaim
from tests.simulation.run import run

FREED = "long lease freed by its release"
FREED_BY_ID = "freed at once by its LockID"
STATES = {
    Ending.EXPIRE: FREED_BY_ID,
    Ending.RELEASE: FREED,
    Ending.REUSE: "object of a renewed lock reused",
    Ending.BREAK: "renewed lock broken",
    Ending.EXIT: FREED_BY_ID,
}


def _check(step: Step, state: str, *, agent: bool = True, seed: int = 1) -> None:
    client = Client(not agent, ((step,),), agent=agent)
    verdict = run(Plan(seed, groups=1, routers=1, clients=(client,), faults=(), nodes=1, lasts_s=3.0))
    assert verdict.violation == ""
    assert verdict.counts[f"state: {state}"]


@pytest.mark.parametrize("agent", [False, True], ids=["direct", "agent"])
@pytest.mark.parametrize("ending", Ending, ids=lambda ending: ending.name.lower())
def test_lock_renewed_by_its_id_lasts_until_a_program_releases_it(ending: Ending, agent: bool) -> None:
    _check(Step("lend", f"{PREFIX}a", wait=0.2, think=1.0, flag=True, number=ending), STATES[ending], agent=agent)


@pytest.mark.parametrize("ttl", LONG_TTLS_S)
@pytest.mark.parametrize("event", ["RESTART_BEFORE", "RESTART_DURING", "RESTART_AFTER"])
def test_release_survives_a_restart_of_the_agent(event: str, ttl: float) -> None:
    step = Step("hold_long", f"{PREFIX}a", ttl=ttl, hold=0.001, think=1.0, flag=True, number=AgentEvent[event])
    for seed in range(4):  # The seed decides when the next agent starts.
        _check(step, FREED, seed=seed)


@pytest.mark.parametrize("ttl", [1.5, 4.0])
@pytest.mark.parametrize("state", ["stopped", "busy"])
def test_agent_renews_for_a_busy_program_but_not_for_a_stopped_one(state: str, ttl: float) -> None:
    step = Step("stall", f"{PREFIX}a", ttl=ttl, think=1.0, flag=state == "stopped")
    _check(step, f"program {state} for two TTLs")


def test_release_is_redelivered_while_the_old_agent_is_suspended() -> None:
    step = Step("hold_long", f"{PREFIX}a", ttl=3600.0, hold=0.1, think=1.0, number=AgentEvent.REPLACEMENT)
    _check(step, "release redelivered beside a suspended agent")


@pytest.mark.parametrize("variation", [*map(Reclaim, range(2 ** len(Reclaim)))], ids=lambda each: each.name or "OWN")
def test_lock_that_expired_only_in_its_agent_has_one_holder_after_a_reclaim(variation: Reclaim) -> None:
    step = Step("overlook", f"{PREFIX}a", ttl=4.0, wait=1.0, hold=6.0, think=1.5, flag=True, number=variation)
    outage = Fault(2.5, "pause_all", seconds=5.0)
    verdict = run(Plan(1, 1, 1, (Client(False, ((step,),), agent=True),), (outage,), lasts_s=11.5))
    assert verdict.violation == ""
    assert verdict.counts["state: reclaimed after an overlooked loss"]
