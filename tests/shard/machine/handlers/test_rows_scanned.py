"""Reads that can scan many rows report the number of rows, because their tenant is charged for them."""

from __future__ import annotations

import pytest

from holdfast_common.protocol.frames import Kind, Options, Status
from holdfast_common.protocol.limits import READ_ROWS_PER_GROUP_REQUEST_MAX, SESSION_ID_BYTES, SLOTS
from holdfast_shard.machine import LockMachine
from holdfast_shard.machine.handlers.inspection import SLOTS_PER_ROW
from holdfast_shard.machine.table.sorted_keys import RUN_SIZE
from tests.shard.machine.driver import GENESIS, Cluster

NOTHING = SLOTS // SLOTS_PER_ROW + 1
"""The cost of a list that finds nothing."""


def test_listing_locks_or_holds_reports_the_number_of_rows_scanned() -> None:
    cluster = Cluster(LockMachine(GENESIS))
    mine, theirs = cluster.client(), cluster.client(2)
    assert mine.look(Kind.LIST).token == NOTHING
    lease = mine.open(b"s" * SESSION_ID_BYTES)
    for at in range(50):
        mine.acquire(f"a{at}", lease=lease)
    assert mine.look(Kind.LIST, "none").token == NOTHING + 1 + 50
    assert mine.look(Kind.LIST, "none").token == NOTHING + 1, "the names are sorted now"
    assert mine.look(Kind.LIST).token == NOTHING + 50 + 50, "each with its holder"
    assert theirs.look(Kind.LIST).token == NOTHING, "nothing tells of another's"
    assert mine.look(Kind.HOLDS, lease=lease).token == mine.look(Kind.SESSIONS).token + 49 == 51
    assert mine.look(Kind.HOLDS, options=Options(session=b"s" * SESSION_ID_BYTES)).token == 51
    assert mine.look(Kind.GET, "a1").token == mine.look(Kind.LIST, options=Options(cursor="x")).token - 1 == 0


@pytest.mark.long
def test_truncated_list_reports_rows_scanned_so_far() -> None:
    cluster = Cluster(LockMachine(GENESIS))
    mine = cluster.client()
    for at in range(3 * READ_ROWS_PER_GROUP_REQUEST_MAX // 2):
        mine.acquire(f"a{at}")
    page = mine.look(Kind.LIST, "none")
    assert page.status == Status.OK
    assert READ_ROWS_PER_GROUP_REQUEST_MAX <= page.token < READ_ROWS_PER_GROUP_REQUEST_MAX + RUN_SIZE + 100
