"""No step of the meta group's snapshot does work for all tenants. The tests count function calls instead of timing."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable

import pytest
from msgspec.structs import replace

from holdfast_shard.machine import MetaMachine
from holdfast_shard.machine import meta as meta_module
from tests.shard.machine.meta_driver import QUOTAS, Meta, create, record_with

RECORD = record_with(1, *[(1,)] * 5)


def machine_with(tenants: int) -> MetaMachine:
    meta = Meta(RECORD)
    for number in range(tenants):
        meta.make(create(f"tenant-{number}", quotas=replace(QUOTAS, held=1000 + number)))
    return meta.machine


def calls_in_longest_step(start: Callable[[], Iterable[object]]) -> int:
    calls = [0]

    def count(*_: object) -> None:
        calls[-1] += 1

    sys.setprofile(count)
    try:
        for _ in start():
            calls.append(0)
    finally:
        sys.setprofile(None)
    return max(calls)


@pytest.mark.parametrize("action", ["export", "load"])
def test_longest_step_does_not_grow_with_the_number_of_tenants(action: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(meta_module, "SHARES_PER_CHUNK", 20)

    def longest_step(tenants: int) -> int:
        machine, copy = machine_with(tenants), MetaMachine(RECORD)
        chunks = list(machine.export())
        return calls_in_longest_step(machine.export if action == "export" else lambda: copy.load(chunks))

    assert longest_step(400) < 1.5 * longest_step(20)


def test_replaced_shares_are_freed_in_steps_that_leave_the_new_state_whole() -> None:
    machine, source = machine_with(50), machine_with(60)
    jobs: list[Iterable[None]] = []
    machine.on_discard = jobs.append
    old_shares = machine.quota_shares
    machine.restore(source.export())
    (job,) = jobs
    assert len(list(job)) >= 50
    assert old_shares.export() == []
    assert machine.rows_digest() == source.rows_digest()
