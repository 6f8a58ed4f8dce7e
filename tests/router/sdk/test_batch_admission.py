"""Tests how a batch is admitted or rejected before it reaches its group's queue."""

from __future__ import annotations

import asyncio
from collections import Counter
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

from holdfast.protocol.errors import Code
from holdfast.protocol.frames import Kind, encode
from holdfast.protocol.limits import SLOTS
from holdfast.protocol.messages import Msg, Refusal, Request, SlotTable
from holdfast_router.admission.decision import LATER
from holdfast_router.dispatch.records import PendingBatch
from holdfast_router.sdk.connection import EARLY_RETRIES_MAX, ClientConnection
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
                ask=lambda tenant, operations, lane, priority: LATER,
                wait=lambda tenant, operations, decided, lane: charged.append(operations),
                overloaded=lambda tenant, operations: overloaded.append((tenant, operations)),
            ),
        ),
        budgets=cast(Any, None),
        groups=cast(Any, SimpleNamespace(of_locks={GROUP: _Group(None if has_room else BUSY)})),
        auditor=cast(Any, None),
        watches=cast(Any, None),
        routes=cast(Any, None),
    )
    requests.set_table(SlotTable(1, GROUP.to_bytes(2, "little") * SLOTS))
    caller = SimpleNamespace(
        principal=SimpleNamespace(tenant=2),
        pool=0,
        is_router=False,
        penalized=False,
        asked=lambda: None,
        refuse=lambda group, request, refusal: told.append(refusal),
        refuse_for_load=lambda group, request, refusal, *of: told.append(refusal),
    )
    requests.on_batch(cast(Any, caller), Msg.OPS, GROUP, 7, request_of([Op(Kind.ACQUIRE, 1, "a")] * 3))
    if not known:
        assert [refusal.code for refusal in told] == [Code.UNAUTHENTICATED]
    else:
        assert told == ([] if has_room else [BUSY])
    assert charged == ([3] if has_room and known else [])
    assert overloaded == ([(2, 3)] if known and not has_room else [])


class _Wire:
    """A fake connection that records the messages sent to it."""

    transport = None
    closed = paused = False

    def __init__(self) -> None:
        self.sent: list[tuple[int, int, int, bytes]] = []

    def send(self, kind: int, group: int, request: int, body: bytes) -> None:
        self.sent.append((kind, group, request, body))


class _Caller:
    """A client connection that sends batches to two overloaded groups."""

    def __init__(self, *, is_router: bool = False) -> None:
        self.groups, self.wire = {GROUP: _Group(), GROUP + 1: _Group()}, _Wire()
        self.admitted: list[int] = []
        self.overloaded: Counter[int] = Counter()
        self.requests = Requests(
            directory=cast(
                Any,
                SimpleNamespace(group_pools=GROUP_POOLS, quotas={}, tenants={2: SimpleNamespace(number=2, weight=3)}),
            ),
            limiter=cast(
                Any,
                SimpleNamespace(
                    ask=lambda tenant, count, lane, priority: LATER,
                    wait=lambda tenant, count, decided, lane: self.admitted.append(count),
                    overloaded=lambda tenant, count: self.overloaded.update({tenant: count}),
                ),
            ),
            budgets=cast(Any, SimpleNamespace(admit_unseen=lambda tenant, count: True)),
            groups=cast(Any, SimpleNamespace(of_locks=self.groups)),
            auditor=cast(Any, None),
            watches=cast(Any, None),
            routes=cast(Any, None),
        )
        self.requests.set_table(SlotTable(1, GROUP.to_bytes(2, "little") * SLOTS))
        self.caller = ClientConnection(cast(Any, self.wire))
        self.caller.principal = cast(Any, SimpleNamespace(tenant=2))
        self.caller.is_router = is_router
        self.asked = 0

    def ask(
        self, kind: Kind, *, group: int = GROUP, message: Msg = Msg.OPS, time_left_s: float = 1.0, count: int = 3
    ) -> int:
        """Send a batch, and return how often the group's queue was checked for it."""
        before = self.groups[group].looks
        self.asked += 1
        body = request_of([Op(kind, 1, "a")] * count, time_left_s)
        self.requests.on_batch(self.caller, message, group, self.asked, body)
        return self.groups[group].looks - before


async def test_penalized_client_is_rejected_without_rechecking_queue() -> None:
    caller = _Caller()
    looks = [caller.ask(Kind.ACQUIRE) for _ in range(2 + EARLY_RETRIES_MAX + 5)]
    assert looks == [1] * (2 + EARLY_RETRIES_MAX) + [0] * 5
    assert [(kind, request, body) for kind, _, request, body in caller.wire.sent] == [
        (Msg.REFUSED, request, encode(BUSY)) for request in range(1, caller.asked + 1)
    ]
    assert caller.groups[GROUP].refusals == {Code.OVERLOADED: 3 * caller.asked}
    assert caller.overloaded == {2: 3 * caller.asked}
    assert caller.caller.outstanding == 0, "every request got a response"
    async with asyncio.timeout(10):
        while caller.ask(Kind.ACQUIRE) == 0:  # Wait until the penalty has ended.
            await asyncio.sleep(0.001)


async def test_penalized_client_may_still_send_batches_that_might_fit_in_the_queue() -> None:
    caller = _Caller()
    for _ in range(2 + EARLY_RETRIES_MAX):
        caller.ask(Kind.ACQUIRE)
    assert caller.ask(Kind.ACQUIRE) == 0
    assert caller.ask(Kind.ACQUIRE, group=GROUP + 1) == 1, "another group"
    assert caller.ask(Kind.HOLDS, message=Msg.READ) == 1, "a priority operation"
    assert caller.ask(Kind.RELEASE) == 1
    assert caller.admitted == [3, 3]
    assert caller.ask(Kind.GET, message=Msg.READ) == 1, "another queue"
    assert caller.ask(Kind.ACQUIRE, count=1) == 1, "a smaller batch may fit"
    assert caller.ask(Kind.ACQUIRE, time_left_s=2.0) == 1, "a batch with more time left may fit"


async def test_http_and_grpc_requests_are_never_penalized() -> None:
    caller = _Caller(is_router=True)
    assert [caller.ask(Kind.ACQUIRE) for _ in range(3 * EARLY_RETRIES_MAX)] == [1] * 3 * EARLY_RETRIES_MAX
