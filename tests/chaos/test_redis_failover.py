"""A few rounds of ``tests.chaos.redis_failover``."""

from __future__ import annotations

import asyncio

import pytest

from .judge import violations
from .redis_failover import Holdfast, run


@pytest.mark.long
@pytest.mark.timeout(180)
def test_redis_and_sdk_clients_never_hold_a_lock_together_while_leaders_die() -> None:
    history = asyncio.run(run(Holdfast.running, cut_s=0.0, rounds=2))
    assert violations(history) == []
    assert set(history.ways()) == {"redis-py", "SDK"}
