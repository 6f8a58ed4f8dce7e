"""A lock name that is no longer used takes no memory."""

from __future__ import annotations

import pytest

from holdfast_common.protocol import limits
from holdfast_shard.machine.table.account import ENDED_HOLD_BYTES
from tests.shard.machine.driver import Client, Cluster
from tests.shard.machine.measures import bytes_of

NAMES = 1000


@pytest.mark.parametrize("prefix", ["orders/", "{orders}/"])
def test_second_round_of_new_names_needs_no_more_memory_than_the_first(
    cluster: Cluster, one: Client, monkeypatch: pytest.MonkeyPatch, prefix: str
) -> None:
    # The first round must fill the history of ended holds.
    monkeypatch.setattr(limits, "HISTORY_BYTES_MAX", 16 * ENDED_HOLD_BYTES)
    sizes = []
    for first in (NAMES, 2 * NAMES):
        for name in (f"{prefix}{number}" for number in range(first, first + NAMES)):
            one.release(name, one.acquire(name).token)
        sizes.append(bytes_of(cluster.machine, 1))
    assert sizes[1] - sizes[0] < 4 * NAMES, "even a pointer for each name would take more"
