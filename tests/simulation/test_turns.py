"""A tenant's expired holds are freed in turn with those of a tenant that ends large sessions."""

from __future__ import annotations

import pytest

from tests.simulation.plan import Client, Fault, Plan, Step
from tests.simulation.run import run


@pytest.mark.long
def test_expired_holds_do_not_wait_for_those_of_a_flooding_tenant() -> None:
    workers = tuple((Step("abandon", f"name-{number}", ttl=0.1 + 0.02 * number),) * 12 for number in range(6))
    clients = (Client(False, workers),)
    # With a slow disk, freeing the other tenant's session takes long enough for holds to expire meanwhile.
    faults = (Fault(0.2, "slow_sync", seconds=3.0, amount=0.02), Fault(3.0, "slew"))
    verdict = run(Plan(1, groups=1, routers=1, clients=clients, faults=faults, nodes=1, neighbour=True, freed_max=1))
    assert verdict.violation == ""
    assert verdict.counts["state: tenants wait for each other"]
