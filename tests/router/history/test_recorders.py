"""A router's choice of the recorder that answers a query."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from holdfast_common.protocol.errors import Unavailable
from holdfast_common.protocol.history import Failure, FindOwners, Owner, failure, success
from holdfast_router.history.recorders import Recorders


async def query_after_two(kind: Failure) -> list[Owner]:
    async def ask(node: int, *_: object) -> bytes:
        return success([(1, 5)]) if node == 3 else failure(kind, "")

    welcomes = dict.fromkeys((1, 2, 3), SimpleNamespace(keeps_history=True, history_round_ms=1000))
    nodes = SimpleNamespace(live=welcomes, welcomes=welcomes, layout=None, ask=ask)
    recorders = Recorders(nodes, SimpleNamespace(record=None))
    recorders.working = [1, 2, 3]
    return await recorders.query(FindOwners(0, [], (0, 0), 1), list[Owner])


async def test_query_reaches_the_intact_copy_after_two_rejections() -> None:
    assert await query_after_two(Failure.REJECTED) == [(1, 5)]


async def test_query_ends_after_two_silent_recorders() -> None:
    with pytest.raises(Unavailable):
        await query_after_two(Failure.UNKNOWN)
