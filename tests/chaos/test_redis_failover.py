"""A few rounds of ``tests.chaos.redis_failover``, with the fault that is harder on a system."""

from __future__ import annotations

import asyncio

import pytest

from .judge import violations
from .redis_failover import CUTS_S, Holdfast, run


@pytest.mark.long
@pytest.mark.timeout(180)
def test_redis_and_sdk_clients_never_hold_a_lock_together_while_leaders_die() -> None:
    history = asyncio.run(run(Holdfast.running, max(CUTS_S.values()), rounds=2))
    assert violations(history) == []
    assert set(history.ways()) == {"redis-py", "SDK"}
