"""Short plans in which a node is short of memory, and the check that nodes follow Raft's protocol."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

import holdfast
from holdfast_common.protocol import limits
from holdfast_shard.node.memory.guard import MemoryGuard
from holdfast_shard.node.serving import pauses
from holdfast_shard.raft import replication
from tests.simulation.kinds import make_plan
from tests.simulation.plan import Client, Fault, Plan, Shortage, Step
from tests.simulation.run import run
from tests.simulation.shortages import with_shortages
from tests.simulation.workload import SdkWorker

_HOLDER = Client(True, ((Step("hold", "kept", ttl=3.0, hold=10.0),),))
_LATE = Client(True, ((Step("hold", "late", think=4.0, wait=0.0), Step("hold", "later", think=6.0, wait=0.0)),))
_PLAN = Plan(1, groups=1, routers=1, clients=(_HOLDER, _LATE), faults=(Fault(12.0, "slew"),))


@pytest.mark.parametrize("node", [1, pytest.param(2, marks=pytest.mark.long), pytest.param(3, marks=pytest.mark.long)])
def test_tenant_keeps_its_lock_and_gets_no_other_while_any_replica_is_short_of_memory(node: int) -> None:
    verdict = run(replace(_PLAN, shortages=(Shortage(3.0, 9.0, node),)))
    outcomes = {what: count for what, count in verdict.counts.items() if what.startswith("outcome: ")}
    assert (verdict.violation, outcomes) == ("", {"outcome: QuotaExceeded": 1})


@pytest.mark.parametrize("wait", [0.0, pytest.param(1.0, marks=pytest.mark.long)])
def test_rejected_client_learns_why_and_registers_at_a_slow_pace(monkeypatch: pytest.MonkeyPatch, wait: float) -> None:
    late = Client(True, ((Step("hold", "late", think=4.0, wait=wait),),))
    monkeypatch.setattr(limits, "PAUSED_CLIENTS_MAX", 1)
    hold, errors = SdkWorker.hold, []

    async def noting(*arguments: Any) -> None:
        try:
            await hold(*arguments)
        except holdfast.Unavailable as error:
            errors.append(str(error))
            raise

    monkeypatch.setattr(SdkWorker, "hold", noting)
    verdict = run(replace(_PLAN, clients=(_HOLDER, late), shortages=(Shortage(3.0, 12.0, 1),)))
    assert verdict.violation == ""
    assert ["short of memory" in error for error in errors] == [True]
    assert 0 < verdict.counts["state: tenant paused"] < 50


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_restrictions_keep_the_guarantees_under_random_faults(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(pauses, "RESTRICTION_BYTES", -(1 << 20))
    assert run(with_shortages(replace(make_plan(seed, "locks"), upgrades=False))).violation == ""


@pytest.mark.long
@pytest.mark.seeds_bugs
def test_pause_that_never_ends_fails_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    send = MemoryGuard._send_paused
    monkeypatch.setattr(MemoryGuard, "_send_paused", lambda guard, peer: guard._paused and send(guard, peer))
    assert "pauses end" in run(replace(_PLAN, shortages=(Shortage(3.0, 9.0, 1),))).cause


@pytest.mark.seeds_bugs
def test_violation_of_the_protocol_fails_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replication, "has_known_type", lambda _: False)
    assert "nodes follow Raft's protocol" in run(_PLAN).cause
