"""Tests how a batch is admitted or rejected before it reaches its group's queue."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind, encode
from holdfast_common.protocol.limits import SLOTS
from holdfast_common.protocol.messages import Msg, Refusal, Request, SlotTable
from holdfast_router.admission.decision import LATER
from holdfast_router.dispatch.records import PendingBatch
from holdfast_router.sdk.requests import Requests
from tests.shard.machine.driver import Op, section

BUSY = Refusal(Code.OVERLOADED, "too busy", 100)
GROUP = 1
GROUP_POOLS = {GROUP: 0, GROUP + 1: 0}


class _Group:
    """A fake group with a backlog that rejects all batches except priority batches."""

    def __init__(self, refusal: Refusal | None = BUSY) -> None:
        self.unanswered = True
        self.is_stalled = False
        self.send_queues = dict.fromkeys((Msg.OPS, Msg.READ), self)
        self.refusals: Counter[int] = Counter()
        self.looks = 0
        self._refusal = refusal

    def refusal(self, batch: PendingBatch) -> Refusal | None:
        self.looks += 1
        return None if batch.priority else self._refusal


def request_of(operations: list[Op], time_left_s: float = 1.0) -> bytes:
    return encode(Request(int(1000 * time_left_s), msgspec.Raw(encode(section(9, 1, operations)))))


@pytest.mark.parametrize(("has_room", "known"), [(True, True), (False, True), (True, False)])
async def test_batch_rejected_for_load_is_not_charged(*, has_room: bool, known: bool) -> None:
    charged: list[int] = []
    overloaded: list[tuple[int, int]] = []
    told: list[Refusal] = []
    requests = Requests(
        directory=cast(
            Any,
            SimpleNamespace(
                group_pools=GROUP_POOLS, quotas={}, tenants={2: SimpleNamespace(number=2, weight=3)} if known else {}
            ),
        ),
        limiter=cast(
            Any,
            SimpleNamespace(
                ask=lambda tenant, operations, lane, priority, renewals: LATER,
                wait=lambda tenant, operations, decided, lane, renewals: charged.append(operations),
                overloaded=lambda tenant, operations: overloaded.append((tenant, operations)),
            ),
        ),
        budgets=cast(Any, None),
        renewals=cast(Any, None),
        groups=cast(Any, SimpleNamespace(of_locks={GROUP: _Group(None if has_room else BUSY)})),
        auditor=cast(Any, None),
        watches=cast(Any, None),
        routes=cast(Any, None),
    )
    requests.set_table(SlotTable(1, GROUP.to_bytes(2, "little") * SLOTS))
    caller = SimpleNamespace(
        principal=SimpleNamespace(tenant=2),
        pool=0,
        input=None,
        is_internal=False,
        serves_keys=False,
        asked=lambda: None,
        refuse=lambda group, request, refusal, *of: told.append(refusal),
    )
    requests.on_batch(cast(Any, caller), Msg.OPS, GROUP, 7, request_of([Op(Kind.ACQUIRE, 1, "a")] * 3))
    if not known:
        assert [refusal.code for refusal in told] == [Code.UNAUTHENTICATED]
    else:
        assert told == ([] if has_room else [BUSY])
    assert charged == ([3] if has_room and known else [])
    assert overloaded == ([(2, 3)] if known and not has_room else [])
